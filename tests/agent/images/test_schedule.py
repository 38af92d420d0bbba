"""Tests when the daily check of images is due. tests/sim/test_image_histories.py plays whole weeks."""

from math import inf

import pytest

from agent.images.schedule import Moment, batch_count, is_check_due, next_batch, start_delay_s


@pytest.mark.parametrize(
    ("wall_h", "boot_id", "uptime_h", "is_due"),
    [
        (1000, "same", 23, False),
        (-1000, "same", 25, True),
        (23, "rebooted", 1, False),
        (25, "rebooted", 1, True),
        (-1000, "rebooted", 1, False),
        (-1000, "rebooted", 25, True),
    ],
)
def test_check_is_due_after_a_day_whatever_the_wall_clock_does(wall_h, boot_id, uptime_h, is_due):
    now = Moment(wall_h * 3_600_000, boot_id, uptime_h * 3600)
    assert is_check_due(1, Moment(0, "same", 0), now) is is_due


def test_first_checks_of_many_hosts_are_spread():
    minutes = [start_delay_s(node_id, 200) // 60 for node_id in range(200)]
    assert max(map(minutes.count, minutes)) <= 12


def test_many_tags_are_each_checked_daily_within_the_pull_limit_of_docker_hub():
    requests_s = []
    for node_id in range(4):
        checked_s = dict.fromkeys(map(str, range(25)), -inf)
        last = None
        for now_s in range(0, 5 * 86400, 600):
            now = Moment(0, "same", now_s, batch_count(len(checked_s)))
            if is_check_due(node_id, last, now):
                last = now
                batch = next_batch({tag: now_s - at_s for tag, at_s in checked_s.items()})
                checked_s |= dict.fromkeys(batch, now_s)
                requests_s += [now_s] * len(batch)
            assert now_s - max(0, min(checked_s.values())) < 26 * 3600
    assert max(sum(start <= each < start + 6 * 3600 for each in requests_s) for start in requests_s) <= 56
