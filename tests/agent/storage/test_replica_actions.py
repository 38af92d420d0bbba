"""Replica actions over real links: artifacts are placed, evicted, drained and restored by the engine."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from agent.programs.reconciler.actions import (
    DispatchError,
    DropReplica,
    MigrateBlob,
    PullReplica,
    RequestPlacement,
)
from agent.programs.reconciler.inputs import LocalReplicaIntent, PlacementIntent
from agent.storage import replica_actions
from agent.storage.holdings import Item
from discovery.errors import Refused
from tests.agent.storage.data_nodes import (
    FAST_ENGINE,
    DataNode,
    random_bytes,
    running_nodes,
    wait_for_holders,
)
from tests.raw_rpc import raw
from tests.waiting import async_wait_until

DATA = random_bytes(3 * 2**20 // 2)
KEY: Any = ("artifact", "model")


def test_artifact_is_copied_up_to_its_replica_count(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 4) as stations:
            await stations[0].take("model", DATA, replicas=3)
            holding = await wait_for_holders(stations, "model", 3)
            for station in holding:
                entry = station.data.store.entry("model")
                assert entry is not None
                assert station.data.store.blob_file(entry.hash).read_bytes() == DATA
            leader = max(s.id for s in holding)
            assert {s.data.holdings.leader(KEY) for s in stations} == {leader}

    asyncio.run(run())


def test_spec_count_overrides_count_of_put(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as stations:
            for station in stations:
                station.data.set_replica_counts({KEY: 1})
            await stations[1].take("model", DATA, replicas=3)
            await wait_for_holders(stations, "model", 1)
            for station in stations:
                station.data.set_replica_counts({KEY: 2})
            await wait_for_holders(stations, "model", 2)
            for station in stations:
                station.data.set_replica_counts({KEY: 1})
            left = await wait_for_holders(stations, "model", 1)
            assert left[0].runtime.loop.state.desired.counts["model"] == 1

    asyncio.run(run())


def test_vanished_holder_is_replaced_after_expiry(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as stations:
            await stations[0].take("model", DATA, replicas=2)
            holding = await wait_for_holders(stations, "model", 2)
            await stations[0].world.end(holding[1])
            after = await wait_for_holders(stations, "model", 2)
            assert holding[1] not in after

    asyncio.run(run())


def test_drained_node_loses_all_copies_without_falling_below_count_less_one(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as stations:
            names = [f"part-{at}" for at in range(4)]
            for at, name in enumerate(names):
                await stations[2].take(name, random_bytes(50_000, at), replicas=2 if at % 2 else 1)
            for at, name in enumerate(names):
                await wait_for_holders(stations, name, 2 if at % 2 else 1)
            low: list[str] = []

            async def watch() -> None:
                while True:
                    for at, name in enumerate(names):
                        if sum(s.holds(name) for s in stations) < max(1, (2 if at % 2 else 1) - 1):
                            low.append(name)
                    await asyncio.sleep(0.001)

            watching = asyncio.create_task(watch())
            drained = stations[2]
            await drained.admin("drain")
            await async_wait_until(lambda: not drained.runtime.loop.state.remaining_work())
            watching.cancel()
            assert not low
            for at, name in enumerate(names):
                holding = await wait_for_holders(stations, name, 2 if at % 2 else 1)
                assert drained not in holding

    asyncio.run(run())


def test_resumed_node_keeps_remaining_copies(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 1) as (only,):
            await only.take("model", DATA, replicas=1)
            await async_wait_until(lambda: "model" in only.runtime.loop.state.held_by.get(only.id, ()))
            await only.admin("drain")
            only.data.members_changed()
            await asyncio.sleep(0.1)
            assert only.holds("model"), "nobody else can have it: it stays, and the drain says so"
            assert "1 chain held (model)" in only.runtime.loop.state.remaining_work()
            await only.admin("resume")
            assert only.holds("model")

    asyncio.run(run())


def test_artifact_without_count_is_migrated_by_drain_as_blob(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as stations:
            first = stations[1]
            await first.take("loose", DATA, replicas=0)
            await wait_for_holders(stations, "loose", 1)
            await async_wait_until(lambda: "loose" in first.runtime.loop.state.local_blobs)
            assert "loose" not in first.runtime.loop.state.chains
            await first.admin("drain")
            await async_wait_until(lambda: not first.runtime.loop.state.remaining_work())
            holding = await wait_for_holders(stations, "loose", 1)
            assert first not in holding
            assert first.data.replica_actions.counters["migrated"] == 1

    asyncio.run(run())


def test_later_put_replaces_earlier_one_at_every_holder(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as stations:
            old = await stations[0].take("model", DATA, replicas=2)
            holding = await wait_for_holders(stations, "model", 2)
            for station in holding:
                station.tell(LocalReplicaIntent("model", "hold"))
            other = next(s for s in stations if s not in holding)
            new = await other.take("model", random_bytes(70_000, 9), replicas=2, at_ms=2_000)
            await wait_for_holders(stations, "model", 2)

            def all_new() -> bool:
                entries = [s.data.store.entry("model") for s in stations if s.holds("model")]
                return all(entry is not None and entry.hash == new.hash for entry in entries)

            await async_wait_until(all_new)
            assert not any(s.data.store.has(old.hash) for s in stations)

    asyncio.run(run())


def test_new_version_is_copied_at_once_after_copy_of_earlier_one(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3, replace(FAST_ENGINE, stabilise_ms=60_000)) as stations:
            await stations[0].take("model", DATA, replicas=3)
            await wait_for_holders(stations, "model", 3)
            for seed in (2, 3):
                new = await stations[0].take(
                    "model", random_bytes(70_000, seed), replicas=3, at_ms=seed * 1_000
                )
                await async_wait_until(
                    lambda new=new: all(s.data.artifacts.head("model") == new.hash for s in stations)
                )

    asyncio.run(run())


@pytest.mark.parametrize("heard", [True, False], ids=["heard of", "not heard of"])
def test_version_put_during_pull_of_earlier_one_is_pulled_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, heard: bool
) -> None:
    monkeypatch.setattr(
        "agent.storage.replica_actions.PULL_START_TIMEOUT_S", 0.0
    )  # a pull that takes longer than its start

    async def run() -> None:
        async with running_nodes(tmp_path, 2, replace(FAST_ENGINE, stabilise_ms=60_000)) as (first, second):
            await first.take("model", DATA, replicas=2)
            take_in = second.data.artifacts.fetch_entry

            async def overtaken(*args: Any) -> None:
                second.data.artifacts.fetch_entry = take_in
                latest = await first.take("model", random_bytes(70_000, 2), replicas=2, at_ms=2_000)
                if heard:
                    await async_wait_until(lambda: second.data.holdings.current(KEY).hash == latest.hash)
                await take_in(*args)

            second.data.artifacts.fetch_entry = overtaken
            await async_wait_until(lambda: first.data.holdings.live_holders(KEY) == [first.id, second.id])
            assert second.data.artifacts.head("model") == first.data.artifacts.head("model")

    asyncio.run(run())


# --- what is refused


async def replica_request(caller: DataNode, target: DataNode, method: str, **more: Any) -> Any:
    link = await caller.link_to(target.id)
    params = {"kind": "artifact", "name": "model", "version": list(caller.data.own_holdings.version), **more}
    return await link.call(raw(method), params)


@pytest.mark.parametrize("method", ["place", "evict"])
def test_request_of_node_that_is_not_leader_is_refused(tmp_path: Path, method: str) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as stations:
            await stations[2].take("model", DATA)
            await wait_for_holders(stations, "model", 1)
            with pytest.raises(Refused) as reported:
                await replica_request(stations[1], stations[0], method)
            assert reported.value.code == "not_leader"
            assert not stations[0].holds("model")

    asyncio.run(run())


def test_placement_request_makes_node_learn_leaders_holdings(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            high.data.holdings_sync.schedule_push = lambda: None  # type: ignore[method-assign]
            await high.take("model", DATA, replicas=1)
            assert low.data.holdings.live_holders(KEY) == []
            assert await replica_request(high, low, "place") == {"held": False}
            assert low.data.holdings.leader(KEY) == high.id

    asyncio.run(run())


def test_node_without_disk_space_is_skipped(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as (low, middle, high):
            middle.data.store.reserve_bytes = 2**60
            with pytest.raises(Refused) as reported:
                await high.take("model", DATA, replicas=1)
                await replica_request(high, middle, "place")
            assert reported.value.code == "disk_full"
            for station in (low, middle, high):
                station.data.set_replica_counts({KEY: 2})
            assert await wait_for_holders([low, middle, high], "model", 2) == [low, high]

    asyncio.run(run())


def test_lack_of_room_is_reported_once_with_the_name_of_the_node(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            low.data.store.reserve_bytes = 2**60
            await high.take("model", DATA, replicas=2)
            await async_wait_until(lambda: high.failed)
            await high.data.dispatch(RequestPlacement("model", (high.id,)))
            [told] = high.failed
            assert f"no node can take a copy; {low.name} has no room (" in told
            low.data.store.reserve_bytes = 0
            await high.data.dispatch(RequestPlacement("model", (high.id,)))
            await wait_for_holders([low, high], "model", 2)

    asyncio.run(run())


def test_pull_that_fills_disk_is_postponed_and_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_actions, "PULL_START_TIMEOUT_S", 30.0)  # else a slow pull has no error yet

    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            store = low.data.store
            full, room_for = True, store.check_space

            def no_more(more: int) -> None:
                if full and more < 2**20:
                    raise Refused("disk_full", "no room; free some space to continue")

            store.check_space = no_more  # type: ignore[method-assign]
            entry = await high.take("model", DATA, replicas=1)
            await wait_for_holders([low, high], "model", 1)
            with pytest.raises(DispatchError, match="no room") as reported:
                await low.data.dispatch(PullReplica("model", high.id))
            assert reported.value.retry_after_ms == 10_000
            part = tmp_path / low.name / "parts" / f"{entry.hash}.part"
            assert part.stat().st_size == 2**20, "what was got is kept"
            full, before = False, high.data.blob_server.counters["blob_bytes"]
            assert room_for is not store.check_space
            await low.data.dispatch(PullReplica("model", high.id))
            await async_wait_until(lambda: low.holds("model"))
            assert high.data.blob_server.counters["blob_bytes"] - before == len(DATA) - 2**20
            assert store.blob_file(entry.hash).read_bytes() == DATA

    asyncio.run(run())


async def blocked_pull(low: DataNode, high: DataNode) -> list[bool]:
    """Pull by `low` from `high` that stops after one chunk while the only item in the list is True."""
    up = [True]

    def no_more(more: int) -> None:
        if up[0] and more < 2**20:
            raise Refused("disk_full", "no room; free some space to continue")

    low.data.store.check_space = no_more  # type: ignore[method-assign]
    entry = await high.take("model", DATA, replicas=2)
    part = low.place / "parts" / f"{entry.hash}.part"
    await async_wait_until(lambda: part.exists() and part.stat().st_size == 2**20)
    return up


def test_interrupted_pull_resumes_after_restart(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            await blocked_pull(low, high)
            await low.world.end(low)
            before = high.data.blob_server.counters["blob_bytes"]
            await low.start()
            low.world.changed()
            assert await wait_for_holders([low, high], "model", 2) == [low, high]
            assert high.data.blob_server.counters["blob_bytes"] - before == len(DATA) - 2**20
            assert high.data.replica_actions.counters["placed"] == 1, "nobody had to ask it again"

    asyncio.run(run())


def test_pull_cancelled_by_drain_is_not_resumed(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            await blocked_pull(low, high)
            assert low.data.store.entry("model") is not None
            await low.admin("drain")
            low.data.members_changed()
            await async_wait_until(lambda: low.data.store.entry("model") is None)
            await async_wait_until(lambda: not list((low.place / "parts").iterdir()))

    asyncio.run(run())


def test_cordoned_node_refuses_placement(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            low.cordoned = True
            await high.take("model", DATA, replicas=2)
            with pytest.raises(Refused) as reported:
                await replica_request(high, low, "place")
            assert reported.value.code == "not_eligible"
            await async_wait_until(lambda: high.failed)
            await high.data.dispatch(RequestPlacement("model", (high.id,)))
            assert high.failed == ["request_placement: model: no node can take a copy"], "told once"
            low.cordoned = False
            await high.data.dispatch(RequestPlacement("model", (high.id,)))
            await wait_for_holders([low, high], "model", 2)

    asyncio.run(run())


def test_drop_is_refused_with_too_few_other_holders(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            await low.take("model", DATA, replicas=2)
            await wait_for_holders([low, high], "model", 2)
            with pytest.raises(DispatchError, match="1, 2 are needed"):
                await low.data.dispatch(DropReplica("model"))
            assert low.holds("model")

    asyncio.run(run())


def test_drop_is_refused_if_other_holder_lost_its_copy(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            entry = await low.take("model", DATA, replicas=1)
            low.tell(PlacementIntent("model", None))
            await high.take("model", DATA, replicas=1)
            await async_wait_until(lambda: len(low.data.holdings.live_holders(KEY)) == 2)
            high.data.store.quarantine(entry.hash)
            with contextlib.suppress(
                DispatchError
            ):  # said once, and the node may have tried by itself already
                await low.data.dispatch(DropReplica("model"))
            assert low.data.replica_actions.counters["drop_refused"]
            assert low.holds("model")

    asyncio.run(run())


def test_simultaneous_drops_of_two_holders_never_both_succeed(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            for turn in range(6):
                name = f"pair-{turn}"
                for station in (low, high):
                    await station.take(name, random_bytes(10, turn), replicas=1)
                key: Any = ("artifact", name)
                await async_wait_until(
                    lambda k=key: all(len(s.data.holdings.live_holders(k)) == 2 for s in (low, high))
                )
                drops = (s.data.dispatch(DropReplica(name)) for s in (low, high))
                await asyncio.gather(*drops, return_exceptions=True)
                assert low.holds(name) or high.holds(name)

    asyncio.run(run())


def test_migration_is_refused_if_sender_is_no_known_holder(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            with pytest.raises(Refused) as reported:
                await replica_request(high, low, "migrate")
            assert reported.value.code == "not_a_holder"
            await high.data.dispatch(MigrateBlob("model", low.id))
            assert not low.holds("model")

    asyncio.run(run())


def test_chain_takes_precedence_over_artifact_with_same_name(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            low.data.add_holding(Item("chain", "model", count=1))
            await high.take("model", DATA, replicas=2)
            await async_wait_until(lambda: ("chain", "model") in high.data.holdings.sorted_keys())
            await async_wait_until(lambda: high.data.holdings.counters["name_conflict"] > 0)
            assert high.data.holdings.key_of("model") == ("chain", "model")

    asyncio.run(run())


@pytest.mark.slow
def test_engine_gets_events_of_thousands_of_artifacts_without_loss(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            for at in range(2_000):
                low.data.own_holdings.add(Item("chain", f"c{at:04}", count=1))
            low.data.holdings_sync.schedule_push()
            low.data._own_holdings_changed()
            state = high.runtime.loop.state
            await async_wait_until(lambda: len(state.chains) == 2_000 == len(low.runtime.loop.state.led))
            assert all(chain.leader == low.id for chain in state.chains.values())
            assert high.runtime.stats()["events_dropped"] == 0

    asyncio.run(run())
