"""Judges the arrays of Linux's software RAID by /proc/mdstat and sysfs. Blocks."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import astuple

from agent.host.hardware.members import Member, MemberCounts
from agent.host.hardware.readings import STOPPED, Device, KnownArray, Verdict
from agent.host.hardware.signs import MDSTAT
from agent.host.sysfs import entries, read_word
from discovery.wording import some_names

_HEAD = re.compile(r"^(md\S*) *: *(.*)\n?((?:[ \t]+\S.*\n?)*)", re.MULTILINE)
_MEMBER = re.compile(r"(\S+)\[\d+\]((?:\([A-Z]\))*)")
_LEVEL = re.compile(r"\b(raid\d+|linear|multipath)\b")
_SLOTS = re.compile(r"\[(\d{1,6})/(\d{1,6})\]")
_WORK = re.compile(r"(recovery|resync|reshape|check|repair) *= *(?:([\d.]+)%|[A-Z]+)")
_CONTAINER = re.compile(r"super external:(?![/-])")
"""The container of a firmware RAID, which is always inactive. Its arrays have `external:/md127/0`."""
_WORK_WORDS = {
    "recovery": "rebuilding",
    "resync": "resyncing",
    "reshape": "reshaping",
    "check": "checking",
    "repair": "repairing",
}


def read_arrays(root: Path, known: dict[str, KnownArray], counts: MemberCounts) -> Iterator[Device]:
    """Yields each array with its verdict, and updates `known`. A check or a resync is no problem."""
    for name, head, details in _HEAD.findall(read_word(root / MDSTAT)):
        folder, level, slots = root / "sys/block" / name / "md", _LEVEL.search(head), _SLOTS.search(details)
        uuid = read_word(folder / "uuid") if read_word(folder / "uuid").strip("0-") else ""
        wanted, working = (int(slots[1]), int(slots[2])) if slots else (0, 0)
        key, is_taken = uuid or name, any(each.first_name == name for each in known.values())
        first_name, most, whole_with = astuple(known.get(key, KnownArray(key if is_taken else name, 0)))
        most, work = min(wanted, max(most, working)), _WORK.search(details)
        known[key] = KnownArray(first_name, most, working if working == wanted else whole_with)
        if work and 0 < whole_with <= working and "(F)" not in head:  # it grows by a further member
            wanted = working
        if level and level[1] == "raid1" and _has_spare_slots(wanted, most):
            wanted = min(wanted, max(most, working + head.count("(F)")))
        state, reasons = _judge(head, details, (wanted, working) if slots else None)
        if work is not None:
            reasons.append(f"{_WORK_WORDS[work[1]]}, {work[2]} %" if work[2] else f"{work[1]} pending")
        array = Device(
            "raid",
            name,
            state,
            "; ".join(reasons) or None,
            model=level[1] if level else None,
            serial=uuid or None,
            faults=(STOPPED,) * (state == "failing" and not head.startswith("active")),
            first_name=None if first_name == name else first_name,
        )
        yield counts.judged(array, _members(folder), wanted - working if slots else head.count("(F)"))


def _has_spare_slots(slots: int, most_members: int) -> bool:
    """Returns True for a mirror with slots that were never filled. A NAS makes that of its system for its largest model."""
    return slots - most_members >= 2 and (most_members >= 2 or slots >= 8)


def _members(folder: Path) -> Iterator[Member]:
    """Yields the members that work, with the errors of reading that the array has corrected."""
    for member in entries(folder, "dev-*"):
        if "in_sync" in read_word(member / "state") and (errors := read_word(member / "errors")).isdecimal():
            yield Member(member.name.removeprefix("dev-"), int(errors), key=read_word(member / "slot"))


def _judge(head: str, details: str, slots: tuple[int, int] | None) -> tuple[Verdict, list[str]]:
    """`slots`: the members that it should have, and those that work."""
    failed = sorted(member for member, flags in _MEMBER.findall(head) if "(F)" in flags)
    named = [f"{some_names(failed)} failed"] if failed else []
    word = head.partition(" ")[0]
    if word == "inactive" and _CONTAINER.search(details):
        return "warning" if failed else "ok", ["container of a firmware RAID", *named]
    if word in ("inactive", "broken"):
        return "failing", [word, *named]
    if word != "active" or (slots is None and re.search(r"\braid(1|4|5|6|10)\b", head)):
        return "unknown", ["its lines in /proc/mdstat can't be read"]
    if slots is not None and slots[1] < slots[0]:
        return "failing", [f"degraded: {slots[1]} of {slots[0]} members working", *named]
    if failed:  # without slots it has no redundancy
        return ("warning", [f"complete, but {named[0]}"]) if slots else ("failing", named)
    return "ok", []
