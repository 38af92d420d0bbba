"""Evaluates disks by the I/O errors in the kernel log, which also works without SMART. Pure."""

from collections.abc import Iterable

from msgspec.structs import replace

from agent.host.disk_lines import DiskError
from agent.host.hardware.readings import NO_NEW_ERRORS, Device, LoggedErrors
from discovery.time_units import DAY_MS, MINUTE_MS, WEEK_MS

RETENTION_MS = 2 * WEEK_MS
"""Retention of a disk's last error. In the second week even a virtual disk is listed as healthy, so its alert resolves."""


def with_errors(
    history: LoggedErrors | None, errors: Iterable[DiskError], now_ms: int
) -> LoggedErrors | None:
    """Returns a disk's error history with `errors` added, or None if it has no error within RETENTION_MS."""
    for error in errors:
        at_ms = min(error.at_ms, now_ms)
        if history is None:
            is_failing = False
        elif history.is_failing:
            is_failing = abs(at_ms - history.at_ms) < WEEK_MS
        else:
            # A burst of errors within one minute counts as a single error.
            is_same_minute = at_ms // MINUTE_MS == history.at_ms // MINUTE_MS
            is_failing = abs(at_ms - history.at_ms) < DAY_MS and not is_same_minute
        history = LoggedErrors(error.what, at_ms, is_failing)

    if history is None or now_ms - history.at_ms >= RETENTION_MS:
        return None
    return history


def apply_errors(device: Device, errors: LoggedErrors, now_ms: int) -> Device:
    """Returns the device with its state and reason adjusted for the I/O errors that the kernel logged."""
    if now_ms - errors.at_ms >= WEEK_MS:
        # Without SMART data, the kernel log was the only evidence of a problem.
        state = "ok" if device.state == "unknown" else device.state
        text = NO_NEW_ERRORS
        device = replace(device, state=state, lapse=NO_NEW_ERRORS)
    elif errors.is_failing:
        text = f"the kernel logs repeated errors: {errors.what}"
        device = replace(device, state="failing")
    else:
        state = "failing" if device.state == "failing" else "warning"
        text = f"the kernel has logged an error within a week: {errors.what}"
        device = replace(device, state=state)
    return replace(device, reason="; ".join(filter(None, (text, device.reason))))
