"""Synchronisation of holdings over real links: pushes, repair by summaries, and refusal of invalid data."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from agent.storage import holdings_sync
from agent.storage.holdings import Item
from agent.storage.holdings_sync import HoldingsSync
from discovery.errors import Refused, RemoteError
from discovery.identity import Identity
from tests.agent.storage.data_nodes import (
    DataNode,
    entry_for,
    is_in_step,
    random_bytes,
    running_nodes,
    wait_for_holders,
)
from tests.raw_rpc import raw, raw_stream
from tests.waiting import async_wait_until

DATA = random_bytes(5_000)
KEY: Any = ("artifact", "model")


def chain(name: str = "log") -> Item:
    return Item("chain", name, size=5, count=1)


def knows(station: DataNode, other: DataNode, name: str = "log") -> bool:
    return any(item.name == name for item in station.data.holdings.items_of(other.id))


def test_change_is_pushed_to_live_members_as_delta(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 4) as stations:
            first = stations[0]
            first.data.add_holding(chain())
            await async_wait_until(lambda: all(is_in_step(s, t) for s in stations for t in stations))
            asked = sum(s.data.holdings_sync.counters["asked"] for s in stations)
            for at in range(20):
                first.data.add_holding(chain(f"more-{at}"))
            await async_wait_until(lambda: all(knows(s, first, "more-19") for s in stations[1:]))
            first.data.remove_holding("chain", "log")
            await async_wait_until(lambda: not any(knows(s, first) for s in stations[1:]))
            assert sum(s.data.holdings_sync.counters["asked"] for s in stations) == asked, (
                "deltas, nobody had to ask"
            )
            assert first.data.holdings_sync.counters["pushes"] <= 3 * 4, "what comes together goes together"

    asyncio.run(run())


def test_lost_push_is_repaired_by_next_summary(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (one, two):
            one.data.add_holding(chain())
            await async_wait_until(lambda: is_in_step(two, one) and is_in_step(one, two))
            one.data.holdings_sync.schedule_push = lambda: None  # type: ignore[method-assign]
            one.data.add_holding(chain("lost"))
            await asyncio.sleep(0.05)
            assert not knows(two, one, "lost")
            two.data.handle_sync_note(one.id, one.data.sync_note())
            await async_wait_until(lambda: knows(two, one, "lost"))
            asked = two.data.holdings_sync.counters["asked"]
            two.data.handle_sync_note(one.id, one.data.sync_note())
            two.data.handle_sync_note(one.id, None)
            await asyncio.sleep(0.02)
            assert two.data.holdings_sync.counters["asked"] == asked, "nothing is news"

    asyncio.run(run())


def test_announcement_larger_than_frame_is_sent_in_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        monkeypatch.setattr(holdings_sync, "CHANGES_PER_FRAME", 100)
        async with running_nodes(tmp_path, 2) as (one, two):
            for at in range(1_000):
                one.data.own_holdings.add(chain(f"c{at:04}"))
            one.data.holdings_sync.schedule_push()
            await async_wait_until(lambda: len(two.data.holdings.items_of(one.id)) == 1_000)

    asyncio.run(run())


def test_invalid_summary_is_only_counted(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 1) as (station,):
            notes: list[Any] = [5, "x", [1], [1, 2, 3], {"a": 1}, [1, -1, "a"], [[], [], []]]
            for note in notes:
                station.data.handle_sync_note(7, note)
            assert station.data.holdings_sync.counters == {"bad_note": len(notes)}

    asyncio.run(run())


def test_holdings_are_exchanged_only_with_members(tmp_path: Path) -> None:
    from tests.agent.storage.test_artifact_requests import person

    async def run() -> None:
        async with running_nodes(tmp_path, 1) as (station,), person(station) as link:
            for work in (
                link.call(raw("holdings_changed"), {"version": [1, 1]}),
                anext(aiter(link.stream(raw_stream("holdings"), {}))),
                link.call(raw("confirm"), {"kind": "artifact", "name": "x", "head": ""}),
                link.call(raw("place"), {"kind": "artifact", "name": "x", "version": [1, 1]}),
                link.call(raw("migrate"), {"kind": "artifact", "name": "x", "version": [1, 1]}),
            ):
                with pytest.raises(Refused) as reported:
                    await work
                assert reported.value.code == "login"

    asyncio.run(run())


@pytest.mark.parametrize(
    "reported", [5, [], [[1, 1], "a", None, [["x"]]], [[1, 1], "0" * 32, None, [[["chain", 5]]]]]
)
def test_invalid_announcement_is_refused_counted_and_not_applied(tmp_path: Path, reported: Any) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (one, two):
            one.data.add_holding(chain())
            await async_wait_until(lambda: knows(two, one))
            link = await one.link_to(two.id)
            nonsense: list[Any] = [
                5,
                [],
                [[1, 1], "a", None, [["x"]]],
                [[1, 1], "0" * 32, None, [[["chain", 5]]]],
            ]
            for reported in nonsense:
                with pytest.raises(RemoteError):
                    await link.call(raw("holdings_changed"), {"version": [1, 1], "told": reported})
            assert two.data.holdings_sync.counters["bad_told"] == len(nonsense) and knows(two, one)

    asyncio.run(run())


def test_restarted_node_is_asked_again_and_keeps_its_artifacts(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            await low.take("model", DATA, replicas=2)
            await wait_for_holders([low, high], "model", 2)
            await low.world.end(high)
            assert low.data.holdings.leader(KEY) == low.id
            await high.start()
            low.world.changed()
            await wait_for_holders([low, high], "model", 2)
            assert low.data.holdings.leader(KEY) == high.id

    asyncio.run(run())


def test_version_without_authorized_put_is_rejected_and_valid_one_stays(tmp_path: Path) -> None:
    """A member claims a later version of a name, signed with its own key. The valid version stays in force."""
    stranger = Identity.from_seed(b"q" * 32)
    forged = entry_for("model", b"forged", replicas=2, at_ms=2_000, signer=stranger)

    def check_signer(signer: Any, put: Any) -> None:
        if signer.fingerprint == forged.put_by:
            raise Refused("unknown_key", "not an operator here")

    async def run() -> None:
        async with running_nodes(tmp_path, 4, check_signer=check_signer) as stations:
            true = await stations[0].take("model", DATA, replicas=2)
            holding = await wait_for_holders(stations, "model", 2)
            liar = next(s for s in reversed(stations) if s not in holding)
            liar.data.artifacts.check_put = lambda signer, put: None
            part = liar.data.store.partial_file(forged.hash, forged.size, _list(b"forged"))
            part.open()
            part.add_chunk(b"forged")
            liar.data.store.add_blob(part)
            liar.data.store.save_entry(forged)
            liar.data.artifacts.update_holding("model")
            honest = [s for s in stations if s is not liar]
            await async_wait_until(lambda: all(s.data.holdings.counters["void"] for s in holding))
            for station in holding:
                assert station.data.store.entry("model") == true
                assert station.data.holdings.holders(KEY) == sorted(s.id for s in holding)
            await holding[0].world.end(holding[0])
            await async_wait_until(lambda: sum(s.up and s.holds("model") for s in honest) == 2)
            for station in honest:
                if station.up:
                    assert station.data.store.entry("model") == true

    asyncio.run(run())


def _list(data: bytes) -> bytes:
    import hashlib

    return hashlib.sha256(data).digest()


def test_closed_sync_sends_no_requests(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (one, two):
            sync: HoldingsSync = one.data.holdings_sync
            await sync.close()
            one.data.add_holding(chain())
            sync.request_soon(two.id)
            await asyncio.sleep(0.05)
            assert not knows(two, one) and not sync._tasks

    asyncio.run(run())
