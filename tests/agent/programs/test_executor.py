"""Executor and runtime: every action is carried out once, whatever a dispatcher does."""

import asyncio
import gc
import warnings
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from agent.chain.journal.journal import Journal
from agent.chain.journal.postmortem import failures_of
from agent.chain.record import Dispatched, Failed, Gated, Record
from agent.programs.engine_runtime import EngineRuntime
from agent.programs.executor import Executor, journal_outcomes
from agent.programs.reconciler.actions import (
    Action,
    DispatchError,
    MarkAvoid,
    MigrateBlob,
    PullReplica,
    RequestPlacement,
    StartDaemon,
    StopDaemon,
)
from agent.programs.reconciler.inputs import (
    ActionOutcome,
    Backpressure,
    DaemonIntent,
    DaemonLifecycle,
    Event,
    LocalReplicaIntent,
    ReplicaUpdate,
    RttSample,
)
from agent.programs.reconciler.tuning import EngineConfig
from discovery.identity import Identity
from tests.agent.programs.recording_dispatcher import LoggingDispatcher
from tests.waiting import async_wait_until

ME = 100
QUICK = EngineConfig(tick_interval_ms=10, pull_cooldown_ms=1)


class Bench:
    """An executor with its published events."""

    def __init__(self, config: EngineConfig = QUICK, dispatcher: Any = None, **options: Any) -> None:
        self.dispatcher = dispatcher or LoggingDispatcher()
        self.reported: list[Event] = []
        self.executor = Executor(self.dispatcher, config, tell=self.reported.append, **options)

    def outcomes(self) -> list[tuple[str, Any, str]]:
        return [(e.kind, e.target, e.outcome) for e in self.reported if isinstance(e, ActionOutcome)]

    def run(self, body: Callable[[], Awaitable[Any]]) -> Any:
        async def main() -> Any:
            task = asyncio.create_task(self.executor.run())
            try:
                return await asyncio.wait_for(body(), 60)
            finally:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)

        return asyncio.run(main())


def test_actions_are_dispatched_in_order_and_their_outcomes_published() -> None:
    bench = Bench()

    async def body() -> None:
        for n in range(20):
            assert bench.executor.submit(StopDaemon(n, 0))
        await async_wait_until(lambda: len(bench.reported) == 20)

    bench.run(body)
    assert bench.dispatcher.dispatched == [StopDaemon(n, 0) for n in range(20)]
    assert bench.outcomes() == [("stop_daemon", n, "dispatched") for n in range(20)]
    assert bench.executor.stats()["dispatched"] == 20


def test_dispatcher_that_raises_fails_one_action_and_the_next_is_dispatched() -> None:
    bench = Bench()
    bench.dispatcher.fail_next(RuntimeError("boom"))

    async def body() -> None:
        bench.executor.submit(StopDaemon("a", 0))
        bench.executor.submit(StopDaemon("b", 0))
        await async_wait_until(lambda: len(bench.reported) == 2)

    bench.run(body)
    assert bench.outcomes() == [("stop_daemon", "a", "failed"), ("stop_daemon", "b", "dispatched")]
    failed = bench.reported[0]
    assert isinstance(failed, ActionOutcome) and failed.reason == "RuntimeError: boom"


def test_failed_dispatch_with_retry_is_sent_again_and_releases_its_cooldown_meanwhile() -> None:
    bench = Bench(EngineConfig(pull_cooldown_ms=60_000))
    bench.dispatcher.fail_next(DispatchError("link down", 20))

    async def body() -> None:
        bench.executor.submit(PullReplica(1, 2))
        await async_wait_until(lambda: bench.dispatcher.dispatched)

    bench.run(body)
    assert bench.outcomes() == [("pull_replica", 1, "failed"), ("pull_replica", 1, "dispatched")]
    assert bench.executor.stats() | {"retries": 1, "failed": 1, "dispatched": 1} == bench.executor.stats()


def test_action_that_always_fails_is_dropped_after_16_retries() -> None:
    bench = Bench()
    bench.dispatcher.fail_next(DispatchError("no", 1), 100)

    async def body() -> None:
        bench.executor.submit(RequestPlacement(1, ()))
        await async_wait_until(lambda: bench.executor.stats()["dropped"])
        await async_wait_until(lambda: bench.outcomes()[-1][2] == "dropped")

    bench.run(body)
    assert [outcome for _, _, outcome in bench.outcomes()] == ["failed"] * 17 + ["dropped"]


def test_dispatch_that_hangs_blocks_no_other_and_times_out() -> None:
    class Hanging(LoggingDispatcher):
        async def dispatch(self, action: Action) -> None:
            if action.target == "hangs":
                await asyncio.sleep(60)
            await super().dispatch(action)

    bench = Bench(EngineConfig(dispatch_timeout_ms=100), Hanging())

    async def body() -> None:
        bench.executor.submit(StopDaemon("hangs", 0))
        bench.executor.submit(StopDaemon("next", 0))
        await async_wait_until(lambda: len(bench.reported) == 2)

    bench.run(body)
    assert bench.outcomes() == [("stop_daemon", "next", "dispatched"), ("stop_daemon", "hangs", "failed")]


def test_gated_start_is_reported_with_its_time_and_not_dispatched() -> None:
    bench = Bench(gate_of={"web": 10**15}.get)

    async def body() -> None:
        bench.executor.submit(StartDaemon("web"))
        await async_wait_until(lambda: bench.reported)

    bench.run(body)
    assert bench.reported == [ActionOutcome("start_daemon", "web", "gated", "daemon-backoff", None, 10**15)]
    assert bench.dispatcher.dispatched == []


def test_hundred_queued_pulls_are_all_dispatched() -> None:
    bench = Bench(EngineConfig(pull_cooldown_ms=5))

    async def body() -> None:
        for chain in range(100):
            bench.executor.submit(PullReplica(chain, 2))
        await async_wait_until(lambda: len(bench.dispatcher.dispatched) == 100)

    bench.run(body)
    assert sorted(action.chain for action in bench.dispatcher.dispatched) == list(range(100))
    assert bench.executor.stats()["dropped"] == 0


def test_backpressure_changes_are_published_once_each() -> None:
    bench = Bench(EngineConfig(backpressure_high=5, backpressure_low=2))

    async def body() -> None:
        for n in range(6):
            bench.executor.submit(StopDaemon(n, 0))
        await async_wait_until(lambda: len(bench.reported) == 8)

    bench.run(body)
    assert [e for e in bench.reported if isinstance(e, Backpressure)] == [
        Backpressure(True, 6),
        Backpressure(False, 2),
    ]
    assert bench.executor.stats()["backpressure_edges"] == 2


def test_journal_that_fails_is_counted_and_stops_nothing() -> None:
    def broken(action: Action, disposition: Any) -> None:
        raise OSError("disk full")

    bench = Bench(keep=broken)

    async def body() -> None:
        bench.executor.submit(StopDaemon("a", 0))
        bench.executor.submit(StopDaemon("b", 0))
        await async_wait_until(lambda: len(bench.reported) == 2)

    bench.run(body)
    assert bench.executor.stats()["append_failures"] == 2


@pytest.mark.parametrize("why", [SystemExit("usage"), KeyboardInterrupt(), GeneratorExit()])
def test_dispatcher_that_raises_system_exit_ends_nothing(why: BaseException) -> None:
    bench = Bench()
    bench.dispatcher.fail_next(why)

    async def body() -> None:
        bench.executor.submit(StopDaemon("a", 0))
        bench.executor.submit(StopDaemon("b", 0))
        await async_wait_until(lambda: len(bench.reported) == 2)

    bench.run(body)
    assert bench.outcomes() == [("stop_daemon", "a", "failed"), ("stop_daemon", "b", "dispatched")]


def test_dispatch_cancelled_from_inside_is_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.programs.executor.CANCELLED_RETRY_MS", 1)
    bench = Bench()
    bench.dispatcher.fail_next(asyncio.CancelledError())

    async def body() -> None:
        bench.executor.submit(StopDaemon("a", 0))
        await async_wait_until(lambda: len(bench.reported) == 2)

    bench.run(body)
    assert bench.outcomes() == [("stop_daemon", "a", "failed"), ("stop_daemon", "a", "dispatched")]


def test_executor_that_ended_refuses_actions() -> None:
    bench = Bench()

    bench.run(lambda: asyncio.sleep(0))  # lets it begin
    assert bench.executor.submit(StopDaemon("a", 0)) is False


def test_outcomes_are_stored_in_the_journal_and_folded_into_recent_failures(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "journal.db", Identity.generate())
    bench = Bench(keep=journal_outcomes(journal, lambda: 777), gate_of={"web": 10**15}.get)
    bench.dispatcher.fail_next(DispatchError("no route"))

    async def body() -> None:
        for action in (MigrateBlob("x", 7), StartDaemon("web"), MarkAvoid(9, "slow", 5)):
            bench.executor.submit(action)
        await async_wait_until(lambda: len(bench.reported) == 3)

    bench.run(body)
    records = journal.tail(10)
    assert {(r.kind, type(r.disposition)) for r in records} == {
        ("action.migrate_blob", Failed),
        ("action.start_daemon", Gated),
        ("action.mark_avoid", Dispatched),
    }
    found = failures_of(records)
    assert {(f.action, f.target, f.reason, f.at_ms) for f in found} == {
        ("migrate_blob", "x", "no route", 777),
        ("start_daemon", "web", "daemon-backoff", 777),
    }


def test_recent_failures_read_from_a_chain_are_the_last_ones() -> None:
    records = [
        Record(id=n + 1, kind="action.pull_replica", emitted_at_ms=n, disposition=Failed("x"), prev=bytes(32))
        for n in range(300)
    ]
    found = failures_of(records)
    assert (len(found), found[0].at_ms) == (256, 44)


# --- the runtime


def test_runtime_dispatches_an_intent_and_shows_the_result_in_the_snapshot() -> None:
    async def main() -> dict[str, int]:
        dispatcher = LoggingDispatcher()
        runtime = EngineRuntime.start(QUICK, dispatcher, this_node=ME)
        await runtime.loop.publish(DaemonIntent("web", "run"))
        await async_wait_until(lambda: dispatcher.dispatched == [StartDaemon("web")])
        await runtime.loop.publish(DaemonLifecycle("web", "started"))
        await async_wait_until(
            lambda: runtime.snapshot.daemons and runtime.snapshot.daemons["web"].state == "running"
        )
        runtime.install_rtt_probe("rtt", lambda: [(7, 900.0)])
        await async_wait_until(lambda: 7 in runtime.snapshot.avoid_list)
        stats = await runtime.shutdown()
        assert await runtime.shutdown() == stats
        return stats

    stats = asyncio.run(main())
    assert stats["dispatched"] >= 1 and stats["actions_emitted"] >= 2


def test_runtime_scorer_installed_after_the_start_is_used() -> None:
    async def main() -> Any:
        dispatcher = LoggingDispatcher()
        runtime = EngineRuntime.start(QUICK, dispatcher, this_node=ME)
        await runtime.loop.publish(ReplicaUpdate(1, "added", ME, leader=ME))
        runtime.install_scorer(lambda chain: {ME: 0.1, 7: 0.9})
        await async_wait_until(lambda: dispatcher.dispatched)
        await runtime.shutdown()
        return [(a.KIND, a.target) for a in dispatcher.dispatched]

    assert asyncio.run(main()) == [("request_eviction", 1)]


def test_runtime_failed_dispatch_is_requested_again_by_the_next_tick() -> None:
    async def main() -> None:
        dispatcher = LoggingDispatcher()
        dispatcher.fail_next(RuntimeError("boom"))
        runtime = EngineRuntime.start(QUICK, dispatcher, this_node=ME)
        await runtime.loop.publish(ReplicaUpdate(1, "added", 7))
        await runtime.loop.publish(LocalReplicaIntent(1, "hold"))
        await async_wait_until(lambda: dispatcher.dispatched == [PullReplica(1, 7)])
        assert [f.reason for f in runtime.snapshot.recent_failures] == ["RuntimeError: boom"]
        await runtime.shutdown()

    asyncio.run(main())


def test_runtime_full_action_queue_drops_counts_and_reports() -> None:
    async def main() -> None:
        config = EngineConfig(tick_interval_ms=50, action_queue_capacity=4)
        runtime = EngineRuntime.start(config, LoggingDispatcher(), this_node=ME)
        for n in range(10):
            await runtime.loop.publish(DaemonIntent(n, "run"))
        await async_wait_until(lambda: runtime.stats()["actions_dropped"] >= 6)
        reasons = {f.reason for f in runtime.snapshot.recent_failures}
        assert reasons == {"action queue full"}
        await async_wait_until(lambda: runtime.stats()["dispatched"] >= 10)
        await runtime.shutdown()

    asyncio.run(main())


@pytest.mark.slow
def test_runtime_dropped_without_shutdown_cancels_its_tasks_and_warns() -> None:
    async def main() -> None:
        runtime = EngineRuntime.start(QUICK, LoggingDispatcher(), this_node=ME)
        tasks, loop = runtime._tasks, runtime.loop
        await asyncio.sleep(0.02)
        gc.collect()  # runtimes that other tests left would warn, too
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            del runtime
            gc.collect()
        assert [str(w.message) for w in caught] == ["EngineRuntime dropped without shutdown()"]
        await async_wait_until(lambda: all(task.done() for task in tasks))
        assert loop.closed

    asyncio.run(main())


def test_loop_with_a_full_queue_still_folds_every_outcome() -> None:
    async def main() -> None:
        config = EngineConfig(tick_interval_ms=20, event_queue_capacity=1, events_per_tick=1)
        dispatcher = LoggingDispatcher()
        runtime = EngineRuntime.start(config, dispatcher, this_node=ME)
        for n in range(30):
            await runtime.loop.publish(DaemonIntent(n, "run"))
        runtime.loop.publish_nowait(RttSample(1, 1.0))
        await async_wait_until(lambda: runtime.stats()["actions_dispatched"] == 30)
        await runtime.shutdown()

    asyncio.run(main())
