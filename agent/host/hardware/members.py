"""Judges the members of an array or pool by the errors that it has counted for each. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from agent.host.hardware.readings import NO_NEW_ERRORS, WEEK_MS, Count, Device, lost_members
from discovery.wording import counted, some_names

CHECKSUMS_FAILING = 10
"""Fewer wrong checksums in a week can come from one power cut."""


class Member(NamedTuple):
    name: str
    errors: int = 0
    """Of reading and writing."""
    checksums: int = 0
    key: str = ""
    """Its slot in an array, where a boot may change its name."""


class MemberCounts:
    """`before`: the `counts` of the last reading."""

    def __init__(self, before: Mapping[str, Count], now_ms: int) -> None:
        self._before, self._now_ms = before, now_ms
        self.counts: dict[str, Count] = {}

    def judged(self, whole: Device, members: Iterable[Member], lost: int = 0, clear: str = "") -> Device:
        """Returns an array or pool with the verdict on its members. `lost`: the number of further ones that it has lost.
        With `clear`, the command that sets the counts back, errors from before are a warning."""
        failing, grown, old, has_lapsed = [], [], [], False
        for member in members:
            key = f"{_key(whole)}{member.key or member.name}"
            errors = self._count(f"{key} errors", member.errors)
            checksums = self._count(f"{key} checksums", member.checksums)
            new_errors, new_checksums = (each.growth(self._now_ms, WEEK_MS) for each in (errors, checksums))
            has_lapsed |= any(each.value > each.before and each.grew_at_ms for each in (errors, checksums))
            if new_errors or new_checksums:
                grown.append(f"{_in_words(new_errors, new_checksums)} on {member.name}")
                failing += [member.name] * bool(new_errors or new_checksums >= CHECKSUMS_FAILING)
            elif member.errors or member.checksums:
                old.append(f"{_in_words(member.errors, member.checksums)} on {member.name}")
        lapse = NO_NEW_ERRORS if has_lapsed and not grown else None
        reasons = [
            whole.reason,
            grown and f"{some_names(grown)} within a week",
            old and f"older errors: {some_names(old)}" + (f" (`{clear}` clears them)" if clear else ""),
            lapse,
        ]
        state = "warning" if whole.state == "ok" and (grown or (old and clear)) else whole.state
        return replace(
            whole,
            state="failing" if failing else state,
            reason="; ".join(each for each in reasons if each) or None,
            faults=(*lost_members(lost + len(failing)), *whole.faults),
            lapse=lapse,
        )

    def is_unplugged(self, pool: str, member: str, has_device: bool) -> bool:
        """Returns True if a member lacks the device that it had."""
        key = f"device of {pool} {member}"
        if has_device or key in self._before:
            self.counts[key] = Count(0)
        return not has_device and key in self._before

    def had_errors(self, whole: Device) -> bool:
        return any(count.value for key, count in self._before.items() if key.startswith(_key(whole)))

    def _count(self, key: str, value: int) -> Count:
        self.counts[key] = self._before.get(key, Count(value)).then(value, self._now_ms, WEEK_MS)
        return self.counts[key]


def _key(whole: Device) -> str:
    return f"{whole.model} {whole.serial or whole.name} "


def _in_words(errors: int, checksums: int) -> str:
    words = (errors and counted(errors, "I/O error"), checksums and counted(checksums, "wrong checksum"))
    return " and ".join(each for each in words if each)
