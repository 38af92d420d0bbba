"""Runtime of the engine: starts the node loop and the executor together, and ends them together.

`EngineRuntime.start(config, dispatcher, this_node=…)` starts both as tasks of the running event loop. A runtime that is
dropped without `await runtime.shutdown()` cancels its tasks and raises a ResourceWarning.
"""

import asyncio
import logging
import time
import warnings
from collections.abc import Callable
from typing import Any

from agent.daemons.daemon_controls import DaemonControl
from agent.programs.executor import ActionDispatcher, Executor, OutcomeWriter
from agent.programs.loop import HealthProbe, LoopClock, LoopClosed, MeshLoop, ProbeCounts, RttProbe, Scorer
from agent.programs.reconciler.inputs import Id, Shutdown
from agent.programs.reconciler.node_lifecycle import Transition
from agent.programs.reconciler.snapshot import Snapshot
from agent.programs.reconciler.tuning import EngineConfig
from agent.programs.recorder import Recorder
from agent.programs.registered_daemons import DaemonHandle, DaemonRegistry, InProcessDaemon
from agent.system.runtime.ticker import next_tick_at
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

SHUTDOWN_S = 5.0
"""Time for the node loop to end by itself at a shutdown; after that its task is cancelled."""


class EngineRuntime:
    """A running node loop together with the executor of its actions. Created by `start`."""

    def __init__(
        self, loop: MeshLoop, executor: Executor, daemons: DaemonRegistry, tasks: list[asyncio.Task[Any]]
    ) -> None:
        self.loop = loop
        """The node loop, which accepts events and probes, and publishes snapshots."""
        self.executor = executor
        self._daemons = daemons
        self._tasks = tasks
        self._ended = False

    @classmethod
    def start(
        cls,
        config: EngineConfig,
        dispatcher: ActionDispatcher,
        *,
        this_node: Id,
        on_transition: Callable[[Transition], None] = lambda transition: None,
        on_control: Callable[[DaemonControl], None] = lambda control: None,
        on_snapshot: Callable[[Snapshot], None] | None = None,
        keep: OutcomeWriter | None = None,
        recorder: Recorder | None = None,
        zone_of: Callable[[Id], str] = lambda node: "",
        clock: Callable[[], float] = time.monotonic,
    ) -> EngineRuntime:
        """Starts the node loop and the executor as tasks of the running event loop.

        `on_control` receives the control messages for all daemons. `keep` stores the outcome of each action.
        """

        def broadcast(control: DaemonControl) -> None:
            daemons.broadcast(control)
            on_control(control)

        loop = MeshLoop(
            this_node,
            config,
            on_transition=on_transition,
            on_action=lambda action: executor.submit(action, wake=False),
            on_dispatch=lambda: executor.wake_up(),
            on_snapshot=on_snapshot,
            on_control=broadcast,
            recorder=recorder,
            clock=LoopClock(clock, next_tick_at),
        )
        daemons = DaemonRegistry(loop, dispatcher)
        executor: Executor = Executor(
            daemons,
            config,
            tell=loop.publish_nowait,
            gate_of=loop.state.gate_of,
            zone_of=zone_of,
            keep=keep,
            clock=clock,
        )
        loop.add_stats(executor.stats)
        event_loop = asyncio.get_running_loop()
        tasks: list[asyncio.Task[Any]] = [
            event_loop.create_task(loop.run(), name="engine loop"),
            event_loop.create_task(executor.run(), name="engine executor"),
        ]
        return cls(loop, executor, daemons, tasks)

    @property
    def tasks(self) -> tuple[asyncio.Task[Any], ...]:
        """The tasks of the node loop and the executor. If one ends before `shutdown`, that is a bug."""
        return tuple(self._tasks)

    @property
    def snapshot(self) -> Snapshot:
        """The latest snapshot of the engine's state. Safe to read from any thread."""
        return self.loop.snapshot

    def stats(self) -> dict[str, int]:
        """Returns the counters of the node loop and the executor since the start."""
        return self.loop.stats()

    def install_rtt_probe(self, name: str, probe: RttProbe) -> None:
        self.loop.install_rtt_probe(name, probe)

    def install_health_probe(self, name: str, probe: HealthProbe) -> None:
        self.loop.install_health_probe(name, probe)

    def install_scorer(self, scorer: Scorer) -> None:
        self.loop.install_scorer(scorer)

    def probe_counts(self) -> ProbeCounts:
        """Returns how many functions the node loop polls for round-trip times, and how many for peer health."""
        return self.loop.probe_counts()

    def register_daemon(self, daemon: InProcessDaemon) -> DaemonHandle:
        """Supervises a daemon that the caller runs in this process, by polling its health and sending it control messages.

        Raises ValueError if its name is empty or taken, and LoopClosed after `shutdown`.
        """
        if self._ended:
            raise LoopClosed("the runtime has been shut down")
        return self._daemons.register(daemon)

    async def shutdown(self) -> dict[str, int]:
        """Stops the node loop and the executor, and returns their counters. Safe to call twice.

        Events that are already queued are still applied to the state. Actions that haven't started are discarded.
        """
        if not self._ended:
            self._ended = True
            loop_task, executor_task = self._tasks
            with log_and_ignore(logger, "publishing the shutdown event", LoopClosed):
                await self.loop.publish(Shutdown())
            await asyncio.wait([loop_task], timeout=SHUTDOWN_S)
            for task in (loop_task, executor_task):
                task.cancel()
            await asyncio.gather(loop_task, executor_task, return_exceptions=True)
            await self.loop.finish_recording(SHUTDOWN_S)
        return self.stats()

    def __del__(self) -> None:
        if getattr(self, "_ended", True):
            return
        warnings.warn("EngineRuntime dropped without shutdown()", ResourceWarning, stacklevel=2)
        for task in self._tasks:
            if not task.get_loop().is_closed():
                task.get_loop().call_soon_threadsafe(task.cancel)
