"""The agent's own Unix time, which doesn't jump with the system clock.

Alerts, checks and the inventory read `steady_ms`. It equals the system clock, except after a step: then it keeps
running from the earlier time, until the other hosts confirm the step or the step has lasted for an hour. A step that
is undone before then changes nothing. For a step that stays, `update` returns a `ClockStep`, with which the owners of
deadlines move them. Whatever deletes by age takes its limit from `retention`.

Use `wall_ms` instead to compare with the times of files, logs and other programs.
"""

import logging
from collections.abc import Callable

import msgspec

from agent.system.clocks.deadline import Clocks
from agent.system.clocks.host_time import STEP_MIN_MS, ClockStep
from agent.system.runtime.event_log import wall_ms
from discovery.time_units import DAY_MS, HOUR_MS, MINUTE_MS, WEEK_MS

logger = logging.getLogger(__name__)

CLOCK_FACT = "clock"
PROBATION_MS = HOUR_MS
"""Time for which a step must last to be followed, if no other host knows better."""
DOWNTIME_MAX_MS = 30 * DAY_MS
"""Longest time for which a host is assumed to have been off. A later date at boot counts as a step."""
EARLIEST_MS = 1_577_836_800_000
"""The start of 2020. An earlier date is never right."""
FOREVER = 2**53
JUMP_MIN_MS = 30 * MINUTE_MS
JUMP_HOLD_MS = WEEK_MS
"""Time for which nothing is deleted by age, after the clock has jumped by JUMP_MIN_MS or more."""


class ClockState(msgspec.Struct):
    """The state of `SteadyClock` that is saved across restarts. `boottime` fields are milliseconds since the boot `boot`."""

    boot: str
    boottime_ms: int
    at_ms: int
    """The steady time at `boottime_ms`."""
    error_ms: int = 0
    """How far the system clock was ahead of the steady time."""
    doubted_boottime_ms: int = 0
    """Start of the probation of `error_ms`."""
    is_estimate: bool = False
    """True if the host booted with an implausible date, so that the steady time lacks the downtime."""
    held_until_ms: int = 0
    """Steady time until which nothing is deleted by age."""
    downtime_ms: int = 0
    """How long the host seems to have been off before this boot, while that may be an error of its clock."""


class SteadyClock:
    """A Unix clock that delays jumps of the system clock. Until `start` is called, it simply follows the system clock."""

    def __init__(self, read: Callable[[], Clocks] = Clocks.read) -> None:
        self._read = read
        self.state: ClockState | None = None
        self._unconfirmed_ms = 0
        """Steady time since which no other host has confirmed this clock."""
        self._mesh_offset_ms: int | None = None
        """The other hosts' time minus the time since boot, if the next update must adopt it."""

    def start(self, saved: ClockState | None) -> None:
        """Resumes from the state that the previous process saved. Call `update` every few seconds afterwards."""
        now = self._read()
        if saved is None:
            self.state = ClockState(now.boot, now.boottime_ms, now.wall_ms)
        elif saved.boot == now.boot and saved.boottime_ms <= now.boottime_ms:
            self.state = saved
        else:
            self.state = _after_boot(saved, now)
        self._mesh_offset_ms = None
        self._unconfirmed_ms = self.now_ms()
        self._note_error(self.state, now)

    def close(self) -> None:
        self.state = None

    def now_ms(self) -> int:
        if self.state is None:
            return wall_ms()  # The other clocks exist only on Linux.
        now = self._read()
        return now.wall_ms - self._error_ms(now)

    def error_ms(self) -> int:
        """Returns how many milliseconds the system clock is ahead of this clock."""
        return 0 if self.state is None else self._error_ms(self._read())

    def _error_ms(self, now: Clocks) -> int:
        state = self.state
        assert state is not None
        error_ms = now.wall_ms - (state.at_ms + now.boottime_ms - state.boottime_ms)
        return error_ms if abs(error_ms) >= STEP_MIN_MS else 0

    def from_system(self, at_ms: int) -> int:
        """Converts a recent timestamp of the system clock to this clock's time. Other timestamps are returned unchanged."""
        error_ms = self.error_ms()
        recent_ms = min(abs(error_ms) // 2, max(2 * MINUTE_MS, abs(error_ms) // 100))
        return at_ms - error_ms if abs(self.now_ms() + error_ms - at_ms) <= recent_ms else at_ms

    @property
    def is_estimate(self) -> bool:
        return self.state is not None and self.state.is_estimate

    def doubted_boot_ms(self) -> int:
        """Returns the boot time if the apparent downtime before the boot may still prove to be a clock error, or else 0."""
        state = self.state
        return state.at_ms - state.boottime_ms if state is not None and state.downtime_ms else 0

    def has_just_jumped(self) -> bool:
        if self.state is None:
            return False
        is_unnoticed = abs(self.error_ms() - self.state.error_ms) >= JUMP_MIN_MS
        return is_unnoticed or self.now_ms() < self.state.held_until_ms

    def follows_within(self, ms: int) -> bool:
        """Returns True if this clock will accept a pending jump of the system clock within `ms` milliseconds."""
        if self.state is None or not self.state.error_ms:
            return False
        return 0 <= self.state.doubted_boottime_ms + PROBATION_MS - self._read().boottime_ms <= ms

    def confirm(self) -> None:
        """Records that most hosts agree with this clock, which postpones accepting a jump of the system clock."""
        if self.state is not None:
            self.state.doubted_boottime_ms = self._read().boottime_ms
            self.state.is_estimate = False
            self._unconfirmed_ms = self.now_ms()

    def correct(self, mesh_ms: int) -> None:
        """Records that most hosts agree on a different time, `mesh_ms`. The next `update` sets this clock to it."""
        self._mesh_offset_ms = mesh_ms - self._read().boottime_ms

    def update(self) -> ClockStep | None:
        """Compares this clock with the system clock. Returns the jump that this clock makes as a result, if any."""
        state = self.state
        if state is None:
            return None
        now = self._read()
        self._note_error(state, now)
        step = self._due_step(state, now)
        self._mesh_offset_ms = None
        if step is None:
            return None
        logger.debug("following a clock step of %s ms", step.by_ms)
        state.at_ms += step.by_ms
        state.error_ms = self._error_ms(now)
        state.is_estimate = False
        state.downtime_ms = 0
        state.held_until_ms += step.by_ms
        if abs(step.by_ms) >= JUMP_MIN_MS:
            state.held_until_ms = state.at_ms + JUMP_HOLD_MS
        self._unconfirmed_ms = state.at_ms
        return step

    def _note_error(self, state: ClockState, now: Clocks) -> None:
        error_ms = self._error_ms(now)
        state.at_ms = now.wall_ms - error_ms
        state.boottime_ms = now.boottime_ms
        change_ms = abs(error_ms - state.error_ms)
        if change_ms >= STEP_MIN_MS:
            state.doubted_boottime_ms = now.boottime_ms
        if change_ms >= JUMP_MIN_MS:
            state.held_until_ms = state.at_ms + JUMP_HOLD_MS
        if now.boottime_ms >= min(state.downtime_ms, PROBATION_MS):
            state.downtime_ms = 0
        state.error_ms = error_ms
        if not error_ms:
            state.is_estimate = now.wall_ms < EARLIEST_MS

    def _due_step(self, state: ClockState, now: Clocks) -> ClockStep | None:
        doubted_ms = now.boottime_ms - state.doubted_boottime_ms if state.error_ms else 0
        if self._mesh_offset_ms is not None:
            # Hosts whose clocks were set together end their probation at about the same time. A correction that
            # comes earlier means that only this host was wrong, and only since it last agreed with the others.
            since_ms = 0 if doubted_ms >= PROBATION_MS // 2 else self._unconfirmed_ms
            return ClockStep(self._mesh_offset_ms + now.boottime_ms - state.at_ms, since_ms, state.at_ms)
        if not state.error_ms or now.wall_ms < EARLIEST_MS:
            return None
        adds_downtime = state.is_estimate and (
            0 < state.error_ms <= DOWNTIME_MAX_MS or state.at_ms < EARLIEST_MS
        )
        shortens_downtime = -state.downtime_ms - STEP_MIN_MS < state.error_ms < 0
        if adds_downtime or shortens_downtime:
            return ClockStep(state.error_ms, state.at_ms - now.boottime_ms, state.at_ms)
        return ClockStep(state.error_ms, 0, state.at_ms) if doubted_ms >= PROBATION_MS else None


def _after_boot(saved: ClockState, now: Clocks) -> ClockState:
    """Returns the clock's state after a reboot. If the system date is implausible, the clock resumes from the saved time."""
    downtime_ms = now.wall_ms - saved.at_ms
    is_plausible = -STEP_MIN_MS <= downtime_ms <= DOWNTIME_MAX_MS and now.wall_ms >= EARLIEST_MS
    if not is_plausible:
        return ClockState(
            now.boot, now.boottime_ms, saved.at_ms, is_estimate=True, held_until_ms=saved.held_until_ms
        )
    # A long downtime may also be a wrong date, which time synchronisation will soon correct.
    held_until_ms = max(saved.held_until_ms, now.wall_ms + PROBATION_MS if downtime_ms >= JUMP_MIN_MS else 0)
    # A host that is never up for a whole probation must still report what it has missed.
    off_ms = 0 if saved.downtime_ms else max(0, downtime_ms - now.boottime_ms)
    return ClockState(now.boot, now.boottime_ms, now.wall_ms, held_until_ms=held_until_ms, downtime_ms=off_ms)


CLOCK = SteadyClock()


def steady_ms() -> int:
    return CLOCK.now_ms()


def retention(limit: int) -> int:
    """Returns the age at which data may be deleted: `limit`, or FOREVER while a clock jump makes ages unreliable."""
    return FOREVER if CLOCK.has_just_jumped() or abs(CLOCK.error_ms()) >= JUMP_MIN_MS else limit
