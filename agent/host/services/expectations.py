"""Remembers which services are expected to run, across agent restarts and reboots. Does no I/O of its own.

Each source (a systemd instance or a container engine) reports observations, and gets verdicts back. Only durations and
boot ids are compared, so setting the clock changes nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple

import msgspec

from agent.host.services.service import Service

logger = logging.getLogger(__name__)

EXPECTED = "expected services"
"""Key under which the agent's journal stores the expectations."""
EXPECTED_AFTER_MS = 600_000
BOOT_GRACE_MS = 300_000
STRANDED_GRACE_MS = 300_000
RESUME_WITHIN_MS = 3_600_000
"""Time after a stop within which a start makes a service expected again at once, as after an upgrade."""
NOT_BACK = "not running since the boot"

Status = Literal["running", "pending", "ended", "stranded", "stopped", "noted", "released", "unknown"]
"""
- `running`: has processes.
- `pending`: is starting, stopping or restarting, or hasn't been started since the boot.
- `ended`: should run, and ended without a stop request.
- `stranded`: should run, and was stopped because a dependency crashed.
- `stopped`: was stopped on request.
- `noted`: is down for a reason that deserves a note, but no alert.
- `released`: was removed, or isn't configured to run all the time.
- `unknown`: couldn't be read, or its manager is shutting down. The previous verdict stands.
"""


class Observation(NamedTuple):
    status: Status
    run_ms: int = 0
    """Duration of the current run; for `ended`, of the last run."""
    reason: str = ""
    ends_at_boot: bool = False
    """True for a running service that a reboot would leave stopped, which deserves a note at any age."""
    down_ms: int = 0
    """For `stranded`, `stopped` and `noted`: time since the service stopped."""
    stopped_us: int = 0
    """For the same statuses: a value for `Remembered.stopped_us`."""


class Boot(NamedTuple):
    """The start of a host or service manager, after which its services should come back."""

    id: str
    age_ms: int


class Verdict(NamedTuple):
    is_missing: bool
    """True if the service should alert, False for a note."""
    reason: str


class Remembered(msgspec.Struct, frozen=True, omit_defaults=True):
    """Stored state of a service that was seen running."""

    boot: str
    """Id of the boot in which the service last ran."""
    is_expected: bool = False
    missing: str = ""
    note: str = ""
    ends_at_boot: bool = False
    was_expected: bool = False
    """True if the service was expected until a recent stop. Its next start restores the expectation."""
    stopped_us: int = 0
    """Monotonic time of a unit's stop whose cause is settled. The evidence fades, so only a later run is examined."""

    @property
    def is_established(self) -> bool:
        """True if the service needs no ten minutes of uptime to be expected."""
        return self.is_expected or self.was_expected


Stored = dict[str, dict[str, Remembered]]
"""Services by source and name."""


class Expectations:
    """Expected services of one host. `store` persists them, and the next agent process gets them back as `stored`."""

    def __init__(self, stored: Stored | None = None, store: Callable[[Stored], object] = dict) -> None:
        self._sources: Stored = dict(stored or {})
        self._store = store

    def sources(self) -> list[str]:
        return list(self._sources)

    def remembered(self, source: str) -> Mapping[str, Remembered]:
        """Returns the services that the source has to report on, even if they no longer run."""
        return self._sources.get(source, {})

    def update(self, source: str, boot: Boot, observations: Mapping[str, Observation]) -> dict[str, Verdict]:
        """Applies a complete reading of a source, and returns its verdicts. An omitted service counts as removed."""
        before = self.remembered(source)
        after = {}
        for name, observation in observations.items():
            state = _next_state(before.get(name), observation, boot)
            if state != before.get(name):
                logger.debug("%s of %s is now %s", name, source, observation.status)
            if state is not None:
                after[name] = state
        self._replace(source, after)
        return self.verdicts(source)

    def verdicts(self, source: str) -> dict[str, Verdict]:
        """Returns the missing and the noted services of a source, by name."""
        return {
            name: Verdict(bool(state.missing), state.missing or state.note)
            for name, state in self.remembered(source).items()
            if state.missing or state.note
        }

    def record_stop(self, source: str, name: str, stopped_us: int = 0) -> None:
        """Records an operator's stop. Stopping a service that is already down leaves no trace for a source to observe."""
        services = dict(self.remembered(source))
        state = services.pop(name, None)
        if state is not None and state.is_established:
            services[name] = Remembered(state.boot, was_expected=True, stopped_us=stopped_us)
        self._replace(source, services)

    def forget(self, source: str) -> None:
        """Ends all expectations of a source that was removed."""
        self._replace(source, {})

    def _replace(self, source: str, services: dict[str, Remembered]) -> None:
        if services == self.remembered(source):
            return
        before = self._lasting()
        if services:
            self._sources[source] = services
        else:
            del self._sources[source]
        after = self._lasting()
        if after != before:
            self._store(after)

    def _lasting(self) -> Stored:
        """Returns the state to store. Most young services are left out, to save disk writes."""
        lasting: Stored = {}
        for source, services in self._sources.items():
            for name, state in services.items():
                if state.is_established or state.note or state.ends_at_boot:
                    lasting.setdefault(source, {})[name] = state
        return lasting


def _next_state(state: Remembered | None, seen: Observation, boot: Boot) -> Remembered | None:
    """Returns what to remember about a service after an observation; None to forget the service."""
    is_established = state is not None and state.is_established
    is_expected = is_established or seen.run_ms >= EXPECTED_AFTER_MS
    if seen.status == "running":
        return Remembered(boot.id, is_expected, ends_at_boot=seen.ends_at_boot)
    if state is None or seen.status == "released":
        return None
    if state.was_expected and state.boot != boot.id:
        return None  # it was stopped before the boot, so it isn't missing after it
    if seen.status == "ended":
        if not is_expected:
            return None
        return Remembered(state.boot, True, missing=seen.reason or "ended without a stop request")
    if seen.status == "stranded" and is_expected:
        return _stranded(state, seen, boot)
    if seen.status == "stopped":
        return _after_stop(state, seen, boot)
    # Neither a reboot nor the loss of evidence is a recovery.
    if seen.status == "unknown" or state.missing:
        return state
    if seen.status in ("noted", "stranded"):
        return _after_stop(state, seen, boot)
    is_overdue = state.boot != boot.id and boot.age_ms >= BOOT_GRACE_MS
    if not is_overdue:
        return state
    if not is_expected:
        return None
    return Remembered(state.boot, True, missing=f"{NOT_BACK}: {seen.reason}" if seen.reason else NOT_BACK)


def _stranded(state: Remembered, seen: Observation, boot: Boot) -> Remembered:
    """Returns the state of an expected service that lost a dependency: noted at first, and then missing."""
    if state.missing or seen.down_ms >= STRANDED_GRACE_MS:
        return Remembered(boot.id, True, missing=seen.reason, stopped_us=seen.stopped_us)
    return Remembered(boot.id, True, note=seen.reason, stopped_us=seen.stopped_us)


def _after_stop(state: Remembered, seen: Observation, boot: Boot) -> Remembered | None:
    """Returns the state of a service that may stay down; None if there is nothing left to remember."""
    is_recent = state.boot == boot.id and seen.down_ms < RESUME_WITHIN_MS
    was_expected = state.is_established and is_recent
    if not was_expected and not seen.reason:
        return None
    return Remembered(state.boot, note=seen.reason, was_expected=was_expected, stopped_us=seen.stopped_us)


def with_verdict(row: Service, verdict: Verdict | None) -> Service:
    """Marks a row as failed or adds a note. Services that have failed anyway, or that the spec adopts, are unchanged."""
    if verdict is None or row.wanted_as is not None or (row.bad and row.state in ("failed", "restarting")):
        return row
    if verdict.is_missing:
        return msgspec.structs.replace(row, state="failed", reason=verdict.reason, bad=True, one_off=False)
    return msgspec.structs.replace(row, note=verdict.reason, reason=row.reason or verdict.reason)
