"""Admission control: applies rate limits to actions before they are dispatched.

A rate-limited action reserves the next free time slot, and is admitted when that slot is due. A pull or drop also
starts its chain's stabilisation period, a cooldown in which the chain isn't pulled or dropped again. If a dispatch
fails, the action's reservation is released, as if the action had never been admitted.
"""

from bisect import bisect_right, insort
from collections.abc import Callable

import msgspec

from agent.programs.reconciler.actions import (
    Action,
    DropReplica,
    Key,
    MigrateBlob,
    PullReplica,
    RequestEviction,
    StartDaemon,
    key_of,
)
from agent.programs.reconciler.inputs import Id
from agent.programs.reconciler.tuning import EngineConfig

DAEMON_BACKOFF = "daemon-backoff"
PULL_COOLDOWN = "pull-cooldown"
STABILISING = "chain-stabilising"
MIGRATION_RATE = "migration-rate"
BACKPRESSURE = "backpressure"


class Admit(msgspec.Struct, frozen=True, tag_field="verdict", tag="admit"):
    """The verdict that an action may start now."""


class Defer(msgspec.Struct, frozen=True, tag_field="verdict", tag="defer"):
    """Verdict that the action must wait for `retry_after_ms`."""

    retry_after_ms: int
    reason: str
    slot: bool = False
    """True if the action waits for a reserved time slot. Such a deferral doesn't count towards the retry limit."""


class Gate(msgspec.Struct, frozen=True, tag_field="verdict", tag="gate"):
    """Verdict that the action is refused until `until_ms` on the engine's clock. The executor doesn't retry it."""

    until_ms: int
    reason: str


type Verdict = Admit | Defer | Gate
ADMIT = Admit()


class Slots:
    """Sliding-window rate limiter that reserves time slots: at most `limit` in any `window_ms`."""

    __slots__ = ("_has_gaps", "_late_ms", "_limit", "_times", "_used", "_window_ms")

    def __init__(self, limit: int, window_ms: int) -> None:
        self._limit = limit
        self._window_ms = window_ms
        self._times: list[int] = []
        """Sorted times of the reserved slots, and of the used slots that are still within the window."""
        self._used: list[int] = []
        """Times at which actions were admitted; in order."""
        self._has_gaps = False
        """True if a slot before the last one may have been released."""
        self._late_ms: int | None = None
        """The latest replacement slot that `use` gave to an action that would have exceeded the rate."""

    def reserve(self, now_ms: int) -> int:
        """Reserves and returns the earliest time from `now_ms` on at which the rate limit allows an action."""
        self._prune(now_ms)
        slot_ms = self._first_free(now_ms)
        insort(self._times, slot_ms)
        return slot_ms

    def use(self, slot_ms: int, now_ms: int) -> int | None:
        """Uses a reserved time slot that is due. Returns None, or a later slot if acting now would exceed the rate limit.

        The limit can be exceeded after the process was paused, which makes many slots due at once.
        """
        self._prune(now_ms)
        used = self._used
        free_ms = used[-self._limit] + self._window_ms if len(used) >= self._limit else now_ms
        if free_ms > now_ms:
            if self._late_ms is not None and self._late_ms >= now_ms:
                # Space the replacement slots evenly, so that they don't collide again.
                free_ms = max(free_ms, self._late_ms + self._window_ms // self._limit)
            self._late_ms = free_ms
            self._move(slot_ms, free_ms)
            return free_ms
        self._move(slot_ms, now_ms)
        insort(used, now_ms)
        return None

    def release(self, slot_ms: int, *, used: bool) -> None:
        """Cancels the reservation of a time slot. Pass `used=True` if the action was already allowed to start."""
        if used and slot_ms in self._used:
            self._used.remove(slot_ms)
        if slot_ms in self._times:
            self._has_gaps = self._has_gaps or self._times[-1] != slot_ms
            self._times.remove(slot_ms)

    def _move(self, old_ms: int, new_ms: int) -> None:
        if old_ms != new_ms:
            self.release(old_ms, used=False)
            insort(self._times, new_ms)

    def _first_free(self, now_ms: int) -> int:
        times = self._times
        limit = self._limit
        window_ms = self._window_ms
        if not self._has_gaps:
            earliest_ms = times[-limit] + window_ms if len(times) >= limit else now_ms
            return max(now_ms, earliest_ms)
        slot_ms = now_ms
        while (later_ms := self._next_after_collision(slot_ms)) is not None:
            slot_ms = later_ms
        if not times or slot_ms >= times[-1]:
            self._has_gaps = False
        return slot_ms

    def _next_after_collision(self, slot_ms: int) -> int | None:
        """Returns the next time to try if an action at `slot_ms` would exceed the rate limit, and otherwise None."""
        times = self._times
        limit = self._limit
        index = bisect_right(times, slot_ms)
        before = times[max(0, index - limit) : index]
        after = times[index : index + limit]
        around = [*before, slot_ms, *after]
        # The rate is exceeded if any `limit + 1` consecutive slots fall within one window.
        for first in range(len(around) - limit):
            if around[first + limit] - around[first] < self._window_ms:
                if first < len(before):
                    return max(slot_ms + 1, around[first] + self._window_ms)
                return after[0]
        return None

    def _prune(self, now_ms: int) -> None:
        """Deletes the used time slots that have dropped out of the rate limiter's sliding window."""
        old_ms = now_ms - self._window_ms
        while self._used and self._used[0] <= old_ms:
            expired_ms = self._used.pop(0)
            if expired_ms in self._times:
                self._times.remove(expired_ms)


class Reservation(msgspec.Struct):
    """The start time that an action has reserved with a rate limiter, and the cooldown that it began for a chain."""

    slots: Slots | None = None
    slot_ms: int = 0
    used: bool = False
    """True if the action was admitted and its dispatch has not ended yet."""
    chain: Id | None = None
    window_ms: int | None = None
    """Loop time at which the cooldown that this action started for `chain` ends."""


class Admission:
    """Decides whether an action may run now, must wait, or is refused.

    `gate_of(daemon)` returns the end of a daemon's restart backoff, and `zone_of(node)` returns a node's zone.
    """

    def __init__(
        self,
        config: EngineConfig,
        gate_of: Callable[[Id], int | None] = lambda daemon: None,
        zone_of: Callable[[Id], str] = lambda node: "",
    ) -> None:
        self._config = config
        self._gate_of = gate_of
        self._zone_of = zone_of
        self._pulls = Slots(1, config.pull_cooldown_ms)
        self._zones: dict[str, Slots] = {}
        self._stabilising: dict[Id, int] = {}
        self._reservations: dict[Key, Reservation] = {}
        self.backpressure = False

    def admit(self, action: Action, now_ms: int) -> Verdict:
        """Decides whether an action may be dispatched now. A deferred action keeps its reservation for the next call."""
        match action:
            case StartDaemon():
                until_ms = self._gate_of(action.daemon)
                if until_ms is not None and now_ms < until_ms:
                    return Gate(until_ms, DAEMON_BACKOFF)
            case PullReplica():
                return self._admit_pull(action, now_ms)
            case DropReplica():
                return self._admit_drop(action, now_ms)
            case MigrateBlob() | RequestEviction(by_score=True) if self.backpressure:
                return Defer(self._config.backpressure_retry_ms, BACKPRESSURE)
            case MigrateBlob():
                return self._admit_migration(action, now_ms)
        return ADMIT

    def _admit_pull(self, action: PullReplica, now_ms: int) -> Verdict:
        key = key_of(action)
        if key in self._reservations:
            return self._admit_when_due(self._reservations[key], now_ms, PULL_COOLDOWN)
        left_ms = self.stabilising_ms(action.chain, now_ms)
        if left_ms and not self._is_for_newer_version(action):
            return Defer(left_ms, STABILISING)
        return self._reserve(key, self._pulls, now_ms, PULL_COOLDOWN, action.chain)

    def _admit_drop(self, action: DropReplica, now_ms: int) -> Verdict:
        key = key_of(action)
        if key in self._reservations:
            return ADMIT
        left_ms = self.stabilising_ms(action.chain, now_ms)
        if left_ms:
            return Defer(left_ms, STABILISING)
        reservation = self._reservations[key] = Reservation(used=True)
        self._stabilise(reservation, action.chain, now_ms)
        return ADMIT

    def _admit_migration(self, action: MigrateBlob, now_ms: int) -> Verdict:
        key = key_of(action)
        if key in self._reservations:
            return self._admit_when_due(self._reservations[key], now_ms, MIGRATION_RATE)
        zone = self._zone_of(action.receiver)
        if zone not in self._zones:
            self._zones[zone] = Slots(self._config.migrations_per_window, self._config.migration_window_ms)
        return self._reserve(key, self._zones[zone], now_ms, MIGRATION_RATE, None)

    def dispatched(self, action: Action) -> None:
        """Deletes a dispatched action's reservation. Its time slot still counts towards the rate limit."""
        self._reservations.pop(key_of(action), None)

    def release(self, action: Action) -> None:
        """Frees the reservation of an action that wasn't dispatched, or whose dispatch failed."""
        reservation = self._reservations.pop(key_of(action), None)
        if reservation is None:
            return
        if reservation.slots is not None:
            reservation.slots.release(reservation.slot_ms, used=reservation.used)
        # A later action may have started a new cooldown, which must remain.
        if (
            reservation.chain is not None
            and self._stabilising.get(reservation.chain) == reservation.window_ms
        ):
            del self._stabilising[reservation.chain]

    def update_backpressure(self, waiting: int) -> bool | None:
        """Turns backpressure on or off according to the number of queued actions.

        Returns the new setting, or None if it hasn't changed.
        """
        if not self.backpressure and waiting >= self._config.backpressure_high:
            self.backpressure = True
            return True
        if self.backpressure and waiting <= self._config.backpressure_low:
            self.backpressure = False
            return False
        return None

    def prune(self, now_ms: int) -> None:
        """Deletes the expired cooldowns, which delay repeated downloads or deletions of a chain."""
        for chain in [chain for chain, until_ms in self._stabilising.items() if until_ms <= now_ms]:
            del self._stabilising[chain]

    def _reserve(self, key: Key, slots: Slots, now_ms: int, reason: str, chain: Id | None) -> Verdict:
        reservation = self._reservations[key] = Reservation(slots, slots.reserve(now_ms))
        if chain is not None:
            self._stabilise(reservation, chain, reservation.slot_ms)
        return self._admit_when_due(reservation, now_ms, reason)

    def _admit_when_due(self, reservation: Reservation, now_ms: int, reason: str) -> Verdict:
        """Allows an action if the time that it reserved with the rate limiter has come, and otherwise defers it."""
        assert reservation.slots is not None
        if reservation.used:
            return ADMIT
        if now_ms >= reservation.slot_ms:
            later_ms = reservation.slots.use(reservation.slot_ms, now_ms)
            reservation.slot_ms = now_ms if later_ms is None else later_ms
            if reservation.chain is not None:
                self._stabilise(reservation, reservation.chain, reservation.slot_ms)
            if later_ms is None:
                reservation.used = True
                return ADMIT
        return Defer(reservation.slot_ms - now_ms, reason, slot=True)

    def _stabilise(self, reservation: Reservation, chain: Id, from_ms: int) -> None:
        reservation.chain = chain
        reservation.window_ms = from_ms + self._config.stabilise_ms
        self._stabilising[chain] = reservation.window_ms

    def _is_for_newer_version(self, pull: PullReplica) -> bool:
        """Returns True if a replica download is for a version that appeared after the cooldown began.

        After this node downloads or deletes a replica, a cooldown normally delays the next download. A newer version
        skips the cooldown, because too few nodes have that version.
        """
        began_ms = self._stabilising[pull.chain] - self._config.stabilise_ms
        return pull.overtaken_ms is not None and pull.overtaken_ms > began_ms

    def stabilising_ms(self, chain: Id, now_ms: int) -> int:
        """Returns the time until the chain may be downloaded or deleted again, or 0 if that is allowed now."""
        return max(0, self._stabilising.get(chain, now_ms) - now_ms)
