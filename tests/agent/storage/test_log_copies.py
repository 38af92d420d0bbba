"""Log lines as they are copied to other nodes."""

import random
from collections import Counter

import pytest

from agent.programs.supervisor.log_line import LogLine
from agent.storage.log_copies import LogRateLimiter, decode_lines, encode_lines


def test_encoded_lines_come_back_with_their_times() -> None:
    lines = [LogLine(None, "before any time"), LogLine(5, ""), LogLine(6, "a b  c"), LogLine(7, "ä … 漢")]
    assert list(decode_lines(encode_lines(lines, 1000))) == lines


def test_lines_beyond_the_limit_leave_out_the_oldest_and_say_so() -> None:
    chance = random.Random(3)
    for _ in range(200):
        lines = [LogLine(at, "x" * chance.randrange(40)) for at in range(1, chance.randrange(2, 60))]
        limit = chance.randrange(1, 1500)
        found = list(decode_lines(encode_lines(lines, limit)))
        if found == lines:
            continue
        kept = found[1:]
        assert kept == lines[len(lines) - len(kept) :]
        assert found[0].line == f"… {len(lines) - len(kept):,} lines were not copied"
        assert len(encode_lines(kept, 10_000)) <= limit


def send_for_an_hour(shares: LogRateLimiter, programs: list[str], from_s: int) -> Counter[str]:
    """Returns the bytes of programs that always have more lines than they may send."""
    sent = Counter[str]()
    for now_s in range(from_s, from_s + 3600, 5):
        for program, limit in shares.limits(programs, now_s).items():
            shares.spend(program, limit)
            sent[program] += limit
    return sent


@pytest.mark.parametrize("count", [1, 3, 32])
def test_loud_programs_share_less_than_two_megabytes_an_hour(count: int) -> None:
    shares, programs = LogRateLimiter(), [f"loud-{number}" for number in range(count)]
    send_for_an_hour(shares, programs, 0)
    sent = send_for_an_hour(shares, programs, 3600)
    assert 1.7e6 < sent.total() < 2e6
    assert len(sent) == count and max(sent.values()) - min(sent.values()) <= 2048


def test_burst_of_a_quiet_program_is_sent_beside_a_loud_one() -> None:
    shares = LogRateLimiter()
    shares.limits(["quiet"], 0)
    shares.spend("quiet", 60_000)
    send_for_an_hour(shares, ["loud"], 0)
    assert shares.limits(["loud", "quiet"], 3600) == {"loud": 2048, "quiet": 32 * 1024}
