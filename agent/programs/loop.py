"""The node loop, which applies every change to the engine's state in a single order. Start at `MeshLoop.tick`.

The loop has one bounded event queue and one timer. Between ticks, events are folded into the state as they arrive. A
late tick delays the next one, so no tick is skipped or repeated. An idle node ticks less often.

An exception from a probe, a callback or the recorder, even `SystemExit`, becomes a failure record. Only the `Shutdown`
event ends the loop. The reconciler reads no clock, so the loop timestamps each event as it leaves the queue.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from math import isclose
from typing import Any, NamedTuple

import msgspec

from agent.daemons.daemon_controls import DaemonControl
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
from agent.programs.reconciler.reconcile import RULES, run_pass
from agent.programs.reconciler.snapshot import Snapshot, SnapshotBuilder
from agent.programs.reconciler.state import EngineState
from agent.programs.reconciler.tuning import EngineConfig
from agent.programs.recorder import Recorder
from agent.protocol.api.engine_snapshot import EngineSnapshot
from agent.system.files.disk_threads import writes_done
from agent.system.runtime.ticker import longer_when_idle
from discovery.bounded_dict import BoundedDict
from discovery.errors import LocalError
lazy from agent.programs.reconciler.snapshot_json import document

logger = logging.getLogger(__name__)
logger.addHandler(logging.NullHandler())  # a program that embeds the runtime decides what reaches its stderr

type RttProbe = Callable[[], Iterable[tuple[Id, float]]]
"""Returns (peer, round trip in ms) pairs, preferably only those measured since the last poll."""
type HealthProbe = Callable[[], Iterable[tuple[Id, Health, str]]]
"""Returns (peer, health, reason or "") triples."""
type EventProbe = Callable[[], Iterable[Event]]
"""Returns events of any kind; they are folded within the tick that polls them."""
type Scorer = Callable[[Id], Mapping[Id, float | None]]
"""Scores each node as a holder of the given chain, from 0 to 1. Nodes that may not hold the chain are left out."""
REPEATED_FAILURE_MS = 30_000
"""Time before a failure that repeats for the same reason is recorded again. The counters count every occurrence."""
RTT_TOLERANCE = 0.1
"""Relative difference below which a round-trip time counts as unchanged."""
_COUNTERS = (
    "ticks",
    "late_ticks",
    "events",
    "events_dropped",
    "untold_lost",
    "probe_failures",
    "callback_failures",
)
"""The loop's keys in `stats`. `untold_lost` counts events of `publish_nowait` that were still waiting at shutdown."""


class QueueFull(LocalError):
    """Raised if an event couldn't be queued because the node loop's queue stayed full until the timeout."""


class LoopClosed(LocalError):
    """Raised if an event couldn't be queued because the node loop has ended."""


type FoldResult = asyncio.Future[Transition | None]
type QueueItem = tuple[Event, FoldResult | None]
"""An event, and the future that receives the result of its fold if the publisher waits for that."""


class LoopClock(NamedTuple):
    """The node loop's clock, in seconds. `due(now, every_s)` returns the time of the next tick."""

    now: Callable[[], float] = time.monotonic
    due: Callable[[float, float], float] = lambda now, every_s: now + every_s


class ProbeCounts(NamedTuple):
    """The numbers of registered functions that the node loop polls for round-trip times (locality) and for peer health."""

    rtt: int
    health: int


class MeshLoop:
    """The node loop: owns an `EngineState`, applies events to it, and emits the resulting actions.

    `on_transition` receives each lifecycle transition of this node, `on_snapshot` each new snapshot, and `on_control` each
    control message for the daemons. `on_action` queues an action, and returns False if its queue is full. `on_dispatch` is
    called once after a tick has queued any actions.
    """

    def __init__(
        self,
        this_node: Id,
        config: EngineConfig | None = None,
        *,
        on_transition: Callable[[Transition], None],
        on_action: Callable[[Action], bool | None],
        on_dispatch: Callable[[], None] = lambda: None,
        on_snapshot: Callable[[Snapshot], None] | None = None,
        on_control: Callable[[DaemonControl], None] | None = None,
        recorder: Recorder | None = None,
        clock: LoopClock | None = None,
    ) -> None:
        self.state = EngineState(this_node, config)
        self.config = self.state.config
        self._on_transition = on_transition
        self._on_action = on_action
        self._on_dispatch = on_dispatch
        self._on_snapshot = on_snapshot
        self._on_control = on_control
        self._recorder = recorder
        self._clock = clock or LoopClock()
        self._builder = SnapshotBuilder(self.state)
        self.snapshot: Snapshot = self._builder.last
        """The latest snapshot. A new one replaces the whole object, so any thread may read it."""

        self._queue: deque[QueueItem] = deque()
        self._waiting: deque[tuple[QueueItem, asyncio.Future[None] | None]] = deque()
        """Events that wait for room in the queue, in order, each with the future of its publisher."""

        self._rtt_probes: dict[str, RttProbe] = {}
        self._health_probes: dict[str, HealthProbe] = {}
        self._event_probes: dict[str, EventProbe] = {}
        self._scorer: Scorer | None = None
        self._scored_at: dict[Id, int] = {}
        """Time of the last scoring of each chain, oldest first."""
        self._polled: list[Event] = []
        """Events that the current tick has polled, which are recorded after the `Tick` event."""
        self._polling = False
        self._extra_stats: list[Callable[[], Mapping[str, int]]] = []
        self._recorded_failures = BoundedDict[tuple[str, str], tuple[str, int]]()
        """The reason and time of the last recorded failure, by source and target."""

        self._last_ms = 0
        self._next_tick = self._clock.now() + self.config.tick_interval_ms / 1000
        self._next_busy_tick = self._next_tick
        """Time of the next tick at the normal interval. On an idle node, an event moves `_next_tick` forward to this."""
        self._scoring_complete = True
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._wake: asyncio.Future[None] | None = None
        self._ending = False
        self.closed = False
        self._counters = dict.fromkeys(_COUNTERS, 0)

    # --- the loop

    def tick(self) -> None:
        """Runs one iteration of the node loop: observe, reconcile, admit and dispatch.

        A tick never waits, so it only queues the actions. `Executor.dispatch_ready` admits and starts them in another
        task.
        """
        now = self._clock.now()
        tick = self._begin_tick(now)

        self._observe(tick)
        actions = self._reconcile(tick.at_ms)
        queued = self._admit(actions, tick.at_ms)
        self._dispatch(queued)

        self._publish_snapshot()
        self._slow_down_if_idle(now)
        self._fold_queued()

    def _observe(self, tick: Tick) -> None:
        """Runs the first step of a tick: advances the state's time, polls all probes and applies their samples."""
        self._polled.clear()
        self._polling = True
        self._fold(tick)
        self._poll_rtts(tick.at_ms)
        self._poll_health(tick.at_ms)
        self._poll_events(tick.at_ms)
        if self._scorer is not None:
            self._poll_scores(self._scorer, tick.at_ms)
        if self._recorder is not None and self._recorder.failed:
            self._record_failure("loop", "record", self._recorder.failed, tick.at_ms)
        self._polling = False

        # A replay needs the number of polled events, so the tick can't be recorded earlier.
        self._record(Tick(tick.late_ms, len(self._polled), at_ms=tick.at_ms))
        for event in self._polled:
            self._record(event)

    def _reconcile(self, at_ms: int) -> list[Action]:
        """Returns the actions that move the actual state towards the desired state."""
        try:
            return run_pass(self.state, RULES)
        except BaseException as error:
            self._record_exception("loop", "reconcile", error, at_ms)
            return []

    def _admit(self, actions: list[Action], at_ms: int) -> list[Action]:
        """Queues the actions for admission control, which limits their rate. Returns the actions that fit the queue."""
        return [action for action in actions if self._submit(action, at_ms)]

    def _dispatch(self, queued: list[Action]) -> None:
        """Wakes the executor if any actions were queued. The executor runs them, and reports their outcomes as events."""
        if queued:
            self._on_dispatch()

    async def run(self) -> dict[str, int]:
        """Runs the loop until it processes a `Shutdown` event or is cancelled, and returns its statistics.

        Calls of `publish` that are still waiting at the end raise LoopClosed.
        """
        self._next_tick = self._next_busy_tick = self._clock.now() + self.config.tick_interval_ms / 1000
        try:
            while not self._ending:
                if self._clock.now() >= self._next_tick:
                    self.tick()
                else:
                    self._fold_queued()
                if self._queue:
                    await asyncio.sleep(0)  # lets other tasks run between two batches of events
                elif not self._ending:
                    await self._sleep()
        finally:
            self._close()
        return self.stats()

    # --- reading the state

    @property
    def life(self) -> NodeLifecycle:
        """This node's lifecycle state after the last processed event. Callers must not modify it."""
        return self.state.life

    def now_ms(self) -> int:
        """Returns the loop's monotonic time in milliseconds. All times in a snapshot use this clock."""
        return int(self._clock.now() * 1000)

    def daemon_crashes(self, name: str) -> list[tuple[int, int, str]]:
        """Returns (age, length of the run, reason) for each of a daemon's latest crashes, oldest first."""
        view = self.snapshot.daemons.get(name)
        crashes = () if view is None else view.crashes
        return [(self.now_ms() - at_ms, run_ms, reason) for at_ms, run_ms, reason in crashes]

    def stats(self) -> dict[str, int]:
        stats = self.state.counts.as_dict() | self._counters | {"queued": len(self._queue)}
        for read_counters in self._extra_stats:
            stats |= read_counters()
        return stats

    def current_snapshot(self) -> Snapshot:
        """Returns a fresh snapshot of the engine's state, which includes the events processed since the last tick."""
        self._publish_snapshot()
        return self.snapshot

    def add_stats(self, counts: Callable[[], Mapping[str, int]]) -> None:
        """Registers a function whose counters are included in the result of `stats`."""
        self._extra_stats.append(counts)

    def document(self, show: Callable[[Id], Id] = lambda key: key) -> EngineSnapshot:
        """Returns an up-to-date snapshot and the loop's counters in the JSON format of `qd node`.

        `show` converts a node id to its displayed form.
        """
        self._publish_snapshot()
        fields = document(self.snapshot, self.now_ms(), show)
        fields["stats"] = self.stats()
        return fields

    # --- publishing events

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
        """Queues an event without blocking. If the queue is full, the event is queued later, in order.

        Bursts are normal, such as when a peer lists its replicas. Events are lost only when the loop ends.
        """
        if self.closed:
            return
        if self.has_room():
            self._enqueue((event, None))
        else:
            self._waiting.append(((event, None), None))

    async def publish_folded(self, event: Event, timeout_s: float | None = None) -> Transition | None:
        """Queues an event and waits until it is applied. Returns the node's resulting lifecycle transition, if any.

        Raises QueueFull if the queue had no room within `timeout_s`.
        """
        result: FoldResult = asyncio.get_running_loop().create_future()
        try:
            await self._enqueue_or_wait((event, result), timeout_s)
            return await result
        finally:
            result.cancel()

    def has_room(self) -> bool:
        """Returns True if the queue would take an event now."""
        return not self._waiting and len(self._queue) < self.config.event_queue_capacity

    def _enqueue(self, item: QueueItem) -> None:
        self._queue.append(item)
        self._wake_up()

    async def _enqueue_or_wait(self, item: QueueItem, timeout_s: float | None) -> None:
        if self.closed:
            raise LoopClosed("the node's event loop has stopped")
        event, _ = item
        if self.has_room() or isinstance(event, Shutdown):
            self._enqueue(item)
            return
        loop = asyncio.get_running_loop()
        enqueued: asyncio.Future[None] = loop.create_future()
        self._waiting.append((item, enqueued))
        timer = None if timeout_s is None else loop.call_later(timeout_s, self._time_out, enqueued, timeout_s)
        try:
            await enqueued
        finally:
            if timer is not None:
                timer.cancel()

    @staticmethod
    def _time_out(enqueued: asyncio.Future[None], timeout_s: float) -> None:
        if not enqueued.done():
            logger.debug("event refused: the queue was full for %s s", timeout_s)
            enqueued.set_exception(QueueFull(f"the node's event queue was full for {timeout_s:g} s"))

    def request_tick(self) -> None:
        """Makes the next tick due now, so that an operator's command takes effect immediately."""
        self._next_tick = min(self._next_tick, self._clock.now())
        self._wake_up()

    def end_idleness(self) -> None:
        """Restores the normal tick interval after the loop slowed down while idle. Call this when a probe has new data."""
        if self._next_busy_tick < self._next_tick:
            self._next_tick = self._next_busy_tick
            self._wake_up()

    # --- installing probes

    def install_rtt_probe(self, name: str, probe: RttProbe) -> None:
        """Registers a function that each tick polls for round-trip times to peers. Replaces one of the same name."""
        self._rtt_probes[name] = probe

    def install_health_probe(self, name: str, probe: HealthProbe) -> None:
        """Registers a function that each tick polls for the health of peers. Replaces one of the same name."""
        self._health_probes[name] = probe

    def install_event_probe(self, name: str, probe: EventProbe) -> None:
        """Registers a function that each tick polls for events to apply. Replaces one of the same name."""
        self._event_probes[name] = probe

    def remove_probe(self, name: str) -> None:
        """Unregisters every polled function (round-trip, health or event probe) that has this name."""
        self._rtt_probes.pop(name, None)
        self._health_probes.pop(name, None)
        self._event_probes.pop(name, None)

    def probe_counts(self) -> ProbeCounts:
        """Returns how many functions each tick polls for round-trip times, and how many for peer health."""
        return ProbeCounts(len(self._rtt_probes), len(self._health_probes))

    def install_scorer(self, scorer: Scorer) -> None:
        """Sets the function that rates nodes as locations for a chain's replicas.

        Each tick calls it for a few of the chains whose replicas this node manages.
        """
        self._scorer = scorer
        self._scored_at.clear()

    # --- details of a tick

    async def finish_recording(self, timeout_s: float) -> None:
        """If the loop records its events for replay, waits up to `timeout_s` until they are written to disk."""
        if self._recorder is None:
            return
        try:
            await asyncio.wait_for(writes_done(), timeout_s)
        except TimeoutError:
            logger.warning("the recording may be incomplete: the disk doesn't respond")

    def _begin_tick(self, now: float) -> Tick:
        """Counts this tick, schedules the next one, and returns this tick's event."""
        late_ms = max(0, int((now - self._next_tick) * 1000))
        self._next_tick = self._next_busy_tick = self._clock.due(now, self.config.tick_interval_ms / 1000)
        self._counters["ticks"] += 1
        if late_ms >= self.config.late_tick_ms:
            self._counters["late_ticks"] += 1
        return Tick(late_ms, at_ms=self._timestamp_ms(now))

    def _slow_down_if_idle(self, now: float) -> None:
        """Postpones the next tick if the node has nothing to do."""
        idle_s = longer_when_idle(self.config.idle_tick_interval_ms / 1000)
        is_tick_requested = self._next_tick != self._next_busy_tick
        if not is_tick_requested and self._scoring_complete and is_idle(self.state, idle_s * 1000):
            self._next_tick = self._clock.due(now, idle_s)

    def _fold_queued(self) -> None:
        """Applies up to `events_per_tick` queued events to the engine's state."""
        for _ in range(min(len(self._queue), self.config.events_per_tick)):
            event, result = self._queue.popleft()
            transition = None
            self._counters["events"] += 1
            # Load samples arrive periodically, so they must not keep a node from being idle.
            if not isinstance(event, SelfHealth):
                self._next_tick = min(self._next_tick, self._next_busy_tick)
            if not isinstance(event, Tick):  # only the loop's own ticks advance time
                try:
                    stamped = msgspec.structs.replace(event, at_ms=self._timestamp_ms(self._clock.now()))
                    self._record(stamped)
                    transition = self._fold(stamped)
                except BaseException:
                    # Requeue the event, so that `_close` raises LoopClosed in its publisher too.
                    self._queue.appendleft((event, result))
                    raise
            if result is not None and not result.done():
                result.set_result(transition)
            if isinstance(event, Shutdown):
                self._ending = True
                break
            self._refill_queue()
        if self._recorder is not None:
            self._recorder.flush()

    def _refill_queue(self) -> None:
        """Moves waiting events into the queue while it has room. Skips the events whose sender has stopped waiting."""
        while self._waiting and len(self._queue) < self.config.event_queue_capacity:
            item, enqueued = self._waiting.popleft()
            if enqueued is None:
                self._queue.append(item)
            elif not enqueued.done():
                self._queue.append(item)
                enqueued.set_result(None)

    def _fold(self, event: Event) -> Transition | None:
        """Applies one event to the state, and runs the callbacks for its effects."""
        try:
            transition = fold(self.state, event)
        except BaseException as error:
            self._record_exception("loop", f"fold of {type(event).__name__}", error, self._last_ms)
            return None
        if transition is not None:
            self._publish_snapshot()
            self._run_callback("on_transition", self._on_transition, transition)
        if isinstance(event, Admin) and event.admin.op == "invalidate_placement":
            self._scored_at.clear()  # the op dropped the scores, so the next tick must compute them again
        controls = self.state.controls
        while controls:
            control = controls.popleft()
            if self._on_control is not None:
                self._run_callback("on_control", self._on_control, control)
        return transition

    def _poll_rtts(self, at_ms: int) -> None:
        """Polls the round-trip times to peers, and applies them to the state.

        A sample that is close to the peer's recent one is skipped, which saves work in an idle mesh.
        """
        stale_ms = at_ms - self.config.probe_refresh_ms
        samples = self.state.rtt
        for name, rtt_probe in tuple(self._rtt_probes.items()):
            try:
                for peer, rtt_ms in rtt_probe():
                    last = samples.get(peer)
                    if last and last.at_ms > stale_ms and isclose(last.rtt_ms, rtt_ms, rel_tol=RTT_TOLERANCE):
                        continue
                    self._fold_sample(RttSample(peer, float(rtt_ms), at_ms=at_ms))
            except BaseException as error:
                self._probe_failed(name, error, at_ms)

    def _poll_health(self, at_ms: int) -> None:
        """Polls the health of peers, and applies it to the state. Skips a sample that repeats a recent one."""
        stale_ms = at_ms - self.config.probe_refresh_ms
        samples = self.state.health
        for name, health_probe in tuple(self._health_probes.items()):
            try:
                for peer, health, reason in health_probe():
                    last = samples.get(peer)
                    if last and last.health == health and last.reason == reason and last.at_ms > stale_ms:
                        continue
                    self._fold_sample(NodeHealth(peer, Health(health), reason, at_ms=at_ms))
            except BaseException as error:
                self._probe_failed(name, error, at_ms)

    def _poll_events(self, at_ms: int) -> None:
        for name, event_probe in tuple(self._event_probes.items()):
            try:
                for event in event_probe():
                    self._fold_sample(msgspec.structs.replace(event, at_ms=at_ms))
            except BaseException as error:
                self._probe_failed(name, error, at_ms)

    def _poll_scores(self, scorer: Scorer, at_ms: int) -> None:
        """Rates nodes as replica locations, for a batch of the chains whose replicas this node manages.

        Chains without scores come first, and then those with the oldest scores.
        """
        led = self.state.led
        scored = self._scored_at
        budget = self.config.scored_chains_per_tick
        stale_ms = at_ms - self.config.score_refresh_ms
        chains: list[Id] = []
        if len(scored) < len(led) or not scored.keys() <= led:
            for gone in scored.keys() - led:
                del scored[gone]
            chains = sorted(led - scored.keys(), key=by_id)[:budget]
        for chain, scored_ms in scored.items():
            if len(chains) >= budget or scored_ms > stale_ms:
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

    def _probe_failed(self, name: str, error: BaseException, at_ms: int) -> None:
        self._counters["probe_failures"] += 1
        self._record_exception("probe", name, error, at_ms)

    def _record_exception(self, source: str, target: str, error: BaseException, at_ms: int) -> None:
        # A warning, because `logger.exception` would add a second failure row.
        logger.warning("%s: %s failed", source, target, exc_info=error)
        self._record_failure(source, target, f"{type(error).__name__}: {error}", at_ms)

    def _record_failure(self, source: str, target: str, reason: str, at_ms: int) -> None:
        """Records a failure of the agent itself, unless the same one was recorded recently."""
        if (source, target) in self._recorded_failures:
            last_reason, last_ms = self._recorded_failures[source, target]
            if last_reason == reason and at_ms - last_ms < REPEATED_FAILURE_MS:
                return
        self._recorded_failures[source, target] = (reason, at_ms)
        event = LocalFailure(source, target, reason, at_ms=at_ms)
        if self._polling:
            self._polled.append(event)
        else:
            self._record(event)
        fold(self.state, event)

    def _submit(self, action: Action, at_ms: int) -> bool:
        """Queues an action for execution through `on_action`, and returns True on success.

        If the queue is full or the callback raises, marks the action as dropped or failed in the state, and returns
        False.
        """
        try:
            is_queued = self._on_action(action)
        except BaseException as error:
            self._counters["callback_failures"] += 1
            logger.warning("submitting %s failed", action.KIND, exc_info=True)
            reason = f"{type(error).__name__}: {error}"
            outcome = ActionOutcome(action.KIND, action.target, "failed", reason, at_ms=at_ms)
        else:
            if is_queued is not False:
                return True
            logger.debug("action %s on %s: dropped, the queue is full", action.KIND, action.target)
            outcome = ActionOutcome(action.KIND, action.target, "dropped", "action queue full", at_ms=at_ms)
        self._record(outcome)
        self._fold(outcome)
        return False

    def _publish_snapshot(self) -> None:
        snapshot = self._builder.build()
        if snapshot is not self.snapshot:
            self.snapshot = snapshot
            if self._on_snapshot is not None:
                self._run_callback("on_snapshot", self._on_snapshot, snapshot)

    def _run_callback(self, name: str, callback: Callable[[Any], None], value: Any) -> None:
        try:
            callback(value)
        except BaseException as error:
            self._counters["callback_failures"] += 1
            self._record_exception("loop", name, error, self._last_ms)

    def _timestamp_ms(self, now: float) -> int:
        """Converts a clock reading to a timestamp in milliseconds that never decreases."""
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
        error = LoopClosed("the node's event loop has stopped")
        for _, enqueued in self._waiting:
            if enqueued is None:
                self._counters["untold_lost"] += 1
            elif not enqueued.done():
                enqueued.set_exception(error)
        for _, result in self._queue:
            if result is not None and not result.done():
                result.set_exception(error)
        self._counters["events_dropped"] += len(self._queue)
        self._queue.clear()
        self._waiting.clear()
        self._publish_snapshot()
        if self._recorder is not None:
            self._recorder.close()
