"""Verdicts on arrays, from /proc/mdstat."""

from __future__ import annotations

import pytest

from agent.host.hardware.arrays import read_arrays

BAR = "\n      [===>.......]  {} = 31.0% (31/100) finish=9.0min speed=9K/sec"


@pytest.mark.parametrize(
    ("head", "details", "state", "reason"),
    [
        ("active raid1 sda[0] sdb[1]", "[2/2] [UU]", "ok", None),
        ("active raid1 sda[0] sdb[1]", "[2/2] [UU]" + BAR.format("check"), "ok", "checking, 31.0 %"),
        (
            "active (auto-read-only) raid1 sda[0] sdb[1]",
            "[2/2] [UU]\n\tresync=PENDING",
            "ok",
            "a resync waits",
        ),
        ("active raid0 sda[0] sdb[1]", "super external:/md127/0", "ok", None),
        ("inactive sda[0](S) sdb[1](S)", "super external:imsm", "ok", "container of a firmware RAID"),
        ("active raid1 sda[0] sdb[1] sdc[2](W)(F)", "[2/2] [UU]", "warning", "complete, but sdc failed"),
        (
            "active raid5 sda[0] sdb[1](F) sdc[2] sdd[3]",
            "[3/2] [U_U]" + BAR.format("recovery"),
            "failing",
            "degraded: 2 of 3 members work; sdb failed; rebuilding, 31.0 %",
        ),
        ("inactive sda[0](S)", "super 1.2", "failing", "inactive"),
        ("broken raid0 sda[0]", "super 1.2", "failing", "broken"),
        ("active raid1 sda[0]", "", "unknown", "its lines in /proc/mdstat can't be read"),
    ],
)
def test_array_fails_only_without_its_redundancy(
    head: str, details: str, state: str, reason: str | None
) -> None:
    text = f"Personalities : [raid1]\nmd1 : {head}\n      100 blocks {details}\n      \n"
    text += "md2 : active raid1 a[0]\n  1 blocks [2/1] [U_]"
    first, second = read_arrays(text)
    assert (first.name, first.state, first.reason, second.state) == ("md1", state, reason, "failing")
