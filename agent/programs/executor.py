"""Admits and dispatches the node loop's actions, retries failures, and records each outcome.

The pure `Outbox` selects the next action, and this module adds the clock and the tasks. Several dispatches run
concurrently, so one that hangs blocks no other, and each is cancelled after a minute. Every outcome is published to
the node loop as an event, and written to the journal.

An exception from a dispatcher or from the journal, even `SystemExit`, is reported and counted. Only cancelling `run`
stops the executor.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Any, Protocol

from agent.chain.record import DISPATCHED, Disposition, Failed, Gated
from agent.programs.reconciler.actions import Action, document
from agent.programs.reconciler.actions import DispatchError as DispatchError
from agent.programs.reconciler.admit import Admission
from agent.programs.reconciler.inputs import ActionOutcome, Backpressure, Event, Id
from agent.programs.reconciler.outbox import Blocked, Dispatch, Dropped, Outbox
from agent.programs.reconciler.tuning import EngineConfig
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_error

logger = logging.getLogger(__name__)
logger.addHandler(logging.NullHandler())  # a program that embeds the runtime decides what reaches its stderr

CANCELLED_RETRY_MS = 1000
"""Retry delay for an action whose dispatch failed because a task that it awaited was cancelled."""


class ActionDispatcher(Protocol):
    """The interface for starting actions. `dispatch` returns once an action has started, and events report its result."""

    async def dispatch(self, action: Action) -> None:
        """Starts an action. Raises DispatchError if the action can't start, whether permanently or only for now."""


type OutcomeWriter = Callable[[Action, Disposition], None]
"""Stores how an action ended, in the action chain. May raise; that is counted."""


def journal_outcomes(journal: Any, wall_ms: Callable[[], int] = wall_ms) -> OutcomeWriter:
    """Returns a function that records an action's outcome in the journal, as an `action.KIND` record with its fields."""

    def write_outcome(action: Action, disposition: Disposition) -> None:
        fields = document(action)
        journal.append(f"action.{fields.pop('kind')}", fields, disposition, at_ms=wall_ms())

    return write_outcome


class Executor:
    """Queues actions (`submit`) and executes them (`run`).

    `tell` receives each outcome as an event, and `keep` stores it.
    """

    def __init__(
        self,
        dispatcher: ActionDispatcher,
        config: EngineConfig,
        *,
        tell: Callable[[Event], None],
        gate_of: Callable[[Id], int | None] = lambda daemon: None,
        zone_of: Callable[[Id], str] = lambda node: "",
        keep: OutcomeWriter | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._dispatcher = dispatcher
        self._config = config
        self._publish = tell
        self._write_outcome = keep
        self._clock = clock
        self.outbox = Outbox(config, Admission(config, gate_of, zone_of))
        self._running: set[asyncio.Task[None]] = set()
        self._wake: asyncio.Future[None] | None = None
        self._closed = False
        self._pruned_ms = 0
        self._dispatched = 0
        self._failed = 0
        self._append_failures = 0

    def submit(self, action: Action, *, wake: bool = True) -> bool:
        """Queues an action. Returns False if the queue is full or the executor has stopped.

        To queue a batch, pass `wake=False` and call `wake_up` afterwards.
        """
        if self._closed or not self.outbox.submit(action):
            return False
        if wake:
            self.wake_up()
        return True

    def stats(self) -> dict[str, int]:
        """Returns the executor's counters since it started, and the number of queued actions."""
        outbox = self.outbox
        return {
            "dispatched": self._dispatched,
            "failed": self._failed,
            "deferred": outbox.deferred,
            "gated": outbox.gated,
            "retries": outbox.retries,
            "dropped": outbox.dropped,
            "merged": outbox.merged,
            "backpressure_edges": outbox.backpressure_edges,
            "append_failures": self._append_failures,
            "actions_waiting": len(outbox),
        }

    async def run(self) -> None:
        """Executes actions until cancelled. Cancelling discards waiting actions and cancels running ones."""
        try:
            while True:
                self.dispatch_ready()
                await self._sleep()
        finally:
            self._closed = True
            for task in self._running:
                task.cancel()
            await asyncio.gather(*self._running, return_exceptions=True)

    def dispatch_ready(self) -> None:
        """Starts the queued actions that are due and that the rate limits allow, up to the concurrency limit."""
        now_ms = self._now_ms()
        outbox = self.outbox
        config = self._config
        while len(self._running) < config.dispatches_at_once and outbox.ready(now_ms):
            match outbox.admit_next(now_ms):
                case Dispatch(action):
                    task = asyncio.get_running_loop().create_task(self._dispatch(action))
                    self._running.add(task)
                    task.add_done_callback(self._on_dispatch_end)
                case Blocked(action, gate):
                    self._record_outcome(action, "gated", gate.reason, until_ms=gate.until_ms)
                case Dropped(action, reason):
                    self._record_outcome(action, "dropped", reason)

        if now_ms - self._pruned_ms >= config.stabilise_ms:
            self._pruned_ms = now_ms
            outbox.admission.prune(now_ms)
        changes = outbox.backpressure_changes
        while changes:
            self._publish(Backpressure(*changes.popleft()))

    async def _dispatch(self, action: Action) -> None:
        try:
            async with asyncio.timeout(self._config.dispatch_timeout_ms / 1000):
                await self._dispatcher.dispatch(action)
        except DispatchError as error:
            self._record_error(action, error.reason, error.retry_after_ms)
        except TimeoutError:
            self._record_error(action, f"not started within {self._config.dispatch_timeout_ms} ms", None)
        except asyncio.CancelledError:
            if self._closed:
                raise
            self._record_error(action, "it was cancelled", CANCELLED_RETRY_MS)
        except BaseException as error:
            # A warning, because `logger.exception` would add a second failure row.
            logger.warning("action %s failed", action.KIND, exc_info=True)
            self._record_error(action, f"{type(error).__name__}: {error}", None)
        else:
            self.outbox.succeeded(action)
            self._record_outcome(action, "dispatched", "")

    def _record_error(self, action: Action, reason: str, retry_after_ms: int | None) -> None:
        dropped = self.outbox.failed(action, retry_after_ms, self._now_ms())
        self._record_outcome(action, "failed", reason, retry_after_ms=retry_after_ms)
        if dropped is not None:
            self._record_outcome(action, "dropped", f"{dropped.reason}: {reason}")

    def _record_outcome(
        self,
        action: Action,
        outcome: Any,
        reason: str,
        retry_after_ms: int | None = None,
        until_ms: int | None = None,
    ) -> None:
        """Publishes the outcome of an action to the node loop, and writes it to the journal."""
        logger.debug("action %s on %s: %s", action.KIND, action.target, outcome)
        event = ActionOutcome(action.KIND, action.target, outcome, reason, retry_after_ms, until_ms)
        self._publish(event)
        disposition: Disposition
        if outcome == "dispatched":
            self._dispatched += 1
            disposition = DISPATCHED
        elif outcome == "gated" and until_ms is not None:
            disposition = Gated(reason, int(time.time() * 1000) + max(0, until_ms - self._now_ms()))
        else:
            if outcome == "failed":
                self._failed += 1
            disposition = Failed(reason, retry_after_ms)
        if self._write_outcome is None:
            return
        try:
            self._write_outcome(action, disposition)
        except BaseException as error:
            log_error(logger, "recording an action", error)
            self._append_failures += 1

    def _on_dispatch_end(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        self.wake_up()

    async def _sleep(self) -> None:
        """Sleeps until an action arrives, a dispatch ends, or a deferred action is due."""
        loop = asyncio.get_running_loop()
        is_at_limit = len(self._running) >= self._config.dispatches_at_once
        if not is_at_limit and self.outbox.ready(self._now_ms()):
            await asyncio.sleep(0)
            return
        wake = self._wake = loop.create_future()
        due_ms = None if is_at_limit else self.outbox.due_ms()
        wait_s = None if due_ms is None else max(0.0, due_ms / 1000 - self._clock())
        timer = None if wait_s is None else loop.call_later(wait_s, self.wake_up)
        try:
            await wake
        finally:
            if timer is not None:
                timer.cancel()

    def wake_up(self) -> None:
        """Makes `run` check the queue again."""
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    def stabilising_ms(self, chain: Id) -> int:
        """Returns the time until this node may download or delete a chain or artifact again, or 0 if it may do so now."""
        return self.outbox.admission.stabilising_ms(chain, self._now_ms())

    def _now_ms(self) -> int:
        return int(self._clock() * 1000)
