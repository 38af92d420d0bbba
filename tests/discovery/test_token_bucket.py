"""A token bucket allows its burst and its rate, and no more."""

from discovery.token_bucket import TokenBucket


def test_burst_is_followed_by_the_rate():
    bucket = TokenBucket(3, 0.0)
    assert [bucket.take(2, 0.0) for _ in range(4)] == [True, True, True, False]
    assert sum(bucket.take(2, step / 8) for step in range(1, 81)) == 20


def test_long_pause_saves_only_one_burst():
    bucket = TokenBucket(3, 0.0)
    assert sum(bucket.take(2, 1000.0) for _ in range(10)) == 3


def test_debt_is_paid_first():
    bucket = TokenBucket(3, 0.0)
    bucket.tokens -= 10
    assert not bucket.take(2, 3.5)
    assert bucket.take(2, 4.0)
