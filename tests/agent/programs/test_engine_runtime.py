"""Tests of the runtime as an embedding program uses it: registered daemons, probes and publishing."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from agent.daemons import sdk
from agent.programs.engine_runtime import EngineRuntime
from agent.programs.loop import LoopClosed, MeshLoop, QueueFull
from agent.programs.reconciler.inputs import Admin, AdminOp, Backpressure, DaemonIntent, RttSample
from agent.programs.reconciler.tuning import EngineConfig
from tests.agent.programs.recording_dispatcher import LoggingDispatcher
from tests.agent.programs.test_executor import ME, QUICK
from tests.waiting import async_wait_until

TINY_QUEUE = EngineConfig(tick_interval_ms=10, event_queue_capacity=1, events_per_tick=1)


class Worker(sdk.MeshDaemon):
    name = "worker"

    def __init__(self) -> None:
        self.controls: list[sdk.DaemonControl] = []
        self.starts = 0

    def start(self) -> None:
        self.starts += 1

    def health(self) -> sdk.Health:
        return sdk.degraded("cold cache")

    def saturation(self) -> float:
        return 0.5

    def on_control(self, control: sdk.DaemonControl) -> None:
        self.controls.append(control)


class Broken(sdk.MeshDaemon):
    name = "broken"

    def health(self) -> sdk.Health:
        raise KeyError("cache")

    def on_control(self, control: sdk.DaemonControl) -> None:
        raise SystemExit(3)


@contextlib.asynccontextmanager
async def running(config: EngineConfig = QUICK) -> AsyncIterator[EngineRuntime]:
    runtime = EngineRuntime.start(config, LoggingDispatcher(), this_node=ME)
    try:
        yield runtime
    finally:
        await runtime.shutdown()


async def wait_for_daemon(runtime: EngineRuntime, name: str, **fields: object) -> None:
    def matches() -> bool:
        row = runtime.snapshot.daemons.get(name)
        return row is not None and all(getattr(row, key) == value for key, value in fields.items())

    await async_wait_until(matches)


def test_registered_daemon_reports_in_order_through_a_full_queue() -> None:
    async def main() -> None:
        async with running(TINY_QUEUE) as runtime:
            handle = runtime.register_daemon(Worker())
            for _ in range(5):
                handle.crashed("boom")
                handle.started()
            runtime.loop.request_tick()
            await wait_for_daemon(runtime, "worker", state="running", restarts=5, saturation=0.5)
            await wait_for_daemon(runtime, "worker", health=sdk.DaemonHealth.DEGRADED, reason="cold cache")

    asyncio.run(main())


def test_daemon_that_raises_is_unhealthy_and_others_still_get_controls() -> None:
    async def main() -> None:
        async with running() as runtime:
            broken = runtime.register_daemon(Broken())
            worker = Worker()
            runtime.register_daemon(worker)
            await wait_for_daemon(runtime, "broken", health=sdk.DaemonHealth.UNHEALTHY)
            await runtime.loop.publish_folded(Backpressure(True, 1000))
            await runtime.loop.publish_folded(Admin(AdminOp("drain", ME, 5000)))
            assert worker.controls[:2] == [sdk.BackpressureOn(1.0), sdk.DrainStart(5000)]
            assert broken.failure == "SystemExit: 3"

    asyncio.run(main())


def test_registered_daemon_is_stopped_and_started_through_the_executor() -> None:
    async def main() -> None:
        async with running() as runtime:
            worker = Worker()
            handle = runtime.register_daemon(worker)
            await runtime.loop.publish(DaemonIntent("worker", "stop"))
            await async_wait_until(lambda: worker.controls)
            assert isinstance(worker.controls[0], sdk.Shutdown)
            assert 0 < worker.controls[0].grace_period_ms <= 30_000
            handle.exited()
            await runtime.loop.publish(DaemonIntent("worker", "run"))
            await async_wait_until(lambda: worker.starts == 1)

    asyncio.run(main())


def test_closed_handle_does_not_affect_a_new_daemon_of_that_name() -> None:
    async def main() -> None:
        async with running() as runtime:
            old = runtime.register_daemon(SimpleNamespace(name="worker"))
            await wait_for_daemon(runtime, "worker", state="running", health=sdk.HEALTHY)
            old.close()
            await wait_for_daemon(runtime, "worker", state="stopped")
            runtime.register_daemon(Worker())
            old.crashed("late")
            old.close()
            await wait_for_daemon(runtime, "worker", state="running", saturation=0.5)

    asyncio.run(main())


def test_register_daemon_refuses_bad_names_and_a_stopped_runtime() -> None:
    async def main() -> None:
        async with running() as runtime:
            runtime.register_daemon(Worker())
            with pytest.raises(ValueError, match="registered already"):
                runtime.register_daemon(Worker())
            with pytest.raises(ValueError, match="needs a name"):
                runtime.register_daemon(sdk.MeshDaemon())
        with pytest.raises(LoopClosed):
            runtime.register_daemon(Broken())

    asyncio.run(main())


def test_probe_counts_follow_installed_replaced_and_removed_probes() -> None:
    async def main() -> None:
        async with running() as runtime:
            for name in ("a", "b", "b"):
                runtime.install_rtt_probe(name, list)
            runtime.install_health_probe("a", list)
            assert runtime.probe_counts() == (2, 1)
            runtime.loop.remove_probe("a")
            assert runtime.probe_counts() == (1, 0)

    asyncio.run(main())


def test_try_publish_and_publish_timeout_never_deliver_a_rejected_event() -> None:
    async def main() -> None:
        loop = MeshLoop(ME, TINY_QUEUE, on_transition=lambda move: None, on_action=lambda action: True)
        assert loop.try_publish(RttSample("first", 1.0))
        assert not loop.try_publish(RttSample("dropped", 1.0))
        with pytest.raises(QueueFull):
            await loop.publish_timeout(RttSample("timed out", 1.0), 0.01)
        loop.tick()
        await loop.publish_timeout(RttSample("second", 1.0), 0.01)
        loop.tick()
        assert set(loop.state.rtt) == {"first", "second"}
        assert loop.stats()["events_dropped"] == 1

    asyncio.run(main())
