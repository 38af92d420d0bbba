"""Verdicts on arrays, from /proc/mdstat."""

from pathlib import Path

import pytest

from agent.host.hardware.arrays import read_arrays
from agent.host.hardware.members import Member, MemberCounts
from agent.host.hardware.readings import Device
from discovery.time_units import DAY_MS

BAR = "\n      [===>.......]  {} = 31.0% (31/100) finish=9.0min speed=9K/sec"


def arrays(root: Path, mdstat: str, known: dict | None = None) -> list[Device]:
    (root / "proc").mkdir(exist_ok=True)
    (root / "proc/mdstat").write_text(mdstat)
    return list(read_arrays(root, {} if known is None else known, MemberCounts({}, 1)))


@pytest.mark.parametrize(
    ("head", "details", "state", "reason"),
    [
        ("active raid1 sda[0] sdb[1]", "[2/2] [UU]", "ok", None),
        ("active raid1 sda[0] sdb[1]", "[2/2] [UU]" + BAR.format("check"), "ok", "checking, 31.0 %"),
        (
            "active (auto-read-only) raid1 sda[0] sdb[1]",
            "[2/2] [UU]\n\tresync=PENDING",
            "ok",
            "resync pending",
        ),
        ("active raid0 sda[0] sdb[1]", "super external:/md127/0", "ok", None),
        ("inactive sda[0](S) sdb[1](S)", "super external:imsm", "ok", "container of a firmware RAID"),
        ("active raid1 sda[0] sdb[1] sdc[2](W)(F)", "[2/2] [UU]", "warning", "complete, but sdc failed"),
        (
            "active raid5 sda[0] sdb[1](F) sdc[2] sdd[3]",
            "[3/2] [U_U]" + BAR.format("recovery"),
            "failing",
            "degraded: 2 of 3 members working; sdb failed; rebuilding, 31.0 %",
        ),
        ("inactive sda[0](S)", "super 1.2", "failing", "inactive"),
        ("broken raid0 sda[0]", "super 1.2", "failing", "broken"),
        ("active raid1 sda[0]", "", "unknown", "its lines in /proc/mdstat can't be read"),
    ],
)
def test_array_fails_only_without_its_redundancy(
    tmp_path: Path, head: str, details: str, state: str, reason: str | None
) -> None:
    text = f"Personalities : [raid1]\nmd1 : {head}\n      100 blocks {details}\n      \n"
    text += "md2 : active raid1 a[0]\n  1 blocks [2/1] [U_]"
    first, second = arrays(tmp_path, text)
    assert (first.name, first.state, first.reason, second.state) == ("md1", state, reason, "failing")


def test_mirror_that_grows_by_a_member_is_no_trouble_unless_it_loses_one(tmp_path: Path) -> None:
    known, rebuilding = {}, BAR.format("recovery")
    steps = "[2/2]", f"[3/2]{rebuilding}", "[3/2]", "[3/3]", f"[3/2]{rebuilding}"
    found = (arrays(tmp_path, f"md0 : active raid1 sda[0]\n  5 blocks {each}", known)[0] for each in steps)
    assert [each.state for each in found] == ["ok", "ok", "failing", "ok", "failing"]


def test_slots_that_were_never_filled_are_no_lost_members(tmp_path: Path) -> None:
    known = {}
    texts = (f"md9 : active raid1 sda1[0]\n  5 blocks [32/{working}] [U_]" for working in (4, 3, 4))
    found = [arrays(tmp_path, text, known)[0] for text in texts]
    assert [each.state for each in found] == ["ok", "failing", "ok"]
    assert (found[1].reason, found[1].faults) == ("degraded: 3 of 4 members working", ("1 member lost",))
    assert arrays(tmp_path, "md0 : active raid1 sda1[0]\n  5 blocks [3/2] [UU_]")[0].state == "failing"


@pytest.mark.parametrize(
    ("counts", "states"),
    [
        ([(7, 1200)] * 3, "warning warning warning"),
        ([(0, 0), (1, 0), (1, 0), (1, 0), (0, 0)], "ok failing failing lapsed ok"),
        ([(0, 0), (0, 9), (0, 10), (0, 0)], "ok warning failing ok"),
        ([(0, 0), (0, 9), (0, 9), (0, 9), (0, 10)], "ok warning warning lapsed warning"),
    ],
)
def test_member_is_judged_by_the_errors_of_a_week(counts: list[tuple[int, int]], states: str) -> None:
    """The readings are four days apart."""
    known, found = {}, []
    for turn, (errors, checksums) in enumerate(counts):
        judge = MemberCounts(known, 1 + 4 * turn * DAY_MS)
        pool = judge.evaluate(
            Device("pool", "tank", "ok"), [Member("sda", errors, checksums)], clear_command="zpool clear"
        )
        known = judge.counts
        found.append("lapsed" if pool.lapse else pool.state)
    assert found == states.split()
