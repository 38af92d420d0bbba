"""Remembers which services are expected to run, across agent restarts and reboots. Does no I/O of its own.

The code that polls systemd, a container engine or a hypervisor (a source) passes in each service's observed state. It gets
back a verdict for the services that are down: raise an alert, or only show a note. Verdicts depend only on durations
and boot ids, so changing the system clock has no effect on them.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from agent.host.services.restart_loops import CRASHES_KEPT, Crash
from agent.host.services.service import Service
from discovery.time_units import HOUR_MS

logger = logging.getLogger(__name__)

EXPECTATIONS_KEY = "expected services"
"""Key under which the agent's journal stores the expectations."""
EXPECTED_AFTER_MS = 600_000
"""Uptime after which a service is expected to keep running, so that an unrequested exit alerts."""
BOOT_GRACE_MS = 300_000
"""Time after a boot within which an expected service must start."""
STRANDED_GRACE_MS = 300_000
"""Time for which a service may stay down without an alert after it was recreated, or a dependency has crashed."""
RESUME_WITHIN_MS = HOUR_MS
"""Time after a stop within which a start makes a service expected again at once, as after an upgrade."""
DOWN_SINCE_BOOT = "not running since the boot"
CRASHES = "crashes"
"""Source under which the recent crashes of containers and guests are stored. The journal has those of units."""

type Status = Literal["running", "pending", "ended", "stranded", "stopped", "noted", "released", "unknown"]
"""
- `running`: has processes.
- `pending`: is starting, stopping or restarting, or hasn't been started since the boot.
- `ended`: should run, and ended without a stop request.
- `stranded`: should run, and was stopped because a dependency crashed, or was recreated and not started.
- `stopped`: was stopped on request.
- `noted`: is down for a reason that deserves a note, but no alert.
- `released`: was removed, or isn't configured to run all the time.
- `unknown`: couldn't be read, or its manager is shutting down. The previous verdict stands.
"""


class Observation(NamedTuple):
    """State of one service at one poll, as classified by the code for units, containers or guests."""

    status: Status
    run_ms: int = 0
    """Duration of the current run; for `ended`, of the last run."""
    reason: str = ""
    ends_at_boot: bool = False
    """True if the service is running, but would not be started again after a reboot."""
    down_ms: int = 0
    """For `stranded`, `stopped` and `noted`: time since the service stopped."""
    stopped_us: int = 0
    """Monotonic time at which a `stranded`, `stopped` or `noted` service stopped, or a guest `ended`, in microseconds."""
    seen_running_s: float = 0
    """For a `running` guest: the value to store as `TrackedService.seen_running_s`."""


class Boot(NamedTuple):
    """The latest start of a host or service manager, after which its services are expected to start again."""

    id: str
    age_ms: int


class Verdict(NamedTuple):
    """Decision about a service that isn't running: raise an alert, or only show a note."""

    is_missing: bool
    """True if the service should alert, False for a note."""
    reason: str


class TrackedService(msgspec.Struct, frozen=True, omit_defaults=True):
    """Stored state of a service that was seen running."""

    boot: str
    """Id of the boot in which the service last ran."""
    is_expected: bool = False
    missing: str = ""
    """Reason of the alert if the service should be running and isn't; otherwise empty."""
    note: str = ""
    ends_at_boot: bool = False
    was_expected: bool = False
    """True if the service was expected until a recent stop. Its next start restores the expectation."""
    stopped_us: int = 0
    """Monotonic time of the unit's last stop, once the cause of that stop is known; otherwise 0.

    The stop isn't classified again, because the evidence for its cause disappears over time.
    """
    seen_running_s: float = 0
    """Time on CLOCK_BOOTTIME, early in a guest's latest run, at which the guest was seen running; otherwise 0."""
    crashes: tuple[Crash, ...] = ()

    @property
    def is_established(self) -> bool:
        """True if the service is expected to keep running, or was expected to until a recent stop.

        Other services must first stay up for EXPECTED_AFTER_MS before their exit raises an alert.
        """
        return self.is_expected or self.was_expected


type StoredExpectations = dict[str, dict[str, TrackedService]]
"""Stored state of each service, keyed by service manager and then by service name."""


class Expectations:
    """Tracks which services of one host should be running, so that an unexpected exit raises an alert.

    `store` is a callback that saves the state. `stored` is the state that the previous agent process saved.
    """

    def __init__(
        self, stored: StoredExpectations | None = None, store: Callable[[StoredExpectations], object] = dict
    ) -> None:
        self._sources: StoredExpectations = dict(stored or {})
        self._store = store

    def sources(self) -> list[str]:
        return list(self._sources)

    def remembered(self, source: str) -> Mapping[str, TrackedService]:
        """Returns the stored state of each tracked service of the service manager `source`, by name.

        The caller must include all of these services in its next `update`, or they count as removed.
        """
        return self._sources.get(source, {})

    def update(self, source: str, boot: Boot, observations: Mapping[str, Observation]) -> dict[str, Verdict]:
        """Records the current state of all services of a service manager, and returns the verdicts by service name.

        A service that `observations` omits counts as removed.
        """
        before = self.remembered(source)
        after = {}
        for name, observation in observations.items():
            state = _next_state(before.get(name), observation, boot)
            if state != before.get(name):
                logger.debug("%s of %s is now %s", name, source, observation.status)
            if state is not None:
                after[name] = state
        self.replace(source, after)
        return self.verdicts(source)

    def verdicts(self, source: str) -> dict[str, Verdict]:
        """Returns the verdict for each service of a service manager that should alert or show a note, by name."""
        return {
            name: Verdict(bool(state.missing), state.missing or state.note)
            for name, state in self.remembered(source).items()
            if state.missing or state.note
        }

    def expect(self, source: str, name: str, boot: Boot) -> None:
        """Records that a service was started during this boot, although no poll has seen it running."""
        self.replace(source, {**self.remembered(source), name: TrackedService(boot.id, is_expected=True)})

    def record_stop(self, source: str, name: str, stopped_us: int = 0) -> None:
        """Records that an operator has stopped a service, which is then no longer expected to run.

        Polling can't detect such a stop if the service was already down.
        """
        services = dict(self.remembered(source))
        state = services.pop(name, None)
        if state is not None and state.is_established:
            services[name] = TrackedService(state.boot, was_expected=True, stopped_us=stopped_us)
        self.replace(source, services)

    def crashes(self, key: str) -> tuple[Crash, ...]:
        """Returns the stored crashes of a container or guest, oldest first."""
        state = self.remembered(CRASHES).get(key)
        return state.crashes if state else ()

    def set_crashes(self, key: str, crashes: Sequence[Crash]) -> None:
        """Stores the crashes of a container or guest. Forgets other services whose last crash was over an hour earlier."""
        if not crashes and not self.crashes(key):
            return
        series = {name: state for name, state in self.remembered(CRASHES).items() if name != key}
        if crashes:
            since_ms = crashes[-1].at_ms - HOUR_MS
            series = {name: state for name, state in series.items() if state.crashes[-1].at_ms > since_ms}
            series[key] = TrackedService("", crashes=tuple(crashes[-CRASHES_KEPT:]))
        self.replace(CRASHES, series)

    def forget(self, source: str) -> None:
        """Stops tracking all services of a service manager that was removed."""
        self.replace(source, {})

    def replace(self, source: str, services: dict[str, TrackedService]) -> None:
        """Replaces and stores the state of all services of the service manager `source`."""
        if services == self.remembered(source):
            return
        before = self._persistent_state()
        if services:
            self._sources[source] = services
        else:
            del self._sources[source]
        after = self._persistent_state()
        if after != before:
            self._store(after)

    def _persistent_state(self) -> StoredExpectations:
        """Returns the part of the tracked state that is written to disk.

        To save writes, a service that hasn't run long enough to be expected is omitted, unless it has a note or crashes,
        or would stay down after a reboot.
        """
        persistent: StoredExpectations = {}
        for source, services in self._sources.items():
            for name, state in services.items():
                if state.is_established or state.note or state.ends_at_boot or state.crashes:
                    persistent.setdefault(source, {})[name] = state
        return persistent


def _next_state(state: TrackedService | None, observed: Observation, boot: Boot) -> TrackedService | None:
    """Returns what to remember about a service after an observation; None to forget the service."""
    is_established = state is not None and state.is_established
    is_expected = is_established or observed.run_ms >= EXPECTED_AFTER_MS
    if observed.status == "running":
        return TrackedService(
            boot.id, is_expected, ends_at_boot=observed.ends_at_boot, seen_running_s=observed.seen_running_s
        )
    if state is None or observed.status == "released":
        return None
    if state.was_expected and state.boot != boot.id:
        return None  # it was stopped before the boot, so it isn't missing after it
    return _state_while_down(state, observed, boot, is_expected=is_expected)


def _state_while_down(
    state: TrackedService, observed: Observation, boot: Boot, *, is_expected: bool
) -> TrackedService | None:
    """Returns the next state of a tracked service that isn't running; None to stop tracking the service."""
    if observed.status == "ended":
        if not is_expected:
            return None
        reason = observed.reason or "ended without a stop request"
        return TrackedService(state.boot, is_expected=True, missing=reason, stopped_us=observed.stopped_us)
    if observed.status == "stranded" and is_expected:
        return _state_while_stranded(state, observed, boot)
    if observed.status == "stopped":
        return _state_after_stop(state, observed, boot)
    # Neither a reboot nor the loss of evidence is a recovery.
    if observed.status == "unknown" or state.missing:
        return state
    if observed.status in ("noted", "stranded"):
        return _state_after_stop(state, observed, boot)
    return _state_while_pending(state, observed, boot, is_expected=is_expected)


def _state_while_pending(
    state: TrackedService, observed: Observation, boot: Boot, *, is_expected: bool
) -> TrackedService | None:
    """Returns the next tracked state of a service that has yet to start; None to stop tracking it.

    A service that should run (`is_expected`) raises an alert if it hasn't started BOOT_GRACE_MS after a reboot.
    """
    is_overdue = state.boot != boot.id and boot.age_ms >= BOOT_GRACE_MS
    if not is_overdue:
        return state
    if not is_expected:
        return None
    reason = f"{DOWN_SINCE_BOOT}: {observed.reason}" if observed.reason else DOWN_SINCE_BOOT
    return TrackedService(state.boot, is_expected=True, missing=reason)


def _state_while_stranded(state: TrackedService, observed: Observation, boot: Boot) -> TrackedService:
    """Returns the tracked state of a service that waits for somebody to start it again.

    The service only shows a note at first, and raises an alert once it has been down for STRANDED_GRACE_MS.
    """
    if state.missing or observed.down_ms >= STRANDED_GRACE_MS:
        return TrackedService(
            boot.id, is_expected=True, missing=observed.reason, stopped_us=observed.stopped_us
        )
    return TrackedService(boot.id, is_expected=True, note=observed.reason, stopped_us=observed.stopped_us)


def _state_after_stop(state: TrackedService, observed: Observation, boot: Boot) -> TrackedService | None:
    """Returns the state of a stopped service that should not alert; None if the service needs no more tracking."""
    is_recent = state.boot == boot.id and observed.down_ms < RESUME_WITHIN_MS
    was_expected = state.is_established and is_recent
    if not was_expected and not observed.reason:
        return None
    return TrackedService(
        state.boot, note=observed.reason, was_expected=was_expected, stopped_us=observed.stopped_us
    )


def with_verdict(row: Service, verdict: Verdict | None) -> Service:
    """Returns a service's row marked as failed or with an informational note, as `verdict` requires.

    The row is unchanged if there is no verdict, the service has already failed, or the spec manages the service.
    """
    has_failed = row.bad and row.state in ("failed", "restarting")
    if verdict is None or row.wanted_as is not None or has_failed:
        return row
    if verdict.is_missing:
        return msgspec.structs.replace(row, state="failed", reason=verdict.reason, bad=True, one_off=False)
    return msgspec.structs.replace(row, note=verdict.reason, reason=row.reason or verdict.reason)
