"""Tests when the daily check of images is due. tests/sim/test_image_histories.py plays whole weeks."""

from __future__ import annotations

import pytest

from agent.images.schedule import Moment, is_check_due, start_delay_s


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
