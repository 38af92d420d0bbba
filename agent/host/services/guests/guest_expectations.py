"""Decides which guests of a hypervisor have failed, and builds their service rows. Pure."""

from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from agent.host.services.expectations import (
    EXPECTED_AFTER_MS,
    Boot,
    Expectations,
    Observation,
    TrackedService,
    Verdict,
    with_verdict,
)
from agent.host.services.guests.guest import Guest, Stop, StopCause
from agent.host.services.restart_loops import Crash, repeated_crashes, with_repeated_crashes
from agent.host.services.service import VERB_STATES, Service
from agent.protocol.lists.daemons import PAUSED_REASON
from discovery.time_units import DAY_S

SETTLE_S = 8.0
"""Time for which an unexplained stop may be part of a reboot or deletion, or the hypervisor may still log its cause."""
TRANSITION_MAX_S = 1800.0
"""Time for which a guest may be down because the host is starting or stopping all guests."""
YOUNG_RUN_S = 15.0
"""Age of a run up to which each sighting is stored. Later sightings aren't, so that an idle host writes nothing."""
LOG_PRECISION_S = 2.0
"""Time by which a hypervisor's log may date a stop too early."""
BUSY_MAX_S = DAY_S
"""Time after which an operation counts as hung, and no longer excuses a guest that is down or paused."""
STOP_REASONS: Mapping[StopCause, str] = {
    "requested": "",
    "crashed": "crashed or was killed",
    "unclear": "stopped without a request: a crash can't be told from a shutdown inside the guest",
}


class Moment(msgspec.Struct, frozen=True):
    """The same instant on each of the clocks that are used for guests, such as Unix time and time since boot."""

    boot: Boot
    wall_ms: int
    boottime_s: float

    def after_boot_us(self, at_ms: int) -> int:
        """Converts a Unix time to the time since the boot, which is negative for an earlier boot."""
        return (at_ms - self.wall_ms + self.boot.age_ms) * 1000


class ExpectedGuests:
    """Tracks which guests of one hypervisor should be running."""

    def __init__(self, engine: str, expectations: Expectations) -> None:
        self._engine = engine
        self._source = f"guests {engine}"
        self._expectations = expectations
        self._verdicts: Mapping[str, Verdict] = {}
        self._down_since_s: dict[str, float] = {}
        self._busy_since_s: dict[str, float] = {}
        self._autostart_since_ms: dict[str, int] = {}
        """Time since the boot at which each guest was first seen with autostart."""
        self._steady_ids: list[str] | None = None
        """Ids of the watched guests, if all were running and expected at the last update. Saves work on an idle host."""
        self._evaluated_s = 0.0
        self._crash_counts: dict[str, int] = {}
        """Number of crashes of each guest that should alert because it crashes repeatedly."""
        self._seen_running: set[str] = set()
        """Ids of the watched guests that this process has seen running."""
        self.commands: dict[str, str] = {}
        """Verb of each operator's command in progress, by guest id."""

    def _tracked(self, guest: Guest) -> TrackedService | None:
        return self._expectations.remembered(self._source).get(guest.id)

    def is_undecided(self, guest: Guest) -> bool:
        """Returns True if an expected guest is down, but counts neither as failed nor as stopped on request."""
        if guest.state != "stopped":
            return False
        tracked = self._tracked(guest)
        return tracked is not None and tracked.is_expected and not tracked.missing

    def _is_expected(self, guest: Guest) -> bool:
        tracked = self._tracked(guest)
        return tracked is not None and tracked.is_expected

    @property
    def has_tracked_guests(self) -> bool:
        return bool(self._expectations.remembered(self._source))

    def is_tracked(self, guest: Guest) -> bool:
        return guest.id in self._expectations.remembered(self._source)

    def may_have_problem(self, guest: Guest) -> bool:
        """Returns False if a guest certainly has no failure or note, so that its row needn't be built."""
        is_halted = guest.state in ("paused", "failed")
        return is_halted or bool(guest.busy) or guest.id in self._verdicts or guest.id in self._crash_counts

    def update(self, guests: Sequence[Guest], now: Moment, *, in_transition: bool = False) -> None:
        """Evaluates a reading of all guests. An omitted guest counts as deleted.

        `in_transition` means that the host is shutting down, or is starting or stopping all guests.
        """
        busy = (guest.id for guest in guests if guest.busy)
        self._busy_since_s = {id_: self._busy_since_s.get(id_, now.boottime_s) for id_ in busy}
        guests = [self._without_hung_operation(guest, now) for guest in guests]
        down = (guest.id for guest in guests if guest.state in ("stopped", "failed") and not guest.busy)
        self._down_since_s = {id_: self._down_since_s.get(id_, now.boottime_s) for id_ in down}

        watched = [
            guest for guest in guests if guest.autostart or guest.state != "stopped" or self.is_tracked(guest)
        ]
        running_ids = [guest.id for guest in watched if guest.state == "running" and not guest.busy]
        is_steady = len(running_ids) == len(watched) and all(map(self._is_expected, watched))
        has_new_run = any(_was_young(guest, self._evaluated_s) for guest in watched)
        if is_steady and running_ids == self._steady_ids and not has_new_run and not self._crash_counts:
            return
        self._evaluated_s = now.boottime_s
        self._seen_running = {guest.id for guest in watched} & self._seen_running.union(running_ids)
        self._steady_ids = running_ids if is_steady else None

        autostarted = [guest for guest in guests if guest.autostart]
        self._autostart_since_ms = {
            guest.id: self._autostart_since_ms.get(guest.id, now.boot.age_ms) for guest in autostarted
        }
        for guest in autostarted:
            if self._has_unnoticed_crash(guest, now):
                self._expectations.expect(self._source, guest.id, now.boot)
        observations = {guest.id: self._observe(guest, now, in_transition) for guest in watched}
        self._count_crashes(observations, now)
        delays_ms = sum(guest.start_delay_ms for guest in autostarted)
        delayed_boot = Boot(now.boot.id, now.boot.age_ms - delays_ms)
        self._verdicts = self._expectations.update(self._source, delayed_boot, observations)

    def _count_crashes(self, observations: Mapping[str, Observation], now: Moment) -> None:
        """Records each guest's crashes, because high availability may restart a guest before one crash raises an alert."""
        counts = {}
        for guest_id, tracked in self._expectations.remembered(self._source).items():
            key = f"{self._source}/{guest_id}"
            status = observations[guest_id].status if guest_id in observations else "released"
            if status in ("stopped", "released"):
                self._expectations.set_crashes(key, ())
            elif status == "ended" and tracked.seen_running_s and tracked.boot == now.boot.id:
                run_ms = round((now.boottime_s - tracked.seen_running_s) * 1000)
                crash = Crash(now.wall_ms, run_ms, was_killed=True)
                self._expectations.set_crashes(key, (*self._expectations.crashes(key), crash))
            counts[guest_id] = repeated_crashes(self._expectations.crashes(key), now.wall_ms)
        self._crash_counts = {guest_id: count for guest_id, count in counts.items() if count}

    def _without_hung_operation(self, guest: Guest, now: Moment) -> Guest:
        is_hung = guest.busy and self._busy_s(guest, now) >= BUSY_MAX_S
        return replace(guest, busy="") if is_hung else guest

    def release(self, guest: Guest, now: Moment) -> None:
        """Stops expecting a guest that is already down, because an operator has stopped it."""
        self._expectations.expect(self._source, guest.id, now.boot)
        self._expectations.record_stop(self._source, guest.id, now.boot.age_ms * 1000)

    def forget(self) -> None:
        self._expectations.forget(self._source)

    def _has_unnoticed_crash(self, guest: Guest, now: Moment) -> bool:
        """Returns True if a guest started and then crashed during this boot, without any poll seeing it running."""
        stop = guest.stop
        if guest.state != "stopped" or stop is None or stop.cause == "requested" or stop.at_ms is None:
            return False
        tracked = self._tracked(guest)
        if tracked is not None and tracked.is_expected:
            return False
        released_us = tracked.stopped_us if tracked is not None and tracked.boot == now.boot.id else 0
        if stop.cause == "crashed":
            return now.after_boot_us(stop.at_ms) > released_us
        # A run from before the guest was monitored has probably ended with a deliberate shutdown inside the guest.
        monitored_since_us = released_us or self._autostart_since_ms[guest.id] * 1000
        return stop.run_started_ms is not None and now.after_boot_us(stop.run_started_ms) > monitored_since_us

    def _observe(self, guest: Guest, now: Moment, in_transition: bool) -> Observation:
        if guest.state == "stopped" and not guest.autostart:
            return self._observe_stopped_without_autostart(guest, now, in_transition)
        if guest.state == "stopped":
            return self._observe_stopped(guest, now, in_transition)
        if guest.busy or guest.state == "failed":  # a backup briefly starts a stopped VM
            return Observation("unknown")
        seen_s = self._seen_running_s(guest, now)
        if not seen_s or _was_young(guest, seen_s):
            seen_s = now.boottime_s
        if guest.autostart:
            # A crash alerts after any uptime, and often looks like a clean exit, so the guest is expected at once.
            return Observation("running", EXPECTED_AFTER_MS, seen_running_s=seen_s)
        started_s = seen_s if guest.started_s is None else guest.started_s
        return Observation("running", round((now.boottime_s - started_s) * 1000), seen_running_s=seen_s)

    def _observe_stopped_without_autostart(
        self, guest: Guest, now: Moment, in_transition: bool
    ) -> Observation:
        """Classifies a stopped guest without autostart. It may be shut down at any time, so only a crash is a failure."""
        if not self._is_expected(guest):
            return Observation("released")
        observation = self._observe_stopped(guest, now, in_transition)
        has_crashed = guest.stop is not None and guest.stop.cause == "crashed"
        has_failed = guest.id in self._expectations.verdicts(self._source)
        if has_failed and has_crashed and observation.status != "stopped":
            return Observation("unknown")  # a reboot is no recovery
        is_undecided = observation.status == "unknown" and not has_failed
        if is_undecided or (observation.status == "ended" and has_crashed):
            return observation
        return Observation("released")

    def _seen_running_s(self, guest: Guest, now: Moment) -> float:
        """Returns the stored time at which a guest was seen running during this boot, or 0."""
        tracked = self._tracked(guest)
        return tracked.seen_running_s if tracked is not None and tracked.boot == now.boot.id else 0

    def _latest_stop(self, guest: Guest, now: Moment) -> Stop:
        """Returns how a guest last stopped. Ignores a stop request if an earlier agent process saw the guest run after it.

        A hypervisor doesn't log every start, and a backend knows only the runs that it has seen itself.
        """
        stop = guest.stop or Stop("unclear")
        seen_s = self._seen_running_s(guest, now)
        if stop.cause != "requested" or stop.at_ms is None or not seen_s or guest.id in self._seen_running:
            return stop
        requested_s = now.boottime_s - (now.wall_ms - stop.at_ms) / 1000
        return Stop("unclear") if requested_s < seen_s - LOG_PRECISION_S else stop

    def _observe_stopped(self, guest: Guest, now: Moment, in_transition: bool) -> Observation:
        tracked = self._tracked(guest)
        if tracked is None or not tracked.is_expected:
            return Observation("unknown")
        requested = Observation("stopped", stopped_us=now.boot.age_ms * 1000)
        command = self.commands.get(guest.id)
        if command == "stop":
            return requested
        down_s = now.boottime_s - self._down_since_s.get(guest.id, now.boottime_s)
        if guest.busy or command is not None or (in_transition and down_s < TRANSITION_MAX_S):
            return Observation("unknown")

        stop = self._latest_stop(guest, now)
        stopped_in_this_boot = stop.at_ms is not None and now.after_boot_us(stop.at_ms) > 0
        if tracked.boot != now.boot.id and not stopped_in_this_boot:
            return Observation("pending", reason=guest.reason)
        if stop.cause == "requested":
            return Observation("unknown") if _predates_failure(stop, tracked, now) else requested
        if stop.cause == "unclear" and (tracked.missing or down_s < SETTLE_S):
            return Observation("unknown")
        failed_us = tracked.stopped_us or now.boot.age_ms * 1000
        return Observation("ended", reason=_stop_reason(stop), stopped_us=failed_us)

    def row(self, guest: Guest, now: Moment) -> Service:
        """Returns a guest's service row as of the last `update`."""
        is_up = guest.state in ("running", "paused")
        row = Service(
            name=guest.name,
            kind="guest",
            state="running" if is_up else "stopped",
            reason=guest.reason or None,
            since_ms=self._since_ms(guest, now),
            pid=guest.pid,
            cpu=guest.cpu,
            mem_bytes=guest.mem_bytes,
            enabled=guest.autostart,
            by_hand=is_up and not guest.autostart,
            restorable=guest.state == "running" and not guest.autostart and guest.may_be_restored,
            engine=self._engine,
            guest_id=guest.id,
            guest_type=guest.type,
            start_delay_ms=guest.start_delay_ms,
            guest_unit=guest.unit,
            cgroup=guest.cgroup,
        )
        row = self._with_condition(row, self._without_hung_operation(guest, now))
        row = with_repeated_crashes(row, self._crash_counts.get(guest.id, 0), None)
        return with_verdict(row, self._verdicts.get(guest.id))

    def _with_condition(self, row: Service, guest: Guest) -> Service:
        """Returns the row with the guest's condition: an error, an operation in progress, a pause or its last stop."""
        if guest.state == "failed":
            should_run = guest.autostart or self._is_expected(guest)
            return replace(row, state="failed", bad=True, one_off=not should_run)
        if guest.id in self.commands:
            return replace(row, state=VERB_STATES[self.commands[guest.id]])
        if guest.busy:
            return replace(row, reason=f"busy: {guest.busy}")
        if guest.state == "paused":
            return replace(row, health="degraded", reason=PAUSED_REASON, note=PAUSED_REASON)
        if guest.state == "stopped" and guest.stop is not None and guest.stop.cause != "unclear":
            return replace(row, reason=_stop_reason(guest.stop) or row.reason)
        return row

    def _busy_s(self, guest: Guest, now: Moment) -> float:
        if guest.busy_since_ms is not None:
            return (now.wall_ms - guest.busy_since_ms) / 1000
        return now.boottime_s - self._busy_since_s.get(guest.id, now.boottime_s)

    def _since_ms(self, guest: Guest, now: Moment) -> int | None:
        if guest.state in ("running", "paused"):
            since_s = guest.started_s
        elif guest.stop is not None and guest.stop.at_ms is not None:
            return max(0, now.wall_ms - guest.stop.at_ms)
        else:
            since_s = self._down_since_s.get(guest.id) if self.may_have_problem(guest) else None
        return None if since_s is None else max(0, round((now.boottime_s - since_s) * 1000))


def _was_young(guest: Guest, at_s: float) -> bool:
    """Returns True if a guest's current run began after `at_s` (CLOCK_BOOTTIME), or only shortly before."""
    return guest.started_s is not None and at_s < guest.started_s + YOUNG_RUN_S


def _predates_failure(stop: Stop, tracked: TrackedService, now: Moment) -> bool:
    """Returns True if a stop request is older than the guest's failure, and so must not resolve that failure.

    A restarted agent finds such a request if the hypervisor didn't record the start that followed it.
    """
    if not tracked.missing or tracked.boot != now.boot.id or stop.at_ms is None:
        return False
    return now.after_boot_us(stop.at_ms) < tracked.stopped_us - SETTLE_S * 1e6


def _stop_reason(stop: Stop) -> str:
    return stop.reason or STOP_REASONS[stop.cause]
