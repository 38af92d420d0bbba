"""Judges disks by the errors of reading and writing in the kernel's log, which needs no SMART. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from agent.host.disk_lines import MINUTE_MS, DiskError
from agent.host.hardware.readings import DAY_MS, NO_NEW_ERRORS, WEEK_MS, Device, LoggedErrors

KEPT_MS = 2 * WEEK_MS
"""A virtual disk has a row only for this long, of which the second week is the evidence for the end of its alert."""


def with_errors(before: LoggedErrors | None, errors: Iterable[DiskError], now_ms: int) -> LoggedErrors | None:
    """Returns what is known of a disk's errors after these."""
    for error in errors:
        at_ms, is_failing = min(error.at_ms, now_ms), False
        if before is not None:
            since_ms, is_same_minute = (
                abs(at_ms - before.at_ms),
                at_ms // MINUTE_MS == before.at_ms // MINUTE_MS,
            )
            is_failing = since_ms < WEEK_MS if before.is_failing else since_ms < DAY_MS and not is_same_minute
        before = LoggedErrors(error.what, at_ms, is_failing)
    return before if before is None or now_ms - before.at_ms < KEPT_MS else None


def judged(device: Device, errors: LoggedErrors, now_ms: int) -> Device:
    """Returns a drive with the kernel's word on it."""
    if now_ms - errors.at_ms >= WEEK_MS:
        state = "ok" if device.state == "unknown" else device.state  # the log was all that judged it
        text, device = NO_NEW_ERRORS, replace(device, state=state, lapse=NO_NEW_ERRORS)
    elif errors.is_failing:
        text, device = (
            f"the kernel logs repeated errors: {errors.what}",
            replace(device, state="failing"),
        )
    else:
        state = "failing" if device.state == "failing" else "warning"
        text, device = (
            f"the kernel has logged an error within a week: {errors.what}",
            replace(device, state=state),
        )
    return replace(device, reason="; ".join(filter(None, (text, device.reason))))
