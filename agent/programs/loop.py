"""The event loop of a node's engine: every change of its state passes through here, in one order.

There is one bounded queue and one timer. A tick folds `Tick`, polls the probes and the scorer, reconciles and writes
back, submits the actions, publishes the snapshot, and then folds at most 32 queued events. Between ticks, events are
folded when they arrive. A late tick delays the next one: none is skipped, none comes twice. On an idle node the ticks
are further apart, until an event arrives. An exception from a probe, a callback or the recording, even `SystemExit`,
becomes a failure record; only the event `Shutdown` ends the loop.

The reconciler reads no clock: this loop stamps each event once, when it takes the event from the queue.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from math import isclose
from typing import Any, NamedTuple

import msgspec

from agent.core.api.engine_snapshot import EngineSnapshot
from agent.daemons.daemon_controls import DaemonControl
from agent.process.system.disk_threads import writes_done
from agent.process.ticker import longer_when_idle
from agent.programs.reconciler.actions import Action
from agent.programs.reconciler.fold import fold
from agent.programs.reconciler.idleness import is_idle
from agent.programs.reconciler.inputs import (
    ActionOutcome,
    Admin,
    Event,
    Health,
    Id,
    LocalFailure,
    NodeHealth,
    RttSample,
    Scores,
    SelfHealth,
    Shutdown,
    Tick,
    by_id,
)
from agent.programs.reconciler.node_lifecycle import NodeLifecycle, Transition
from agent.programs.reconciler.reconcile import ARMS, run_pass
from agent.programs.reconciler.snapshot import Snapshot, SnapshotBuilder
from agent.programs.reconciler.state import EngineState
from agent.programs.reconciler.tuning import EngineConfig
from agent.programs.recorder import Recorder
from discovery.bounded_dict import BoundedDict
from discovery.errors import LocalError

logger = logging.getLogger(__name__)
logger.addHandler(logging.NullHandler())  # a program that embeds the runtime decides what reaches its stderr

RttProbe = Callable[[], Iterable[tuple[Id, float]]]
"""Returns (peer, round trip in ms) pairs, preferably only those measured since the last poll."""
HealthProbe = Callable[[], Iterable[tuple[Id, Health, str]]]
"""Returns (peer, health, reason or "") triples."""
EventProbe = Callable[[], Iterable[Event]]
"""Returns events of any kind; they are folded within the tick that polls them."""
Scorer = Callable[[Id], Mapping[Id, float | None]]
"""Scores each node as a holder of the given chain, from 0 to 1. Nodes that may not hold the chain are left out."""
REPEATED_FAILURE_MS = 30_000
"""Time before a failure that repeats for the same reason is recorded again. The counters count every occurrence."""


class QueueFull(LocalError):
    """The queue had no room in time; the event was not queued."""


class LoopClosed(LocalError):
    """The loop has ended; the event was not queued."""


Answer = asyncio.Future[Transition | None]
Item = tuple[Event, Answer | None]


class LoopClock(NamedTuple):
    """Clock of a loop, in seconds. `due(now, every_s)` returns the time of the next tick."""

    now: Callable[[], float] = time.monotonic
    due: Callable[[float, float], float] = lambda now, every_s: now + every_s


class ProbeCounts(NamedTuple):
    """Numbers of installed round-trip (locality) and health probes."""

    rtt: int
    health: int


class MeshLoop:
    """Owner of an `EngineState`. `on_transition` gets each state transition of this node as it happens. `on_action` gets
    each action and returns False if it has no room for that action. `on_control` gets the controls for daemons."""

    def __init__(
        self,
        this_node: Id,
        config: EngineConfig | None = None,
        *,
        on_transition: Callable[[Transition], None],
        on_action: Callable[[Action], bool | None],
        on_snapshot: Callable[[Snapshot], None] | None = None,
        on_control: Callable[[DaemonControl], None] | None = None,
        recorder: Recorder | None = None,
        clock: LoopClock | None = None,
    ) -> None:
        self.state = EngineState(this_node, config)
        self.config = self.state.config
        self._on_transition = on_transition
        self._on_action = on_action
        self._on_snapshot = on_snapshot
        self._on_control = on_control
        self._recorder = recorder
        self._clock = clock or LoopClock()
        self._builder = SnapshotBuilder(self.state)
        self.snapshot: Snapshot = self._builder.last
        """The latest snapshot. A new one replaces the whole object, so any thread may read it."""
        self._queue: deque[Item] = deque()
        self._waiting: deque[tuple[Item, asyncio.Future[None] | None]] = deque()
        """Events that wait for room in the queue, in order, each with the future of its publisher."""
        self._rtt_probes: dict[str, RttProbe] = {}
        self._health_probes: dict[str, HealthProbe] = {}
        self._event_probes: dict[str, EventProbe] = {}
        self._scorer: Scorer | None = None
        self._scored_at: dict[Id, int] = {}
        """Time of the last scoring of each chain, oldest first."""
        self._polled: list[Event] = []
        """Events folded within the current tick; they are recorded after it."""
        self._polling = False
        self._extra_stats: list[Callable[[], Mapping[str, int]]] = []
        self._recorded_failures = BoundedDict[tuple[str, str], tuple[str, int]]()
        self._last_ms = 0
        self._next_tick = self._next_busy_tick = self._clock.now() + self.config.tick_interval_ms / 1000
        """Time of the next tick, and the time to which an event moves it on an idle node."""
        self._scoring_complete = True
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._wake: asyncio.Future[None] | None = None
        self._ending = False
        self.closed = False
        self._counters = dict.fromkeys(
            (
                "ticks",
                "late_ticks",
                "events",
                "events_dropped",
                "untold_lost",
                "probe_failures",
                "callback_failures",
            ),
            0,
        )

    @property
    def life(self) -> NodeLifecycle:
        """This node's lifecycle as of the last folded event; read only."""
        return self.state.life

    def now_ms(self) -> int:
        """The current loop time: subtract a time of the snapshot to get its age."""
        return int(self._clock.now() * 1000)

    def stats(self) -> dict[str, int]:
        """Returns the counters since the start."""
        stats = self.state.counts.as_dict() | self._counters | {"queued": len(self._queue)}
        for more in self._extra_stats:
            stats |= more()
        return stats

    def current_snapshot(self) -> Snapshot:
        """Returns a snapshot that includes the events folded since the last tick."""
        self._publish_snapshot()
        return self.snapshot

    def add_stats(self, counts: Callable[[], Mapping[str, int]]) -> None:
        """Includes these counters in `stats`."""
        self._extra_stats.append(counts)

    def document(self, show: Callable[[Id], Id] = lambda key: key) -> EngineSnapshot:
        """Returns the snapshot as JSON fields, in the keys of `qd node`, with current ages and the loop's counters. It
        includes events folded since the last tick."""
        from agent.programs.reconciler.snapshot_json import document  # late: only needed on request

        self._publish_snapshot()
        found = document(self.snapshot, self.now_ms(), show)
        found["stats"] = self.stats()
        return found

    # -- publishing ------------------------------------------------------------------------------------------

    async def publish(self, event: Event) -> None:
        """Queues an event; waits for room as long as needed. Raises LoopClosed if the loop has ended."""
        await self._enqueue_or_wait((event, None), None)

    async def publish_timeout(self, event: Event, timeout_s: float) -> None:
        """Queues an event. Raises QueueFull if there was no room within `timeout_s`, or LoopClosed."""
        await self._enqueue_or_wait((event, None), timeout_s)

    def try_publish(self, event: Event) -> bool:
        """Queues an event if there is room now. Otherwise counts it in `events_dropped` and returns False."""
        fits = self.has_room() or isinstance(event, Shutdown)
        if self.closed or not fits:
            self._counters["events_dropped"] += 1
            return False
        self._enqueue((event, None))
        return True

    def publish_nowait(self, event: Event) -> None:
        """Queues an event without waiting. If the queue is full, the event is queued later, in order: a peer that
        lists its replicas sends many at once. Only the end of the loop loses events."""
        if self.closed:
            return
        if self.has_room():
            self._enqueue((event, None))
        else:
            self._waiting.append(((event, None), None))

    async def publish_folded(self, event: Event, timeout_s: float | None = None) -> Transition | None:
        """Queues an event and waits until it is folded; returns this node's transition, if there was one. Raises
        QueueFull if the queue had no room within `timeout_s`."""
        answer: Answer = asyncio.get_running_loop().create_future()
        try:
            await self._enqueue_or_wait((event, answer), timeout_s)
            return await answer
        finally:
            answer.cancel()

    def has_room(self) -> bool:
        """Returns True if the queue would take an event now."""
        return not self._waiting and len(self._queue) < self.config.event_queue_capacity

    def _enqueue(self, item: Item) -> None:
        self._queue.append(item)
        self._wake_up()

    async def _enqueue_or_wait(self, item: Item, timeout_s: float | None) -> None:
        if self.closed:
            raise LoopClosed("the node's event loop has stopped")
        if self.has_room() or isinstance(item[0], Shutdown):
            self._enqueue(item)
            return
        loop = asyncio.get_running_loop()
        admitted: asyncio.Future[None] = loop.create_future()
        self._waiting.append((item, admitted))
        timer = None if timeout_s is None else loop.call_later(timeout_s, self._time_out, admitted, timeout_s)
        try:
            await admitted
        finally:
            if timer is not None:
                timer.cancel()

    @staticmethod
    def _time_out(admitted: asyncio.Future[None], timeout_s: float) -> None:
        if not admitted.done():
            admitted.set_exception(QueueFull(f"the node's event queue was full for {timeout_s:g} s"))

    def request_tick(self) -> None:
        """Makes the next tick due now, so that an op takes effect at once."""
        self._next_tick = min(self._next_tick, self._clock.now())
        self._wake_up()

    def end_idleness(self) -> None:
        """Has the next tick come as early as on a busy node: the probes have news."""
        if self._next_busy_tick < self._next_tick:
            self._next_tick = self._next_busy_tick
            self._wake_up()

    # -- probes ----------------------------------------------------------------------------------------------

    def install_rtt_probe(self, name: str, probe: RttProbe) -> None:
        """Polls `probe` from the next tick on; replaces an earlier probe of that name."""
        self._rtt_probes[name] = probe

    def install_health_probe(self, name: str, probe: HealthProbe) -> None:
        """Polls `probe` from the next tick on; replaces an earlier probe of that name."""
        self._health_probes[name] = probe

    def install_event_probe(self, name: str, probe: EventProbe) -> None:
        """Polls `probe` from the next tick on; replaces an earlier probe of that name."""
        self._event_probes[name] = probe

    def remove_probe(self, name: str) -> None:
        """Removes the probes of that name, of any kind."""
        self._rtt_probes.pop(name, None)
        self._health_probes.pop(name, None)
        self._event_probes.pop(name, None)

    def probe_counts(self) -> ProbeCounts:
        """Returns the numbers of installed round-trip and health probes."""
        return ProbeCounts(len(self._rtt_probes), len(self._health_probes))

    def install_scorer(self, scorer: Scorer) -> None:
        """Uses `scorer` from the next tick on for the chains led here: a few per tick, each in its turn."""
        self._scorer = scorer
        self._scored_at.clear()

    # -- running ---------------------------------------------------------------------------------------------

    async def run(self) -> dict[str, int]:
        """Runs until `Shutdown` is folded or the task is cancelled; returns the counters. Publishers that still wait
        get LoopClosed."""
        self._next_tick = self._next_busy_tick = self._clock.now() + self.config.tick_interval_ms / 1000
        try:
            while not self._ending:
                if self._clock.now() >= self._next_tick:
                    self.tick()
                else:
                    self._fold_queued()
                if self._queue:
                    await asyncio.sleep(0)
                elif not self._ending:
                    await self._sleep()
        finally:
            self._close()
        return self.stats()

    async def finish_recording(self, timeout_s: float) -> None:
        """Waits until the recorded events, if any, are in their file."""
        if self._recorder is None:
            return
        try:
            await asyncio.wait_for(writes_done(), timeout_s)
        except TimeoutError:
            logger.warning("the recording may be incomplete: the disk doesn't respond")

    def tick(self) -> None:
        """Runs one tick. Called by `run`, and by tests that drive the loop by hand."""
        now = self._clock.now()
        late_ms = max(0, int((now - self._next_tick) * 1000))
        self._next_tick = self._next_busy_tick = self._clock.due(now, self.config.tick_interval_ms / 1000)
        at_ms = self._next_ms(now)
        self._counters["ticks"] += 1
        if late_ms >= self.config.late_tick_ms:
            self._counters["late_ticks"] += 1
        self._polled.clear()
        self._polling = True
        self._fold(Tick(late_ms, at_ms=at_ms))
        self._poll(at_ms)
        self._report_recorder_failure(at_ms)
        self._polling = False
        self._record(Tick(late_ms, len(self._polled), at_ms=at_ms))
        for event in self._polled:
            self._record(event)
        for action in self._reconcile(at_ms):
            self._submit(action, at_ms)
        self._publish_snapshot()
        idle_s = longer_when_idle(self.config.idle_tick_interval_ms / 1000)
        if (
            self._next_tick == self._next_busy_tick
            and self._scoring_complete
            and is_idle(self.state, idle_s * 1000)
        ):
            self._next_tick = self._clock.due(now, idle_s)
        self._fold_queued()

    def _fold_queued(self) -> None:
        for _ in range(min(len(self._queue), self.config.events_per_tick)):
            event, answer = self._queue.popleft()
            move = None
            self._counters["events"] += 1
            if not isinstance(event, SelfHealth):
                self._next_tick = min(self._next_tick, self._next_busy_tick)
            if not isinstance(event, Tick):  # only the loop's own ticks advance time
                try:
                    stamped = msgspec.structs.replace(event, at_ms=self._next_ms(self._clock.now()))
                    self._record(stamped)
                    move = self._fold(stamped)
                except BaseException:
                    # Back to the queue, so that `_close` answers its publisher like all others.
                    self._queue.appendleft((event, answer))
                    raise
            if answer is not None and not answer.done():
                answer.set_result(move)
            if isinstance(event, Shutdown):
                self._ending = True
                break
            self._admit_waiting()
        if self._recorder is not None:
            self._recorder.flush()

    def _admit_waiting(self) -> None:
        while self._waiting and len(self._queue) < self.config.event_queue_capacity:
            item, admitted = self._waiting.popleft()
            if admitted is None:
                self._queue.append(item)
            elif not admitted.done():
                self._queue.append(item)
                admitted.set_result(None)

    def _fold(self, event: Event) -> Transition | None:
        try:
            move = fold(self.state, event)
        except BaseException as error:
            self._record_exception("loop", f"fold of {type(event).__name__}", error, self._last_ms)
            return None
        if move is not None:
            self._publish_snapshot()
            self._call("on_transition", self._on_transition, move)
        if isinstance(event, Admin) and event.admin.op == "invalidate_placement":
            self._scored_at.clear()  # the op dropped the scores: ask for them again at the next tick
        controls = self.state.controls
        while controls:
            control = controls.popleft()
            if self._on_control is not None:
                self._call("on_control", self._on_control, control)
        return move

    def _poll(self, at_ms: int) -> None:
        """Folds the samples of the probes, except those that nearly repeat a recent one: so an idle mesh costs little."""
        state, fresh_ms = self.state, at_ms - self.config.probe_refresh_ms
        for name, rtt_probe in tuple(self._rtt_probes.items()):
            try:
                rtts = state.rtt
                for peer, rtt_ms in rtt_probe():
                    known = rtts.get(peer)
                    if (
                        known is None
                        or known.at_ms <= fresh_ms
                        or not isclose(known.rtt_ms, rtt_ms, rel_tol=0.1)
                    ):
                        self._fold_sample(RttSample(peer, float(rtt_ms), at_ms=at_ms))
            except BaseException as error:
                self._probe_failed(name, error, at_ms)
        for name, health_probe in tuple(self._health_probes.items()):
            try:
                healths = state.health
                for peer, health, reason in health_probe():
                    held = healths.get(peer)
                    if (
                        held is None
                        or held.health != health
                        or held.reason != reason
                        or held.at_ms <= fresh_ms
                    ):
                        self._fold_sample(NodeHealth(peer, Health(health), reason, at_ms=at_ms))
            except BaseException as error:
                self._probe_failed(name, error, at_ms)
        for name, event_probe in tuple(self._event_probes.items()):
            try:
                for event in event_probe():
                    self._fold_sample(msgspec.structs.replace(event, at_ms=at_ms))
            except BaseException as error:
                self._probe_failed(name, error, at_ms)
        if self._scorer is not None:
            self._score(self._scorer, at_ms)

    def _score(self, scorer: Scorer, at_ms: int) -> None:
        """Scores chains led here: first those never scored, then those scored longest ago."""
        led, scored = self.state.led, self._scored_at
        budget, old_ms = self.config.scored_chains_per_tick, at_ms - self.config.score_refresh_ms
        chains: list[Id] = []
        if len(scored) < len(led) or not scored.keys() <= led:
            for gone in scored.keys() - led:
                del scored[gone]
            chains = sorted(led - scored.keys(), key=by_id)[:budget]
        for chain, asked_ms in scored.items():
            if len(chains) >= budget or asked_ms > old_ms:
                break
            chains.append(chain)
        self._scoring_complete = len(chains) < budget
        for chain in chains:
            scored.pop(chain, None)
            scored[chain] = at_ms
            try:
                scores = {str(node): value for node, value in scorer(chain).items()}
                if scores != self.state.scores.get(str(chain), {}):
                    self._fold_sample(Scores(chain, scores, at_ms=at_ms))
            except BaseException as error:
                self._probe_failed("scorer", error, at_ms)
                return

    def _fold_sample(self, event: Event) -> None:
        self._polled.append(event)
        self._fold(event)

    def _probe_failed(self, name: str, why: BaseException, at_ms: int) -> None:
        self._counters["probe_failures"] += 1
        self._record_exception("probe", name, why, at_ms)

    def _record_exception(self, source: str, target: str, error: BaseException, at_ms: int) -> None:
        # A warning, because `logger.exception` would add a second failure row.
        logger.warning("%s: %s failed", source, target, exc_info=error)
        self._record_failure(source, target, f"{type(error).__name__}: {error}", at_ms)

    def _record_failure(self, source: str, target: str, reason: str, at_ms: int) -> None:
        """Records a failure of the agent itself, unless the same one was recorded recently."""
        before = self._recorded_failures.get((source, target))
        if before and before[0] == reason and at_ms - before[1] < REPEATED_FAILURE_MS:
            return
        self._recorded_failures[source, target] = (reason, at_ms)
        event = LocalFailure(source, target, reason, at_ms=at_ms)
        if self._polling:
            self._polled.append(event)
        else:
            self._record(event)
        fold(self.state, event)

    def _report_recorder_failure(self, at_ms: int) -> None:
        if self._recorder is not None and self._recorder.failed:
            self._record_failure("loop", "record", self._recorder.failed, at_ms)

    def _reconcile(self, at_ms: int) -> list[Action]:
        try:
            return run_pass(self.state, ARMS)
        except BaseException as error:
            self._record_exception("loop", "reconcile", error, at_ms)
            return []

    def _submit(self, action: Action, at_ms: int) -> None:
        try:
            taken = self._on_action(action)
        except BaseException as error:
            self._counters["callback_failures"] += 1
            logger.warning("submitting %s failed", action.KIND, exc_info=True)
            reason = f"{type(error).__name__}: {error}"
            outcome = ActionOutcome(action.KIND, action.target, "failed", reason, at_ms=at_ms)
        else:
            if taken is not False:
                return
            outcome = ActionOutcome(action.KIND, action.target, "dropped", "action queue full", at_ms=at_ms)
        self._record(outcome)
        self._fold(outcome)

    def _publish_snapshot(self) -> None:
        snapshot = self._builder.build()
        if snapshot is not self.snapshot:
            self.snapshot = snapshot
            if self._on_snapshot is not None:
                self._call("on_snapshot", self._on_snapshot, snapshot)

    def _call(self, name: str, callback: Callable[[Any], None], value: Any) -> None:
        try:
            callback(value)
        except BaseException as error:
            self._counters["callback_failures"] += 1
            self._record_exception("loop", name, error, self._last_ms)

    def _next_ms(self, now: float) -> int:
        self._last_ms = max(self._last_ms, int(now * 1000))
        return self._last_ms

    def _record(self, event: Event) -> None:
        if self._recorder is not None:
            self._recorder.write(event)

    async def _sleep(self) -> None:
        """Sleeps until an event arrives or the tick is due."""
        loop = asyncio.get_running_loop()
        if self._timer is not None and self._timer_at > self._next_tick:
            self._timer.cancel()
            self._timer = None
        if self._timer is None:
            self._timer_at = self._next_tick
            self._timer = loop.call_later(max(0.0, self._next_tick - self._clock.now()), self._on_timer)
        self._wake = loop.create_future()
        await self._wake

    def _on_timer(self) -> None:
        self._timer = None
        self._wake_up()

    def _wake_up(self) -> None:
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    def _close(self) -> None:
        self.closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        gone = LoopClosed("the node's event loop has stopped")
        for _, admitted in self._waiting:
            if admitted is None:
                self._counters["untold_lost"] += 1
            elif not admitted.done():
                admitted.set_exception(gone)
        for _, answer in self._queue:
            if answer is not None and not answer.done():
                answer.set_exception(gone)
        self._counters["events_dropped"] += len(self._queue)
        self._queue.clear()
        self._waiting.clear()
        self._publish_snapshot()
        if self._recorder is not None:
            self._recorder.close()
