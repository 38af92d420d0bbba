"""Judges the arrays of Linux's software RAID by /proc/mdstat. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator

from agent.host.hardware.readings import STOPPED, Device, Verdict, lost_members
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


def read_arrays(mdstat: str) -> Iterator[Device]:
    """Yields each array with its verdict. A check or a resync is no trouble."""
    for name, head, details in _HEAD.findall(mdstat):
        level = _LEVEL.search(head)
        state, reasons = _judge(head, details)
        if (work := _WORK.search(details)) is not None:
            reasons.append(f"{_WORK_WORDS[work[1]]}, {work[2]} %" if work[2] else f"a {work[1]} waits")
        slots = _SLOTS.search(details)
        faults = lost_members(int(slots[1]) - int(slots[2]) if slots else head.count("(F)"))
        faults += (STOPPED,) * (state == "failing" and not head.startswith("active"))
        model = level[1] if level else None
        yield Device("raid", name, state, "; ".join(reasons) or None, model=model, faults=faults)


def _judge(head: str, details: str) -> tuple[Verdict, list[str]]:
    failed = sorted(member for member, flags in _MEMBER.findall(head) if "(F)" in flags)
    named = [f"{some_names(failed)} failed"] if failed else []
    slots, word = _SLOTS.search(details), head.partition(" ")[0]
    if word == "inactive" and _CONTAINER.search(details):
        return "warning" if failed else "ok", ["container of a firmware RAID", *named]
    if word in ("inactive", "broken"):
        return "failing", [word, *named]
    if word != "active" or (slots is None and re.search(r"\braid(1|4|5|6|10)\b", head)):
        return "unknown", ["its lines in /proc/mdstat can't be read"]
    if slots is not None and int(slots[2]) < int(slots[1]):
        return "failing", [f"degraded: {slots[2]} of {slots[1]} members work", *named]
    if failed:  # without slots it has no redundancy
        return ("warning", [f"complete, but {named[0]}"]) if slots else ("failing", named)
    return "ok", []
