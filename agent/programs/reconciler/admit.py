"""Admission of actions: limits the rate of every action before it is dispatched.

An action with a limited rate gets the next free slot, first come first served. The slot is reserved at once, and the
action is admitted when the slot is due. A pull reserves the stabilisation time of its chain together with the slot. An
action whose dispatch failed returns its own reservation and no other, as if it had never been admitted.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable
from typing import TypeAlias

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
    """The action may be dispatched now."""


class Defer(msgspec.Struct, frozen=True, tag_field="verdict", tag="defer"):
    """The action has to wait for a duration. `slot`: it has a reserved slot, so this deferral is no strike."""

    retry_after_ms: int
    reason: str
    slot: bool = False


class Gate(msgspec.Struct, frozen=True, tag_field="verdict", tag="gate"):
    """The action is refused until a loop time, and not retried by the executor."""

    until_ms: int
    reason: str


Verdict: TypeAlias = Admit | Defer | Gate
ADMIT = Admit()


class Slots:
    """Reserved times for actions with a limited rate: at most `number` in any `window_ms`."""

    __slots__ = ("_gaps", "_late_ms", "_number", "_times", "_used", "_window_ms")

    def __init__(self, number: int, window_ms: int) -> None:
        self._number = number
        self._window_ms = window_ms
        self._times: list[int] = []
        """Reserved slots, and used ones that still count; in order."""
        self._used: list[int] = []
        """Times at which actions were admitted; in order."""
        self._gaps = False
        """True if a slot before the last one may have been released."""
        self._late_ms: int | None = None
        """The last slot that was given to an action which came at its own slot but could not be admitted."""

    def reserve(self, now_ms: int) -> int:
        """Reserves the next free slot, `now_ms` or later, and returns it."""
        self._prune(now_ms)
        slot_ms = self._first_free(now_ms)
        insort(self._times, slot_ms)
        return slot_ms

    def use(self, slot_ms: int, now_ms: int) -> int | None:
        """Uses a slot that is due, and returns None. If too many others were admitted shortly before, because a pause of the
        process delayed them, returns the later slot that is reserved instead."""
        self._prune(now_ms)
        used = self._used
        if len(used) >= self._number and (free_ms := used[-self._number] + self._window_ms) > now_ms:
            if self._late_ms is not None and self._late_ms >= now_ms:
                free_ms = max(free_ms, self._late_ms + self._window_ms // self._number)
            self._late_ms = free_ms
            self._move(slot_ms, free_ms)
            return free_ms
        self._move(slot_ms, now_ms)
        insort(used, now_ms)
        return None

    def release(self, slot_ms: int, *, used: bool) -> None:
        """Releases a slot; `used`: the slot was used already."""
        if used and slot_ms in self._used:
            self._used.remove(slot_ms)
        if slot_ms in self._times:
            self._gaps = self._gaps or self._times[-1] != slot_ms
            self._times.remove(slot_ms)

    def _move(self, old_ms: int, new_ms: int) -> None:
        if old_ms == new_ms:
            return
        if old_ms in self._times:
            self._gaps = self._gaps or self._times[-1] != old_ms
            self._times.remove(old_ms)
        insort(self._times, new_ms)

    def _first_free(self, now_ms: int) -> int:
        times, number, window_ms = self._times, self._number, self._window_ms
        if not self._gaps:
            earliest_ms = times[-number] + window_ms if len(times) >= number else now_ms
            return max(now_ms, earliest_ms)
        slot_ms = now_ms
        while (later_ms := self._collision(slot_ms)) is not None:
            slot_ms = later_ms
        if not times or slot_ms >= times[-1]:
            self._gaps = False
        return slot_ms

    def _collision(self, slot_ms: int) -> int | None:
        """Returns the next time to try if `slot_ms` would exceed the rate; None if it is free."""
        times, number = self._times, self._number
        at = bisect_right(times, slot_ms)
        before, after = times[max(0, at - number) : at], times[at : at + number]
        around = [*before, slot_ms, *after]
        for first in range(len(around) - number):
            if around[first + number] - around[first] < self._window_ms:
                if first < len(before):
                    return max(slot_ms + 1, around[first] + self._window_ms)
                return after[0]
        return None

    def _prune(self, now_ms: int) -> None:
        """Deletes used slots that are so old that they no longer count."""
        old_ms = now_ms - self._window_ms
        while self._used and self._used[0] <= old_ms:
            gone_ms = self._used.pop(0)
            if gone_ms in self._times:
                self._times.remove(gone_ms)


class Reservation:
    """Reservation of one action: a slot, and the stabilisation time of a chain."""

    __slots__ = ("chain", "slot_ms", "slots", "used", "window_ms")

    def __init__(self) -> None:
        self.slots: Slots | None = None
        self.slot_ms = 0
        self.used = False
        """True if the action was admitted and its dispatch has not ended yet."""
        self.chain: Id | None = None
        self.window_ms: int | None = None
        """End of the chain's stabilisation time because of this action."""


class Admission:
    """Admission control. `gate_of(daemon)`: the time until which a daemon may not start. `zone_of(node)`: its zone."""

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
        """Decides if an action may be dispatched now. An action that has a reservation keeps it when it comes again."""
        key = key_of(action)
        reservation = self._reservations.get(key)
        match action:
            case StartDaemon():
                until_ms = self._gate_of(action.daemon)
                if until_ms is not None and now_ms < until_ms:
                    return Gate(until_ms, DAEMON_BACKOFF)
            case PullReplica():
                if reservation is not None:
                    return self._admit_when_due(reservation, now_ms, PULL_COOLDOWN)
                left_ms = self.stabilising_ms(action.chain, now_ms)
                if left_ms and not self._overtaken(action):
                    return Defer(left_ms, STABILISING)
                return self._reserve(key, self._pulls, now_ms, PULL_COOLDOWN, action.chain)
            case DropReplica():
                if reservation is None:
                    if left_ms := self.stabilising_ms(action.chain, now_ms):
                        return Defer(left_ms, STABILISING)
                    reservation = self._reservations[key] = Reservation()
                    reservation.used = True
                    self._stabilise(reservation, action.chain, now_ms)
            case MigrateBlob():
                if self.backpressure:
                    return Defer(self._config.backpressure_retry_ms, BACKPRESSURE)
                if reservation is not None:
                    return self._admit_when_due(reservation, now_ms, MIGRATION_RATE)
                zone = self._zone_of(action.receiver)
                slots = self._zones.get(zone)
                if slots is None:
                    config = self._config
                    slots = Slots(config.migrations_per_window, config.migration_window_ms)
                    self._zones[zone] = slots
                return self._reserve(key, slots, now_ms, MIGRATION_RATE, None)
            case RequestEviction(by_score=True):
                if self.backpressure:
                    return Defer(self._config.backpressure_retry_ms, BACKPRESSURE)
        return ADMIT

    def dispatched(self, action: Action) -> None:
        """Ends the reservation of a dispatched action: its slot stays used."""
        self._reservations.pop(key_of(action), None)

    def release(self, action: Action) -> None:
        """Returns the reservation of an action that was not dispatched or whose dispatch failed."""
        reservation = self._reservations.pop(key_of(action), None)
        if reservation is None:
            return
        if reservation.slots is not None:
            reservation.slots.release(reservation.slot_ms, used=reservation.used)
        if (
            reservation.chain is not None
            and self._stabilising.get(reservation.chain) == reservation.window_ms
        ):
            del self._stabilising[reservation.chain]

    def update_backpressure(self, waiting: int) -> bool | None:
        """Takes the number of waiting and deferred actions; returns True if backpressure begins, False if it ends, and
        None if nothing changes."""
        if not self.backpressure and waiting >= self._config.backpressure_high:
            self.backpressure = True
            return True
        if self.backpressure and waiting <= self._config.backpressure_low:
            self.backpressure = False
            return False
        return None

    def prune(self, now_ms: int) -> None:
        """Deletes stabilisation times that are over."""
        for chain in [chain for chain, until_ms in self._stabilising.items() if until_ms <= now_ms]:
            del self._stabilising[chain]

    def _reserve(self, key: Key, slots: Slots, now_ms: int, reason: str, chain: Id | None) -> Verdict:
        reservation = self._reservations[key] = Reservation()
        reservation.slots, reservation.slot_ms = slots, slots.reserve(now_ms)
        if chain is not None:
            self._stabilise(reservation, chain, reservation.slot_ms)
        return self._admit_when_due(reservation, now_ms, reason)

    def _admit_when_due(self, reservation: Reservation, now_ms: int, reason: str) -> Verdict:
        """Decides about an action that has a slot."""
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
        return Defer(reservation.slot_ms - now_ms, reason, True)

    def _stabilise(self, reservation: Reservation, chain: Id, from_ms: int) -> None:
        reservation.chain, reservation.window_ms = chain, from_ms + self._config.stabilise_ms
        self._stabilising[chain] = reservation.window_ms

    def _overtaken(self, pull: PullReplica) -> bool:
        """Returns True if the chain stabilises because of an earlier version. Too few nodes have the latest one, so its
        pull doesn't wait."""
        began_ms = self._stabilising[pull.chain] - self._config.stabilise_ms
        return pull.overtaken_ms is not None and pull.overtaken_ms > began_ms

    def stabilising_ms(self, chain: Id, now_ms: int) -> int:
        """Returns the milliseconds for which the chain still stabilises; 0 if it doesn't."""
        return max(0, self._stabilising.get(chain, now_ms) - now_ms)
