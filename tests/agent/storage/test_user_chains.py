"""User chains on several nodes: created by one node or by two, moved, appended to and read without loss."""

import asyncio
import base64
import contextlib
import hashlib
import itertools
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from agent.chain.replication import rendezvous, replicator
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.feed_writer import Draft
from agent.chain.replication.replicator import Replicator
from agent.programs.reconciler.tuning import EngineConfig
from agent.protocol.ops.message import NAMESPACE, build_op, decode_op, new_ulid
from agent.protocol.ops.op_args import APPEND_MAX_BYTES
from agent.storage import user_chains
from agent.storage.holder_score import HolderCandidate
from agent.storage.user_chains import UserChains, is_user_chain
from discovery import sshsig
from discovery.errors import Refused, Unreachable
from discovery.identity import Identity, id_text
from tests.agent.chain.chain_nodes import serve
from tests.agent.storage.data_nodes import MESH, OPERATOR, DataNode, NodeMesh, run, running_nodes
from tests.waiting import async_wait_until

BEGIN_S = 0.15
_moments = itertools.count(1_700_000_000_000)


class Peer:
    def __init__(self, id: int, present: bool) -> None:
        self.id, self.present = id, present


class ChainNode(DataNode):
    """Node that also holds user chains, in real files. Calls about chains go directly to the other node."""

    def __init__(self, world: NodeMesh, name: str, place: Path, config: EngineConfig, **more: Any) -> None:
        super().__init__(world, name, place, config, **more)
        self.apart: set[int] = set()

    async def start(self) -> None:
        self.place.mkdir(parents=True, exist_ok=True)
        self.store = FeedStore(self.place / "chains.db", self.identity, MESH)
        self.replicas = Replicator(self.store, me=self.id, members=self.peers, call=self.call)
        self.users = UserChains(
            self.replicas,
            me=self.id,
            mesh=MESH,
            members=self.peers,
            identify_signer=self.signed,
            name_of=lambda node: self.members()[node].name,
        )
        self.store.changed.subscribe(self.users.notify_readers)
        self.more = {**self.more, "chains": self.users}
        await super().start()
        self.users.begin(self.data)
        self.running = [asyncio.create_task(self.users.run()), asyncio.create_task(self.replicas.run())]

    async def close(self) -> None:
        for task in self.running:
            task.cancel()
        await asyncio.gather(*self.running, return_exceptions=True)
        await self.store.close()
        await super().close()

    def signed(self, signer: Any, op: Any, made: Any) -> str:
        return self.roll.authorize_key(signer.blob, None, 0).comment

    def members(self) -> dict[int, HolderCandidate]:
        seen = super().members()
        for node in self.apart:
            seen[node] = HolderCandidate(node, seen[node].name, live=False)
        return seen

    def peers(self) -> dict[int, Peer]:
        return {node: Peer(node, seen.live) for node, seen in self.members().items() if node != self.id}

    async def link_to(self, node: int) -> Any:
        if node in self.apart:
            raise Unreachable("cut off")
        return await super().link_to(node)

    async def call(self, member: Any, method: Any, params, timeout_s: float) -> Any:
        await asyncio.sleep(0)
        other = next(s for s in self.world.stations if s.id == member.id)
        if member.id in self.apart or not other.up:
            raise Unreachable("cut off")
        assert isinstance(other, ChainNode)
        return method.decode_response(await serve(other.replicas, method.name, params))

    def wants(self, keep: tuple[int, int | None] | None = None, **counts: int) -> None:
        """Sets a spec on this node. `keep` has the bytes and milliseconds to keep of each chain."""
        self.users.set_spec(counts, dict.fromkeys(counts, keep) if keep else None)
        self.data.set_replica_counts({("chain", name): count for name, count in counts.items()})

    async def append(self, chain: str, content: bytes, signer: Identity = OPERATOR, **changes: Any) -> Any:
        now_ms = next(_moments)
        message = build_op(
            "append",
            mesh=MESH,
            target=id_text(self.id),
            op_id=new_ulid(now_ms, os.urandom(10)),
            nonce="0" * 32,
            now_ms=now_ms,
            fields={"chain": chain, "sha256": hashlib.sha256(content).hexdigest()},
        )
        signature = sshsig.sign(message, signer, NAMESPACE)
        return await self.users.append(
            decode_op(message), message, signature, "ops1", changes.get("sent", content)
        )

    async def tail(self, chain: str, limit: int = 100) -> list[dict[str, Any]]:
        return [row async for row in self.users.tail(chain, limit)]

    async def texts(self, chain: str) -> list[str]:
        return [row["text"] for row in await self.tail(chain)]


@pytest.fixture(autouse=True)
def fast_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_chains, "BEGIN_DELAY_S", BEGIN_S)
    monkeypatch.setattr(user_chains, "CHECK_INTERVAL_S", 0.03)
    monkeypatch.setattr(user_chains, "COMMIT_TIMEOUT_S", 2.0)


@contextlib.asynccontextmanager
async def chain_nodes(tmp_path: Path, count: int, **wanted: int) -> AsyncIterator[list[ChainNode]]:
    async with running_nodes(tmp_path, count, kind=ChainNode) as stations:
        for station in stations:
            station.wants(**wanted)
        yield stations


def holders_of(stations: list[ChainNode], name: str = "log") -> list[ChainNode]:
    return [station for station in stations if station.up and station.users.holds(name)]


async def wait_for_holders(
    stations: list[ChainNode], count: int, name: str = "log", without: ChainNode | None = None
) -> list[ChainNode]:
    """Waits until exactly this many nodes hold the chain and all nodes know it. Returns the holders."""

    def so() -> bool:
        held = [station.id for station in holders_of(stations, name)]
        known = all(
            s.data.holdings.live_holders(("chain", name)) == held and not s.data.replica_actions.pulls()
            for s in stations
            if s.up
        )
        return known and len(held) == count and (without is None or without.id not in held)

    await async_wait_until(so, timeout_s=15.0)
    return holders_of(stations, name)


@pytest.mark.parametrize(
    ("name", "may"),
    [("log", True), ("0.a-b_c", True), ("admin", False), ("node/0011", False), ("", False), ("Log", False)],
)
def test_names_of_system_chains_are_not_user_chains(name: str, may: bool) -> None:
    assert is_user_chain(name) is may


def test_chain_without_holder_is_begun_by_one_node_and_copied_to_replica_count(tmp_path: Path) -> None:
    async def go() -> None:
        async with running_nodes(tmp_path, 4, kind=ChainNode) as stations:
            first = rendezvous.holders("log", [s.id for s in stations], 2)
            cordoned = next(s for s in stations if s.id == first[0])
            cordoned.cordoned = True
            for station in stations:
                station.wants(log=2)
            held = await wait_for_holders(stations, 2)
            assert [s.id for s in stations if s.users.counters["begun"]] == [first[1]]
            assert cordoned not in held
            await held[0].append("log", b"one")
            await async_wait_until(lambda: held[1].users.head("log") == held[0].users.head("log") != "")

    run(go)


def test_chain_begun_in_both_partitions_is_merged(tmp_path: Path) -> None:
    async def go() -> None:
        async with running_nodes(tmp_path, 2, kind=ChainNode) as (one, two):
            one.apart, two.apart = {two.id}, {one.id}
            one.world.changed()
            one.wants(log=2)
            two.wants(log=2)
            await async_wait_until(lambda: one.users.holds("log") and two.users.holds("log"))
            assert one.users.counters["begun"] == two.users.counters["begun"] == 1
            assert (await one.append("log", b"here")).recorded == "local"
            assert (await two.append("log", b"there")).recorded == "local"
            one.apart, two.apart = set(), set()
            one.world.changed()
            await wait_for_holders([one, two], 2)
            await async_wait_until(lambda: one.users.head("log") == two.users.head("log"))
            reported = await one.tail("log")
            assert [row["text"] for row in reported] == ["here", "there"] and reported == await two.tail(
                "log"
            )
            assert (await one.append("log", b"after")).recorded == "replicated"

    run(go)


def test_chain_of_drained_holder_moves_completely_and_continues_on_its_return(tmp_path: Path) -> None:
    async def go() -> None:
        async with chain_nodes(tmp_path, 3, log=2) as stations:
            held = await wait_for_holders(stations, 2)
            drained = held[0]
            for number in range(5):
                assert (await drained.append("log", b"%d" % number)).link.id == number + 1
            await drained.admin("drain")
            held = await wait_for_holders(stations, 2, without=drained)
            await async_wait_until(
                lambda: not drained.store.feeds("log")
            )  # its removal is announced before the records go
            with pytest.raises(Refused, match=f"{held[0].name}.* have one") as why:
                await drained.append("log", b"no")
            assert why.value.code == "not_held"
            for station in held:
                assert await station.texts("log") == list("01234")
            await drained.admin("resume")
            for station in stations:
                station.wants(log=3)
            await wait_for_holders(stations, 3)
            assert (await drained.append("log", b"5")).link.id == 6, "no number twice"
            for station in stations:
                await async_wait_until(lambda s=station: s.store.head_of("log", drained.store.pub).id == 6)
                assert await station.texts("log") == list("012345")
                assert all(feed.fork is None for feed in station.store.feeds("log"))

    run(go)


def test_node_appends_to_dropped_chain_only_after_its_own_records_are_back(tmp_path: Path) -> None:
    async def go() -> None:
        async with chain_nodes(tmp_path, 2, log=2) as (one, two):
            await wait_for_holders([one, two], 2)
            assert (await one.append("log", b"1")).recorded == "replicated"
            one.apart, two.apart = {two.id}, {one.id}
            assert (await one.append("log", b"2")).recorded == "local"
            await one.users.drop("log")
            one.apart, two.apart = set(), set()
            one.world.changed()
            await one.users.fetch("log", [two.id], lambda done, total: None)
            with pytest.raises(Refused) as why:
                await one.append("log", b"3")
            assert why.value.code == "unsettled" and await one.texts("log") == ["1"]

    run(go)


def test_node_that_begins_dropped_chain_again_continues_after_its_last_record(tmp_path: Path) -> None:
    async def go() -> None:
        async with chain_nodes(tmp_path, 2, log=1) as (one, two):
            (first,) = await wait_for_holders([one, two], 1)
            other = two if first is one else one
            await first.append("log", b"1")
            await other.users.fetch("log", [first.id], lambda done, total: None)
            await first.users.drop("log")
            await other.world.end(other)
            await async_wait_until(lambda: first.users.holds("log"))
            assert (await first.append("log", b"2")).link.id == 2
            await other.start()
            other.wants(log=1)
            other.world.changed()
            await async_wait_until(lambda: other.store.head_of("log", first.store.pub).id == 2)
            assert await other.texts("log") == ["1", "2"]
            assert all(feed.fork is None for s in (one, two) for feed in s.store.feeds("log"))

    run(go)


def test_copy_is_not_dropped_while_other_holder_lacks_a_record(tmp_path: Path) -> None:
    async def go() -> None:
        async with chain_nodes(tmp_path, 2, log=2) as (one, two):
            await wait_for_holders([one, two], 2)
            await one.append("log", b"both")
            head = one.users.head("log")
            assert head is not None and two.users.covers("log", head) and two.users.covers("log", "")
            one.apart, two.apart = {two.id}, {one.id}
            await one.append("log", b"here alone")
            grown = one.users.head("log")
            assert grown is not None and one.users.covers("log", head) and not two.users.covers("log", grown)
            for nonsense in ("x", "a:b:c", f"{id_text(one.id)}:1:00", f"{id_text(one.id)}:1", ":::", "²:²:²"):
                assert not one.users.covers("log", nonsense)
            assert not one.users.covers("other", "") and one.users.head("other") is None

    run(go)


def test_drop_by_operator_waits_until_copy_is_not_needed(tmp_path: Path) -> None:
    async def go() -> None:
        async with chain_nodes(tmp_path, 2, log=2) as stations:
            held = await wait_for_holders(stations, 2)
            await held[0].append("log", b"one")
            await held[0].admin("drop_replicas", chains=("log",))
            await async_wait_until(lambda: any("2 are needed" in why for why in held[0].failed))
            assert len(holders_of(stations)) == 2
            for station in stations:
                station.wants(log=1)
            (left,) = await wait_for_holders(stations, 1)
            assert await left.texts("log") == ["one"]

    run(go)


def test_refused_append_writes_nothing(tmp_path: Path) -> None:
    async def go() -> None:
        async with chain_nodes(tmp_path, 1, log=1) as (node,):
            await wait_for_holders([node], 1)
            big = bytes(APPEND_MAX_BYTES + 1)
            for content, changes, code in (
                (b"x", {"sent": b"y"}, "malformed"),
                (b"x", {"sent": None}, "malformed"),
                (big, {}, "too_large"),
            ):
                with pytest.raises(Refused) as why:
                    await node.append("log", content, **changes)
                assert why.value.code == code
            with pytest.raises(Refused, match="declare it in a") as why:
                await node.append("other", b"x")
            assert why.value.code == "not_held"
            assert not await node.tail("log")
            assert (await node.append("log", big[1:])).link.id == 1, "the largest there may be"

    run(go)


def test_record_is_verified_only_with_authorized_signature_of_its_content(tmp_path: Path) -> None:
    async def go() -> None:
        async with chain_nodes(tmp_path, 1, log=1, other=1) as (node,):
            await wait_for_holders([node], 1)
            await wait_for_holders([node], 1, "other")
            await node.append("log", b"\xff\x00")
            stranger = Identity.from_seed(b"s" * 32)
            await node.append("log", b"stranger", stranger)
            await node.append("other", b"elsewhere")
            (stored,) = node.store.records("other")
            body = dict(stored.record.body or {})
            body["by"] = "boss"
            drafts = [
                body,
                {**body, "content": b"else"},
                {**body, "message": b"{}", "op_id": 7},
                {"content": "no bytes"},
                {},
            ]
            await node.store.append_all("log", [Draft("append", one, at_ms=2**50) for one in drafts])
            await node.store.append("log", "append", {**body, "hlc": ["x"]}, at_ms=2**50)
            reported = await node.tail("log")
            assert [row["verified"] for row in reported].count(True) == 1
            good = next(row for row in reported if row["verified"])
            assert base64.b64decode(good["base64"]) == b"\xff\x00" and good["by"] == "ops1"
            assert {"at_ms", "node", "op_id", "by", "verified"} <= set.intersection(*map(set, reported))
            assert (
                len(reported) == 8
                and await node.tail("log", 2) == reported[-2:]
                and not await node.tail("log", 0)
            )

    run(go)


def test_follower_gets_each_record_once_and_error_after_drop(tmp_path: Path) -> None:
    async def go() -> None:
        async with chain_nodes(tmp_path, 2, log=2) as (one, two):
            await wait_for_holders([one, two], 2)
            await one.append("log", b"0")
            await async_wait_until(lambda: one.users.head("log") == two.users.head("log"))
            seen: list[str] = []

            async def follow() -> None:
                async for row in two.users.tail("log", 10, follow=True):
                    seen.append(row["text"])

            task = asyncio.create_task(follow())
            await async_wait_until(lambda: seen == ["0"])
            await one.append("log", b"1")
            await async_wait_until(lambda: len(seen) == 2)
            await two.append("log", b"2")
            await async_wait_until(lambda: len(seen) == 3)
            assert seen == ["0", "1", "2"]
            await two.users.drop("log")
            with pytest.raises(Refused, match="this node has no copy"):
                await asyncio.wait_for(task, 60)

    run(go)


def test_spec_chain_without_holder_shows_reason_for_wait(tmp_path: Path) -> None:
    async def go() -> None:
        async with running_nodes(tmp_path, 2, kind=ChainNode) as (one, two):
            one.cordoned = two.cordoned = True
            one.wants(log=2, admin=3)
            why = "no node can take it: 2 accepting no new copies"
            assert one.users.chains_without_holders() == {"log": (2, why)}
            one.cordoned = False
            assert one.users.chains_without_holders()["log"][1].startswith(
                f"{one.name} creates it when the list of members has not changed"
            )
            await async_wait_until(lambda: one.users.holds("log"))
            assert one.users.chains_without_holders() == {}

    run(go)


def size_of(station: ChainNode) -> int:
    return station.users.size("log")


@pytest.mark.slow
def test_chain_is_cut_at_size_limit_and_new_holder_gets_the_rest(tmp_path: Path) -> None:
    async def go() -> None:
        async with chain_nodes(tmp_path, 3) as stations:
            keep = (40_000, None)
            for station in stations:
                station.wants(keep, log=2)
            one, two = held = await wait_for_holders(stations, 2)
            await one.append("log", b"of another writer")
            for number in range(40):
                await two.append("log", b"%03d" % number + bytes(2000).replace(b"\0", b"."))
            await async_wait_until(lambda: one.users.head("log") == two.users.head("log"))
            await async_wait_until(lambda: all(size_of(station) <= keep[0] for station in held))
            assert one.store.checksum("log") == two.store.checksum("log")
            kept = await one.tail("log")
            assert len(kept) < 41 and kept[0]["gone"] is True and "gone" not in kept[1]
            assert kept[-1]["text"].startswith("039") and all(row["verified"] for row in kept)
            assert "gone" not in (await one.tail("log", 3))[0], "nobody asked for older ones"
            for station in stations:
                station.wants(keep, log=3)
            await wait_for_holders(stations, 3)
            [fresh] = [station for station in stations if station not in held]
            assert fresh.users.head("log") == one.users.head("log") and not fresh.store.missing("log")
            assert (await fresh.tail("log"))[-1] == kept[-1] and (await fresh.tail("log"))[0]["gone"]
            assert (await fresh.append("log", b"goes on")).recorded == "replicated"
            await async_wait_until(lambda: len({station.users.head("log") for station in stations}) == 1)
            for station in stations:
                head = station.users.head("log") or ""
                assert all(other.users.covers("log", head) for other in stations)
                assert await station.store.scrub(10**6) == [] and station.store.problems == []
            await fresh.close()
            await fresh.start()
            assert fresh.users._retention["log"] == keep, "also while no spec is known yet"

    run(go)


def test_expired_records_are_deleted_except_the_newest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(user_chains, "AGE_CHECK_INTERVAL_S", 0.05)

    async def go() -> None:
        async with chain_nodes(tmp_path, 1, log=1) as (one,):
            await wait_for_holders([one], 1)
            for number in range(5):
                await one.append("log", b"%d" % number)
            assert await one.texts("log") == list("01234")
            one.wants((1 << 20, 1), log=1)
            await async_wait_until(lambda: one.users.counters["cut"] == 4)
            assert await one.texts("log") == ["4"]
            one.wants((1 << 20, None), log=1)
            await one.append("log", b"5")
            [newest], [first, last] = await one.tail("log", 1), await one.tail("log", 2)
            assert first["gone"] is True and "gone" not in {**newest, **last}

    run(go)


@pytest.mark.slow
def test_returning_holder_does_not_wait_for_deleted_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicator, "REPAIR_INTERVAL_S", 0.05)
    monkeypatch.setattr(replicator, "TICK_S", 0.05)

    async def go() -> None:
        async with chain_nodes(tmp_path, 3, log=3) as stations:
            one, two, away = await wait_for_holders(stations, 3)
            for number in range(5):
                await one.append("log", b"%d" % number)
            await async_wait_until(lambda: len({station.users.head("log") for station in stations}) == 1)
            away.apart, one.apart, two.apart = {one.id, two.id}, {away.id}, {away.id}
            one.world.changed()
            await async_wait_until(lambda: not away.replicas._present)
            for number in range(5, 20):
                await one.append("log", b"%d" % number)
            await async_wait_until(lambda: one.users.head("log") == two.users.head("log"))
            for station in (one, two):
                assert await station.store.retain("log", keep_bytes=4000, keep_ms=10**9) > 10
            away.apart = one.apart = two.apart = set()
            one.world.changed()
            await async_wait_until(lambda: away.users.head("log") == one.users.head("log"))
            await async_wait_until(lambda: not away.store.missing("log"))
            texts = await away.texts("log")
            assert texts[:5] == list("01234") and texts[-1] == "19" and len(texts) < 20, (
                "it keeps what it had"
            )
            head = one.users.head("log")
            assert head is not None and away.users.covers("log", head)
            assert [row["missing"] for row in away.replicas.rows()] == [0]

    run(go)


@pytest.mark.parametrize("note", ["kept", "damaged"])
def test_held_chains_survive_restart(tmp_path: Path, note: str) -> None:
    async def go() -> None:
        async with chain_nodes(tmp_path, 1, log=1) as (node,):
            await wait_for_holders([node], 1)
            await node.append("log", b"one")
            if note == "damaged":
                await node.store.write_note(user_chains.STATE_KEY, b"\xc1")
            await node.close()
            await node.start()
            assert node.users.holds("log") and node.data.own_holdings.held.items[("chain", "log")]
            assert (await node.append("log", b"two")).link.id == 2
            assert await node.texts("log") == ["one", "two"]

    run(go)
