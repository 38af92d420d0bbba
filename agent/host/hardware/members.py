"""Evaluates a RAID array or pool by the error counters of its member disks. Pure."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from agent.host.hardware.readings import NO_NEW_ERRORS, Count, Device, lost_members
from discovery.time_units import WEEK_MS
from discovery.wording import counted, some_names

CHECKSUMS_FAILING = 10
"""Number of checksum errors in a week at which a member is failing. One power cut can cause fewer."""


class Member(NamedTuple):
    name: str
    errors: int = 0
    """Number of read and write errors."""
    checksums: int = 0
    key: str = ""
    """The member's slot in an array, which identifies it even if a reboot changes its name."""


class MemberCounts:
    """Tracks the error counters of the disks in RAID arrays and storage pools, to detect new errors.

    `before` has the counters from the previous hardware poll. The updated counters are collected in `counts`.
    """

    def __init__(self, before: Mapping[str, Count], now_ms: int) -> None:
        self._before = before
        self._now_ms = now_ms
        self.counts: dict[str, Count] = {}

    def evaluate(
        self, device: Device, members: Iterable[Member], lost: int = 0, clear_command: str = ""
    ) -> Device:
        """Returns the RAID array or pool `device`, with its health adjusted for the error counters of its disks.

        Errors from the last week make it failing, except that a few wrong checksums only cause a warning. Older errors
        cause a warning only if there is a `clear_command` with which the operator can reset the counters. `lost` is the
        number of failed disks that aren't in `members`.
        """
        failing, recent, old, has_ever_grown = self._collect_errors(device, members)

        # `lapse` is a note for the operator that the errors have merely expired, and nothing was repaired.
        lapse = NO_NEW_ERRORS if has_ever_grown and not recent else None
        reasons = [device.reason, *_summarize_errors(recent, old, clear_command), lapse]
        # Old errors warn only if the operator can clear them. Otherwise the warning would never resolve.
        needs_attention = recent or (old and clear_command)
        state = "warning" if device.state == "ok" and needs_attention else device.state
        return replace(
            device,
            state="failing" if failing else state,
            reason="; ".join(each for each in reasons if each) or None,
            faults=(*lost_members(lost + len(failing)), *device.faults),
            lapse=lapse,
        )

    def _collect_errors(
        self, device: Device, members: Iterable[Member]
    ) -> tuple[list[str], list[str], list[str], bool]:
        """Updates the error counters of the disks in an array or pool, and groups their errors by age.

        Returns (names of failing disks, descriptions of the last week's errors, descriptions of older errors, True if
        a counter was ever seen to increase).
        """
        failing = []
        recent = []
        old = []
        has_ever_grown = False
        for member in members:
            key = f"{_key_prefix(device)}{member.key or member.name}"
            errors = self._update_count(f"{key} errors", member.errors)
            checksums = self._update_count(f"{key} checksums", member.checksums)
            new_errors, new_checksums = (each.growth(self._now_ms, WEEK_MS) for each in (errors, checksums))
            has_ever_grown |= any(
                each.value > each.before and each.grew_at_ms for each in (errors, checksums)
            )
            if new_errors or new_checksums:
                recent.append(f"{_describe_errors(new_errors, new_checksums)} on {member.name}")
                # Any new I/O error counts, but a few wrong checksums can come from a power cut.
                if new_errors or new_checksums >= CHECKSUMS_FAILING:
                    failing.append(member.name)
            elif member.errors or member.checksums:
                old.append(f"{_describe_errors(member.errors, member.checksums)} on {member.name}")
        return failing, recent, old, has_ever_grown

    def is_unplugged(self, pool: str, member: str, has_device: bool) -> bool:
        """Returns True if a disk of a pool has lost its device file. Records the disks that have one, for later calls."""
        key = f"device of {pool} {member}"
        if has_device or key in self._before:
            self.counts[key] = Count(0)
        return not has_device and key in self._before

    def had_errors(self, device: Device) -> bool:
        return any(count.value for key, count in self._before.items() if key.startswith(_key_prefix(device)))

    def _update_count(self, key: str, value: int) -> Count:
        self.counts[key] = self._before.get(key, Count(value)).advance(value, self._now_ms, WEEK_MS)
        return self.counts[key]


def _key_prefix(device: Device) -> str:
    return f"{device.model} {device.serial or device.name} "


def _summarize_errors(recent: list[str], old: list[str], clear_command: str) -> list[str]:
    reasons = []
    if recent:
        reasons.append(f"{some_names(recent)} within a week")
    if old:
        hint = f" (`{clear_command}` clears them)" if clear_command else ""
        reasons.append(f"older errors: {some_names(old)}{hint}")
    return reasons


def _describe_errors(errors: int, checksums: int) -> str:
    parts = (errors and counted(errors, "I/O error"), checksums and counted(checksums, "wrong checksum"))
    return " and ".join(each for each in parts if each)
