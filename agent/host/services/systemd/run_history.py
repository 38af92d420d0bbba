"""Remembers the failed runs of timer jobs, and decides which of them alert. Does no I/O.

systemd forgets a failure at a boot, at `reset-failed`, and when the next run starts."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.host.services.timer_jobs import EARLY_MS, TimerJob
from discovery.time_units import DAY_MS, HOUR_MS

FAILED_RUNS = "failed timer runs"
"""Key of the history in the agent's journal."""
RETRY_MS = 300_000
"""A job's first failure doesn't alert at once if the next run is scheduled within this time."""
RETRY_WAIT_MS = RETRY_MS + 60_000
"""Longest delay of an alert while a failed job awaits its next run. systemd may start a timer a minute late."""
REPEATED_MS = HOUR_MS
"""A second failure within this time alerts, even if runs have succeeded in between."""
SHOWN_MS = 80_000
"""Minimum time for which a repeatedly failing job is shown as failed, even if a later run succeeds.

Exceeds the `for` duration of the alert rule `service failed`, so that the alert fires.
"""
SHOWN_AFTER_DETECTION_MS = 30_000
"""Minimum time for which a repeated failure is shown after its detection, so that alert polling picks it up."""
RETENTION_MS = DAY_MS
"""Retention of a failure after a later run has succeeded or the timer was stopped."""
NOT_STARTED = "not started at "
"""Prefix of the id of a run that systemd couldn't start. A stored `Failure` has no other sign of such a run."""


class Run(NamedTuple):
    """A finished run. `id` is systemd's invocation id, and `at_ms` the Unix time of its end."""

    id: str
    at_ms: int
    ok: bool
    start_error: str = ""
    """Reason why systemd couldn't start the job; empty if it started. If set, `id` begins with NOT_STARTED."""


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """Record of the latest failed run of a service that a systemd timer starts. Times are Unix milliseconds."""

    run_id: str
    at_ms: int
    since_ms: int
    """End of the first of the consecutive failed runs."""
    reason: str
    awaits_retry: bool = False
    """True if the alert is delayed, because the job's next run is imminent or in progress."""
    is_repeated: bool = False
    shown_until_ms: int = 0
    """Time until which the job counts as failed despite a later success."""
    succeeded_ms: int | None = None
    unscheduled_ms: int | None = None
    """Time since which no timer is active for the job."""

    def should_alert(self, now_ms: int) -> bool:
        # The ranges have two bounds, so that a clock that is set back prolongs nothing.
        if self.unscheduled_ms is not None:
            return False
        if self.succeeded_ms is not None:
            return 0 < self.shown_until_ms - now_ms <= SHOWN_MS
        return not (self.awaits_retry and abs(now_ms - self.at_ms) < RETRY_WAIT_MS)

    def has_expired(self, now_ms: int) -> bool:
        ended_ms = self.succeeded_ms or self.unscheduled_ms
        return ended_ms is not None and abs(now_ms - ended_ms) > RETENTION_MS


def after_failure(last: Failure | None, run: Run, reason: str, job: TimerJob, now_ms: int) -> Failure:
    """Returns the failure record of a timer-driven service after another failed `run`.

    `last` is the previous record, if any.
    """
    is_consecutive = last is not None and last.succeeded_ms is None
    if last is None or (not is_consecutive and run.at_ms - last.at_ms > REPEATED_MS):
        is_due_soon = job.due_ms is not None and job.due_ms <= run.at_ms + RETRY_MS + EARLY_MS
        return Failure(run.id, run.at_ms, run.at_ms, reason, awaits_retry=is_due_soon or job.is_running)

    is_still_shown = run.at_ms < last.shown_until_ms
    since_ms = last.since_ms if is_consecutive or is_still_shown else run.at_ms
    shown_until_ms = max(since_ms + SHOWN_MS, now_ms + SHOWN_AFTER_DETECTION_MS)
    if is_consecutive and last.is_repeated:
        shown_until_ms = last.shown_until_ms  # The alert fires already, and should resolve promptly.
    return Failure(run.id, run.at_ms, since_ms, reason, is_repeated=True, shown_until_ms=shown_until_ms)


def after_success(last: Failure, run: Run) -> Failure:
    return last if last.succeeded_ms is not None else replace(last, succeeded_ms=run.at_ms)


class StoredRuns(msgspec.Struct, frozen=True):
    since_ms: int = 0
    """Unix time at which this host began to record runs. Earlier entries of systemd's journal are ignored."""
    failures: dict[str, dict[str, Failure]] = {}
    """Latest failure of each job, keyed by systemd instance and then by unit name."""


class RunHistory:
    """Stores the latest failed run of each timer-driven service on one host.

    `store` is a callback that saves the state. `stored` is the state that the previous agent process saved.
    """

    def __init__(
        self, stored: StoredRuns | None = None, store: Callable[[StoredRuns], object] = lambda stored: None
    ) -> None:
        self._stored = stored or StoredRuns()
        self._store = store

    def recorded_since_ms(self, now_ms: int) -> int:
        """Returns the Unix time from which to search the journal for runs of timer-driven services.

        This is the time at which recording began on this host, but at most a day ago. The first call stores `now_ms` as
        the beginning.
        """
        if not 0 < self._stored.since_ms <= now_ms:
            self._save(replace(self._stored, since_ms=now_ms))
        return max(self._stored.since_ms, now_ms - RETENTION_MS)

    def failures(self, source: str) -> Mapping[str, Failure]:
        return self._stored.failures.get(source, {})

    def put(self, source: str, name: str, failure: Failure | None) -> None:
        """Stores the failure record of a timer-driven service, or deletes the record if `failure` is None."""
        failures = dict(self.failures(source))
        if failures.pop(name, None) == failure:
            return
        if failure is not None:
            failures[name] = failure
        self._save(replace(self._stored, failures={**self._stored.failures, source: failures}))

    def _save(self, stored: StoredRuns) -> None:
        self._stored = stored
        self._store(stored)
