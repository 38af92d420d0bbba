"""Services that a timer starts, such as a backup: when they last ran, how that ended, and when they are due again. Pure.

Such a service runs for a while and ends by itself, so it has not stopped while it waits.
"""

from __future__ import annotations

from typing import NamedTuple

OVERDUE_MS = 15 * 60_000
"""Delay after which a run that has not begun is trouble. The one before may still be running."""

EARLY_MS = 1000
"""A run may begin this much before the time that was read, because clocks are set."""


class TimerJob(NamedTuple):
    """A service with its timers. Times are Unix milliseconds, None if unknown."""

    timers: tuple[str, ...]
    is_scheduled: bool
    """True if a timer is active. Without one the service is never due."""
    is_running: bool
    began_ms: int | None
    """Start of the last run."""
    failure: str
    """Reason why the last run failed; empty if it did not."""
    due_ms: int | None
    spread_ms: int = 0
    """Random delay that its timers add. After a boot it is another one."""
    scheduled_ms: int | None = None
    """Time from which on a timer was active."""
    has_succeeded: bool = False
    """True if its last run was since the boot, and has ended well."""
    earlier_failure: str = ""
    """Reason why a run failed, if none has succeeded since. systemd forgets it at a boot, and when the next run begins."""

    def age_ms(self, now_ms: int) -> int | None:
        """Returns how long its timer has been active; without an active timer, how long it runs."""
        began_ms = self.scheduled_ms if self.is_scheduled else self.began_ms
        return None if began_ms is None else max(0, now_ms - began_ms)

    def is_overdue(self, now_ms: int) -> bool:
        """Returns True if the next run should have begun long ago."""
        return self.is_scheduled and self.due_ms is not None and now_ms - self.due_ms > OVERDUE_MS

    def missed(self, due_ms: int, now_ms: int) -> bool:
        """Returns True if no run has begun at `due_ms`, because the host was off for example."""
        return self.is_scheduled and 0 < due_ms <= now_ms and (self.began_ms or 0) < due_ms - EARLY_MS

    def trouble(self, now_ms: int) -> str:
        """Returns why the job needs attention; empty if it doesn't."""
        if failure := ("" if self.is_running else self.failure) or self.earlier_failure:
            return f"its last run failed: {failure}"
        return f"overdue: {self.status(now_ms)}" if self.is_overdue(now_ms) else ""

    def status(self, now_ms: int) -> str:
        """Returns `ran 3h ago, due in 21h`."""
        from agent.core.formatting import age  # imported here because an agent needs the views only for this

        ran = "did not run yet"
        if self.began_ms is not None:
            ago = age(now_ms - self.began_ms)
            ran = f"runs for {ago}" if self.is_running else f"{'failed' if self.failure else 'ran'} {ago} ago"
        due = "" if self.is_running else "not due"
        if not self.is_scheduled:
            due = f"not due: {self.timers[0]} is stopped"
        elif self.due_ms is not None and (not self.is_running or self.is_overdue(now_ms)):
            late = now_ms >= self.due_ms
            due = (
                f"was due {age(now_ms - self.due_ms)} ago" if late else f"due in {age(self.due_ms - now_ms)}"
            )
        return ", ".join(filter(None, (ran, due)))
