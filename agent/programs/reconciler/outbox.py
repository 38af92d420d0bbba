"""Outbox of actions: decides which one is next, and when to give one up. The executor adds the clock and the calls.

Deferred actions that are due come first, in the order of their times, then waiting ones, first in, first out. Each retry
and each deferral is a strike, except a deferral for a slot: an action that queues for a slot is not failing. A later
action with the same kind and target replaces the earlier one, and keeps its place and its reservation.
"""

from __future__ import annotations

import heapq
from collections import deque
from typing import TypeAlias

import msgspec

from agent.programs.reconciler.actions import Action, Key, key_of
from agent.programs.reconciler.admit import Admission, Admit, Defer, Gate
from agent.programs.reconciler.tuning import EngineConfig


class Dispatch(msgspec.Struct, frozen=True):
    """Dispatch the action, then call `succeeded` or `failed`."""

    action: Action


class Deferred(msgspec.Struct, frozen=True):
    """The action is deferred and stays in the outbox."""

    action: Action
    verdict: Defer


class Blocked(msgspec.Struct, frozen=True):
    """The action is gated and has left the outbox."""

    action: Action
    verdict: Gate


class Dropped(msgspec.Struct, frozen=True):
    """The action was deferred too often and has left the outbox."""

    action: Action
    reason: str


Decision: TypeAlias = Dispatch | Deferred | Blocked | Dropped


class Item:
    """One action in the outbox. `due_ms`: when a deferred one is tried again."""

    __slots__ = ("action", "deferred", "due_ms", "strikes")

    def __init__(self, action: Action) -> None:
        self.action = action
        self.strikes = 0
        self.deferred = False
        self.due_ms = 0


class Outbox:
    """Waiting and deferred actions in front of the admission control."""

    def __init__(self, config: EngineConfig, admission: Admission) -> None:
        self._config = config
        self.admission = admission
        self._items: dict[Key, Item] = {}
        """Waiting and deferred actions."""
        self._dispatching: dict[Key, Item] = {}
        """Actions that are being dispatched."""
        self._waiting: deque[Key] = deque()
        self._deferred: list[tuple[int, int, Key]] = []
        self._deferral_count = 0
        self._backpressure_changes: deque[tuple[bool, int]] = deque()
        self.deferred = self.gated = self.retries = self.dropped = self.merged = self.edges_seen = 0

    def __len__(self) -> int:
        """Returns the number of waiting and deferred actions, which decides about backpressure."""
        return len(self._items)

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def submit(self, action: Action) -> bool:
        """Adds an action; returns False if there is no room."""
        key = key_of(action)
        if (known := self._items.get(key) or self._dispatching.get(key)) is not None:
            known.action = action
            self.merged += 1
            return True
        if len(self._waiting) >= self._config.action_queue_capacity:
            return False
        self._items[key] = Item(action)
        self._waiting.append(key)
        return True

    def due_ms(self) -> int | None:
        """Returns when the next deferred action is due; None if there is none."""
        return self._deferred[0][0] if self._deferred else None

    def ready(self, now_ms: int) -> bool:
        """Returns True if `step` has an action to decide about."""
        return bool(self._waiting) or bool(self._deferred and self._deferred[0][0] <= now_ms)

    def backpressure_changes(self) -> deque[tuple[bool, int]]:
        """Returns the changes of backpressure to report, as (on, depth). The caller removes those that it reports."""
        return self._backpressure_changes

    def step(self, now_ms: int) -> Decision | None:
        """Decides about the next action; returns None if there is none now."""
        self._update_backpressure()
        if self._deferred and self._deferred[0][0] <= now_ms:
            _, _, key = heapq.heappop(self._deferred)
        elif self._waiting:
            key = self._waiting.popleft()
        else:
            return None
        item = self._items[key]
        verdict = self.admission.admit(item.action, now_ms)
        match verdict:
            case Admit():
                del self._items[key]
                self._dispatching[key] = item
                self._update_backpressure()
                return Dispatch(item.action)
            case Gate():
                del self._items[key]
                self.admission.release(item.action)
                self.gated += 1
                self._update_backpressure()
                return Blocked(item.action, verdict)
        self.deferred += 1
        item.strikes += not verdict.slot
        if item.strikes > self._config.strikes_max:
            return self._drop(
                key, item, f"postponed more than {self._config.strikes_max} times: {verdict.reason}"
            )
        self._defer(key, item, now_ms + verdict.retry_after_ms)
        return Deferred(item.action, verdict)

    def succeeded(self, action: Action) -> None:
        """Ends an action whose dispatch succeeded."""
        self._dispatching.pop(key_of(action), None)
        self.admission.dispatched(action)

    def failed(self, action: Action, retry_after_ms: int | None, now_ms: int) -> Dropped | None:
        """Defers an action whose dispatch failed, or drops it if it failed too often. Without `retry_after_ms` the action
        leaves the outbox."""
        key = key_of(action)
        item = self._dispatching.pop(key, None)
        self.admission.release(action)
        if item is None or retry_after_ms is None:
            return None
        item.strikes += 1
        self.retries += 1
        self._items[key] = item
        if item.strikes > self._config.strikes_max:
            return self._drop(key, item, f"failed more than {self._config.strikes_max} times")
        self._defer(key, item, now_ms + max(1, retry_after_ms))
        return None

    def _defer(self, key: Key, item: Item, due_ms: int) -> None:
        self._deferral_count += 1
        item.deferred, item.due_ms = True, due_ms
        heapq.heappush(self._deferred, (due_ms, self._deferral_count, key))

    def _drop(self, key: Key, item: Item, reason: str) -> Dropped:
        del self._items[key]
        self.admission.release(item.action)
        self.dropped += 1
        self._update_backpressure()
        return Dropped(item.action, reason)

    def _update_backpressure(self) -> None:
        depth = len(self._items)
        edge = self.admission.update_backpressure(depth)
        if edge is not None:
            self.edges_seen += 1
            self._backpressure_changes.append((edge, depth))
