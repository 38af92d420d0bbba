"""Evaluates the health of Linux software RAID (md) arrays from /proc/mdstat and sysfs. Does blocking I/O."""

import re
from collections.abc import Iterator
from pathlib import Path

from agent.host.hardware.indicators import MDSTAT
from agent.host.hardware.members import Member, MemberCounts
from agent.host.hardware.readings import STOPPED, Device, HealthState, KnownArray
from agent.host.sysfs import read_sysfs, sorted_glob
from discovery.wording import some_names

_HEAD = re.compile(r"^(md\S*) *: *(.*)\n?((?:[ \t]+\S.*\n?)*)", re.MULTILINE)
_MEMBER = re.compile(r"(\S+)\[\d+\]((?:\([A-Z]\))*)")
_LEVEL = re.compile(r"\b(raid\d+|linear|multipath)\b")
_SLOTS = re.compile(r"\[(\d{1,6})/(\d{1,6})\]")
_SYNC = re.compile(r"(recovery|resync|reshape|check|repair) *= *(?:([\d.]+)%|[A-Z]+)")
_CONTAINER = re.compile(r"super external:(?![/-])")
"""Matches a firmware RAID's metadata container, which is always inactive. Its arrays have `external:/md127/0`."""
_SYNC_LABELS = {
    "recovery": "rebuilding",
    "resync": "resyncing",
    "reshape": "reshaping",
    "check": "checking",
    "repair": "repairing",
}


def read_arrays(root: Path, known: dict[str, KnownArray], counts: MemberCounts) -> Iterator[Device]:
    """Yields the health of each software RAID array in /proc/mdstat. A check or resync counts as healthy.

    Updates `known`, the arrays' earlier member counts, and `counts`, the error counters of their disks.
    """
    for name, head, details in _HEAD.findall(read_sysfs(root / MDSTAT)):
        yield _read_array(root, name, head, details, known, counts)


def _read_array(
    root: Path, name: str, head: str, details: str, known: dict[str, KnownArray], counts: MemberCounts
) -> Device:
    """Returns the health of one RAID array from its entry in /proc/mdstat.

    `head` is the entry's first line, such as `active raid1 sda1[0] sdb1[1](F)`, where `(F)` marks a failed disk.
    `details` has the progress of a sync and, for a redundant array, `[2/1]` for two slots with one working disk.
    """
    folder = root / "sys/block" / name / "md"
    level_match = _LEVEL.search(head)
    level = level_match[1] if level_match else None
    slots = _SLOTS.search(details)
    sync = _SYNC.search(details)
    uuid = read_sysfs(folder / "uuid")
    if not uuid.strip("0-"):  # A UUID of zeros identifies no array.
        uuid = ""
    slot_count = int(slots[1]) if slots else 0
    working = int(slots[2]) if slots else 0
    failed_count = head.count("(F)")

    history = _update_history(known, uuid or name, name, slot_count, working)
    expected = _expected_members(
        history, level, slot_count, working, failed_count, is_syncing=sync is not None
    )

    state, reasons = _evaluate_array(head, details, (expected, working) if slots else None)
    if sync is not None:
        action, percent = sync.groups()
        reasons.append(f"{_SYNC_LABELS[action]}, {percent} %" if percent else f"{action} pending")
    is_stopped = state == "failing" and not head.startswith("active")
    array = Device(
        "raid",
        name,
        state,
        "; ".join(reasons) or None,
        model=level,
        serial=uuid or None,
        faults=(STOPPED,) if is_stopped else (),
        first_name=None if history.first_name == name else history.first_name,
    )
    lost = expected - working if slots else failed_count
    return counts.evaluate(array, members=_members(folder), lost=lost)


def _update_history(
    known: dict[str, KnownArray], key: str, name: str, slots: int, working: int
) -> KnownArray:
    """Records an array's current member counts in `known`, and returns the new entry."""
    # A reboot can renumber arrays, so the name may already identify another array.
    is_name_taken = any(each.first_name == name for each in known.values())
    previous = known.get(key, KnownArray(key if is_name_taken else name, 0))
    known[key] = KnownArray(
        first_name=previous.first_name,
        most_members=min(slots, max(previous.most_members, working)),
        whole_with=working if working == slots else previous.whole_with,
    )
    return known[key]


def _expected_members(
    history: KnownArray, level: str | None, slots: int, working: int, failed: int, *, is_syncing: bool
) -> int:
    """Returns how many working disks a RAID array needs in order not to count as degraded.

    That is normally `slots`, the configured number. It is lower while a new disk is being added, and for a mirror with
    slots that were never filled.
    """
    expected = slots
    if is_syncing and 0 < history.whole_with <= working and not failed:
        expected = working  # The array is growing by a new member, and has lost none.
    if level == "raid1" and _has_spare_slots(expected, history.most_members):
        expected = min(expected, max(history.most_members, working + failed))
    return expected


def _has_spare_slots(slots: int, max_members: int) -> bool:
    """Returns True if a RAID mirror seems to be configured for more disks than it has by design, and so isn't degraded.

    NAS vendors create the system array with enough slots for their largest model. `max_members` is the most disks that
    the array was ever seen with.
    """
    return slots - max_members >= 2 and (max_members >= 2 or slots >= 8)


def _members(folder: Path) -> Iterator[Member]:
    """Yields the array's in-sync members, each with its count of corrected read errors."""
    for member in sorted_glob(folder, "dev-*"):
        if "in_sync" not in read_sysfs(member / "state"):
            continue
        errors = read_sysfs(member / "errors")
        if errors.isdecimal():
            yield Member(member.name.removeprefix("dev-"), int(errors), key=read_sysfs(member / "slot"))


def _evaluate_array(head: str, details: str, slots: tuple[int, int] | None) -> tuple[HealthState, list[str]]:
    """Returns (state, reasons) for one RAID array of /proc/mdstat.

    `head` is the array's first line, such as `active raid1 sda1[0] sdb1[1](F)`, where `(F)` marks a failed disk.
    `details` has the following lines. `slots` is (expected disks, working disks), or None if mdstat has no counts.
    """
    failed = sorted(member for member, flags in _MEMBER.findall(head) if "(F)" in flags)
    failures = [f"{some_names(failed)} failed"] if failed else []
    activity = head.partition(" ")[0]
    if activity == "inactive" and _CONTAINER.search(details):
        return "warning" if failed else "ok", ["container of a firmware RAID", *failures]
    if activity in ("inactive", "broken"):
        return "failing", [activity, *failures]
    # Every redundant RAID level lists its slots, so an entry without them has an unknown format.
    if activity != "active" or (slots is None and re.search(r"\braid(1|4|5|6|10)\b", head)):
        return "unknown", ["its lines in /proc/mdstat can't be read"]

    if slots is None:  # The array has no redundancy.
        return "failing" if failed else "ok", failures
    expected, working = slots
    if working < expected:
        return "failing", [f"degraded: {working} of {expected} members working", *failures]
    if failed:
        return "warning", [f"complete, but {failures[0]}"]
    return "ok", []
