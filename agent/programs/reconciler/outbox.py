"""The executor's queue: selects the next action, and drops actions that fail too often. Pure.

Deferred actions that are due come first, followed by new actions in FIFO order. Each retry or deferral counts as a
strike towards `strikes_max`, except for waiting for a reserved rate-limit slot. A new action with the same kind and
target replaces the queued one, and inherits its position and reservation.
"""

import heapq
import logging
from collections import deque

import msgspec

from agent.programs.reconciler.actions import Action, Key, key_of
from agent.programs.reconciler.admit import Admission, Admit, Defer, Gate
from agent.programs.reconciler.tuning import EngineConfig

logger = logging.getLogger(__name__)


class Dispatch(msgspec.Struct, frozen=True):
    """Decision that the caller should dispatch the action now, and then call `Outbox.succeeded` or `failed`."""

    action: Action


class Deferred(msgspec.Struct, frozen=True):
    """The decision that an action must wait, and stays in the queue."""

    action: Action
    verdict: Defer


class Blocked(msgspec.Struct, frozen=True):
    """The decision that an action is refused, and has been removed from the queue."""

    action: Action
    verdict: Gate


class Dropped(msgspec.Struct, frozen=True):
    """The decision that an action was deferred too often, and has been removed from the queue."""

    action: Action
    reason: str


type Decision = Dispatch | Deferred | Blocked | Dropped


class Item(msgspec.Struct):
    """A queued action. `strikes` counts its retries and deferrals."""

    action: Action
    strikes: int = 0


class Outbox:
    """The queue of actions that are waiting for the rate limits and other checks to allow them to start."""

    def __init__(self, config: EngineConfig, admission: Admission) -> None:
        self._config = config
        self.admission = admission
        self._items: dict[Key, Item] = {}
        """Waiting and deferred actions."""
        self._dispatching: dict[Key, Item] = {}
        """Actions that are being dispatched."""
        self._waiting: deque[Key] = deque()
        self._deferred: list[tuple[int, int, Key]] = []
        """Heap of (due time, sequence number, action key)."""
        self._deferral_count = 0
        self.backpressure_changes: deque[tuple[bool, int]] = deque()
        """Unreported changes, each as (is on, number of queued actions). The caller removes those that it reports."""
        self.deferred = 0
        self.gated = 0
        self.retries = 0
        self.dropped = 0
        self.merged = 0
        self.backpressure_edges = 0

    def __len__(self) -> int:
        """Returns the number of waiting and deferred actions. Backpressure depends on this number."""
        return len(self._items)

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def submit(self, action: Action) -> bool:
        """Adds an action; returns False if there is no room."""
        key = key_of(action)
        existing = self._items.get(key) or self._dispatching.get(key)
        if existing is not None:
            existing.action = action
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
        """Returns True if a new action is waiting, or a deferred action is due."""
        return bool(self._waiting) or bool(self._deferred and self._deferred[0][0] <= now_ms)

    def admit_next(self, now_ms: int) -> Decision | None:
        """Passes the next due action to admission control, and returns the decision. Returns None if no action is due."""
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
        if not verdict.slot:
            item.strikes += 1
        if item.strikes > self._config.strikes_max:
            return self._drop(
                key, item, f"postponed more than {self._config.strikes_max} times: {verdict.reason}"
            )
        logger.debug("action %s: deferred for %s ms (%s)", key, verdict.retry_after_ms, verdict.reason)
        self._defer(key, now_ms + verdict.retry_after_ms)
        return Deferred(item.action, verdict)

    def succeeded(self, action: Action) -> None:
        """Removes an action from the outbox after it was dispatched successfully."""
        self._dispatching.pop(key_of(action), None)
        self.admission.dispatched(action)

    def failed(self, action: Action, retry_after_ms: int | None, now_ms: int) -> Dropped | None:
        """Schedules a retry of a failed action after `retry_after_ms`, or discards the action if that is None.

        Returns `Dropped` if the action has failed too often to be retried, and otherwise None.
        """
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
        self._defer(key, now_ms + max(1, retry_after_ms))
        return None

    def _defer(self, key: Key, due_ms: int) -> None:
        self._deferral_count += 1
        heapq.heappush(self._deferred, (due_ms, self._deferral_count, key))

    def _drop(self, key: Key, item: Item, reason: str) -> Dropped:
        del self._items[key]
        self.admission.release(item.action)
        self.dropped += 1
        self._update_backpressure()
        return Dropped(item.action, reason)

    def _update_backpressure(self) -> None:
        depth = len(self._items)
        is_on = self.admission.update_backpressure(depth)
        if is_on is not None:
            logger.debug("backpressure is %s at %s queued actions", "on" if is_on else "off", depth)
            self.backpressure_edges += 1
            self.backpressure_changes.append((is_on, depth))
