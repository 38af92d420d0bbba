"""Schedule and last result of services that a systemd timer starts, such as a backup. Does no I/O.

Such a service exits after each run, so being inactive between runs doesn't count as stopped.
"""

# No `from __future__ import annotations`: it makes NamedTuple and TypedDict compile each field, which costs memory.

from typing import NamedTuple

from discovery.time_units import MINUTE_MS
lazy from agent.text.formatting import age

OVERDUE_MS = 15 * MINUTE_MS
"""Delay after which a scheduled run that hasn't started is overdue. Allows for a previous run that is still going."""

EARLY_MS = 1000
"""Tolerance for a timer's run that starts before its scheduled time, because of clock adjustments."""


class TimerJob(NamedTuple):
    """Schedule and last result of a service that systemd timers start. Times are Unix milliseconds, None if unknown."""

    timers: tuple[str, ...]
    is_scheduled: bool
    """True if at least one of the service's timers is active."""
    is_running: bool
    began_ms: int | None
    """Start of the last run."""
    failure: str
    """Reason why the last run failed; empty if it did not."""
    due_ms: int | None
    """Time of the next scheduled run."""
    spread_ms: int = 0
    """Largest `RandomizedDelaySec=` of the service's timers. systemd draws a new delay after a reboot."""
    scheduled_ms: int | None = None
    """Time at which the first of the service's active timers was activated."""
    has_succeeded: bool = False
    """True if the service has run since the boot, and its last run succeeded."""
    earlier_failure: str = ""
    """Reason of the last failed run, if no run has succeeded since. systemd loses it at a boot or the next start."""

    def age_ms(self, now_ms: int) -> int | None:
        """Returns how long the service's timer has been active; without an active timer, the time since the last start."""
        began_ms = self.scheduled_ms if self.is_scheduled else self.began_ms
        return None if began_ms is None else max(0, now_ms - began_ms)

    def is_overdue(self, now_ms: int) -> bool:
        """Returns True if the next scheduled run is more than OVERDUE_MS late."""
        return self.is_scheduled and self.due_ms is not None and now_ms - self.due_ms > OVERDUE_MS

    def missed(self, due_ms: int, now_ms: int) -> bool:
        """Returns True if the run scheduled for `due_ms` never started, for example because the host was off."""
        return self.is_scheduled and 0 < due_ms <= now_ms and (self.began_ms or 0) < due_ms - EARLY_MS

    def problem(self, now_ms: int) -> str:
        """Returns a message if the job's last run failed or its next run is overdue; otherwise an empty string."""
        current_failure = "" if self.is_running else self.failure
        failure = current_failure or self.earlier_failure
        if failure:
            return f"its last run failed: {failure}"
        return f"overdue: {self.status(now_ms)}" if self.is_overdue(now_ms) else ""

    def status(self, now_ms: int) -> str:
        """Summarises the job's last and next run, such as `ran 3h ago, due in 21h`."""
        last_run = "has not run yet"
        if self.began_ms is not None:
            ago = age(now_ms - self.began_ms)
            if self.is_running:
                last_run = f"running for {ago}"
            elif self.failure:
                last_run = f"failed {ago} ago"
            else:
                last_run = f"ran {ago} ago"

        next_run = "" if self.is_running else "not due"
        if not self.is_scheduled:
            next_run = f"not due: {self.timers[0]} is stopped"
        elif self.due_ms is not None and (not self.is_running or self.is_overdue(now_ms)):
            if now_ms >= self.due_ms:
                next_run = f"was due {age(now_ms - self.due_ms)} ago"
            else:
                next_run = f"due in {age(self.due_ms - now_ms)}"
        return ", ".join(filter(None, (last_run, next_run)))
