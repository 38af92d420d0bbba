"""A node's journal is with its holders: they tell its last minutes, and give back what it lost."""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.chain import Failed, Journal
from agent.chain.journal.postmortem import fold_postmortem
from agent.chain.record import DISPATCHED, Record, encode, record_hash, sign
from agent.chain.replication import rendezvous, replicator
from agent.chain.replication.feed_reader import FetchRequest
from agent.chain.replication.journal_feed import JournalFeed
from agent.chain.verify import RecordRef, RecordRun
from agent.protocol.ops.message import build_op, new_ulid
from discovery.errors import Refused
from discovery.identity import Identity, id_text
from tests.agent.chain.chain_nodes import LIMIT_S, Net, Node, Peer, mesh
from tests.agent.chain.chain_records import NODES, NOW_MS
from tests.waiting import async_wait_until


def forged(identity: Identity, number: int) -> tuple[bytes, bytes]:
    blob = encode(
        Record(id=number, kind="event", emitted_at_ms=1, disposition=DISPATCHED, prev=bytes(32), body={})
    )
    return blob, sign(record_hash(blob), identity.sign)


def test_last_minutes_of_a_node_that_burnt_down_are_read_from_its_holders(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 5) as (net, nodes):
            lost = nodes[2]
            chain = lost.chain
            for n in range(10):
                lost.journal.append(
                    "action.start_daemon", {"daemon": f"d{n}"}, Failed("no such file"), at_ms=NOW_MS + n
                )
            lost.journal.append("node.vitals", {"cpu": 0.97, "mem": 0.5, "disk": 2.0}, at_ms=NOW_MS + 20)
            lost.journal.append(
                "daemon.changed", {"name": "web", "state": "running", "pid": 7}, at_ms=NOW_MS + 21
            )
            lost.journal.append("daemon.changed", {"name": "old", "state": "running"}, at_ms=NOW_MS + 21)
            lost.journal.append("daemon.changed", {"name": "old", "state": "gone"}, at_ms=NOW_MS + 22)
            moved = {"from": "alive", "to": "degraded", "reason": "cpu over 95 %", "by": None, "op_id": None}
            lost.journal.append("node.state_changed", moved, at_ms=NOW_MS + 23)
            lost.journal.flush()
            keepers = rendezvous.holders(chain, [n.identity.id for n in nodes])
            assert len(keepers) == 3 and lost.identity.id not in keepers
            await net.tick()
            await async_wait_until(
                lambda: all(
                    net.nodes[n].store.checksum(chain) == lost.replicas._source(chain).checksum(chain)
                    for n in keepers
                ),
                step_s=0.005,
            )
            assert [n.identity.id for n in nodes if chain in n.store.chains()] == [
                n.identity.id for n in nodes if n.identity.id in keepers
            ]
            net.down.add(lost.identity.id)
            net.now_ms += 5000
            for node in nodes:
                if node is lost:
                    continue
                page = await node.replicas.postmortem(lost.identity.id)
                assert page["source"] in {id_text(n) for n in keepers}
                assert page["age_ms"] == 4977
                box = page["page"]
                assert box["trail"][-1] == {**moved, "at_ms": NOW_MS + 23}
                assert [f["target"] for f in box["failures"]] == [f"d{n}" for n in range(10)]
                assert box["failures"][0]["reason"] == "no such file"
                assert box["vitals"] == {"at_ms": NOW_MS + 20, "cpu": 0.97, "mem": 0.5, "disk": None}
                assert [(d["name"], d["state"], d["pid"]) for d in box["daemons"]] == [("web", "running", 7)]
            with pytest.raises(Refused) as refused:
                await nodes[0].replicas.postmortem(99)
            assert refused.value.code == "unknown"

    asyncio.run(scenario())


def test_last_commands_of_a_node_are_in_words() -> None:
    def accepted(number: int, **body: Any) -> Record:
        return Record(
            id=number,
            kind="control.op",
            emitted_at_ms=NOW_MS + number,
            disposition=DISPATCHED,
            prev=bytes(32),
            body={"operator": "ops1", **body},
        )

    fields = {"mesh": "lab", "target": "0" * 16, "op_id": new_ulid(NOW_MS, bytes(10)), "nonce": "0" * 32}
    restart = build_op("restart", **fields, now_ms=NOW_MS, fields={"name": "unit:nginx.service"})
    many = [accepted(number, op="drain") for number in range(1, 12)]
    found = fold_postmortem(
        [
            *many,
            accepted(12, op="run", command="apt-get upgrade"),
            accepted(13, op="restart", message=restart),
            accepted(14, op="maintenance_enter", message=b"of a newer version"),
        ]
    ).commands
    assert len(found) == 10 and found[-3] == {
        "at_ms": NOW_MS + 12,
        "by": "ops1",
        "text": "run apt-get upgrade",
        "undo_at_ms": None,
    }
    assert [row["text"] for row in found[-2:]] == ["restart unit:nginx.service", "maintenance enter"]


def test_journal_with_damaged_and_cut_records_is_followed_all_the_same(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (net, [one, two]):
            for n in range(50):
                one.journal.append("event", {"n": n}, at_ms=n)
            one.journal.flush()
            await net.tick()
            await async_wait_until(
                lambda: two.store.head_of(one.chain, one.identity.pub).id == 50, step_s=0.005
            )
            one.journal._file.writer.db.execute("UPDATE records SET blob = x'01' WHERE id = 50")
            one.journal.verify(repair=True)
            one.journal.append_blocking("after")
            await net.tick()
            await async_wait_until(
                lambda: two.store.head_of(one.chain, one.identity.pub).id == 52, step_s=0.005
            )
            kept = [s.record for s in two.store.records(one.chain)]
            assert [r.id for r in kept] == list(range(1, 53))
            assert [r.kind for r in kept[-2:]] == ["chain.damage", "after"]
            assert two.store.counters["forks"] == 0 and two.store.missing() == []
            late = net.add(NODES[2])
            await late.replicas.sync(Peer(one.identity.id), one.chain)
            assert [s.record.id for s in late.store.records(one.chain)] == [*range(1, 50), 51, 52]
            assert late.store.missing() == []

    asyncio.run(scenario())


def test_newest_of_the_journal_is_with_its_holders_before_the_next_tick(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicator, "TICK_S", 3600.0)

    async def scenario() -> None:
        async with mesh(tmp_path, 3) as (net, [one, two, three]):
            running = asyncio.create_task(one.replicas.run())
            await asyncio.sleep(0)
            for n in range(20):
                one.journal.append("failure.daemon", {"n": n}, Failed("it burns"))
            ours = one.identity.pub
            await async_wait_until(
                lambda: all(node.store.head_of(one.chain, ours).id == 20 for node in (two, three)),
                step_s=0.005,
            )
            assert net.calls.count("chain_push") <= 4, "all of them together"
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
            one.journal.append_blocking("event")
            assert one.replicas._journal_push_timer is None, "who has stopped tells nobody"

    asyncio.run(scenario())


def test_journal_that_was_deleted_goes_on_for_its_holders(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (net, [one, two]):
            for n in range(9):
                one.journal.append("event", {"n": n}, at_ms=n)
            one.journal.flush()
            await net.tick()
            await async_wait_until(
                lambda: two.store.head_of(one.chain, one.identity.pub).id == 9, step_s=0.005
            )
            await async_wait_until(lambda: not one.replicas._pushing, step_s=0.005)
            one.journal.close()
            for path in one.place.glob("journal.db*"):
                path.unlink()
            one.journal = Journal(
                one.place / "journal.db", one.identity, now_ms=one.now_ms, wrote_before=True
            )
            assert "the file was missing" in one.journal.problems[0] and one.journal.verify().ok
            one.replicas._journal = JournalFeed(one.journal, one.identity.pub, one.chain)
            one.journal.append_blocking("after")
            async with asyncio.timeout(LIMIT_S):
                while two.store.head_of(one.chain, one.identity.pub) != one.journal.committed:
                    await net.tick()
                    await asyncio.sleep(0.01)
            kept = [s.record for s in two.store.records(one.chain)]
            assert [r.kind for r in kept] == ["event"] * 9 + ["chain.damage", "after"]
            assert two.store.counters["forks"] == 0 and two.store.missing() == []
            (row,) = [row for row in two.replicas.rows() if row["chain"] == one.chain]
            assert row["records"] == 11

    asyncio.run(scenario())


def test_records_that_a_journal_lost_come_back_from_a_holder(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (net, [one, two]):
            for n in range(80):
                one.journal.append("event", {"n": n}, at_ms=n)
            one.journal.flush()
            await net.tick()
            await async_wait_until(
                lambda: two.store.head_of(one.chain, one.identity.pub).id == 80, step_s=0.005
            )
            one.journal._file.writer.db.execute("UPDATE records SET blob = x'01' WHERE id IN (20, 21, 80)")
            one.journal._file.writer.db.execute("DELETE FROM records WHERE id = 50")
            one.journal.verify(repair=True)
            one.journal.append_blocking("after")
            assert one.journal.missing() == [(20, 21), (50, 50), (80, 80)]
            foreign = forged(two.identity, 50)
            assert await one.journal.fill([foreign, (b"", b"")]) == 0
            one.replicas._repaired_at -= 10
            await net.tick()
            await async_wait_until(lambda: one.journal.missing() == [], step_s=0.005)
            assert one.replicas.counters["journal_mended"] == 4
            assert [r.body for r in one.journal.tail(200) if r.kind == "event"] == [
                {"n": n} for n in range(80)
            ]
            assert one.journal.verify().ok, one.journal.verify().damage
            one.journal.flush()
            await net.tick()
            await async_wait_until(
                lambda: two.store.checksum(one.chain) == one.replicas._source(one.chain).checksum(one.chain),
                step_s=0.005,
            )
            one.journal.close()
            one.journal = Journal(one.place / "journal.db", one.identity)
            assert one.journal.problems == []

    asyncio.run(scenario())


def test_holders_are_agreed_upon_and_few_move_when_a_node_goes() -> None:
    nodes = list(range(1, 41))
    chains = [rendezvous.node_chain(n) for n in nodes]
    before = {chain: rendezvous.holders(chain, nodes) for chain in chains}
    assert before == {chain: rendezvous.holders(chain, reversed(nodes)) for chain in chains}
    assert all(
        len(held) == 3 and chain not in map(rendezvous.node_chain, held) for chain, held in before.items()
    )
    after = {chain: rendezvous.holders(chain, [n for n in nodes if n != 7]) for chain in chains}
    for chain, held in before.items():
        assert set(held) - {7} <= set(after[chain])
    assert rendezvous.holders("notes", [5], 3) == [5]


def test_fold_of_a_chain_keeps_little_however_long_it_is() -> None:
    def long() -> Any:
        for n in range(20_000):
            yield Record(
                id=n,
                kind="action.pull_replica",
                emitted_at_ms=n,
                disposition=Failed("x" * 50),
                prev=bytes(32),
            )

    box = fold_postmortem(long())
    assert box.records == 20_000 and len(box.failures) == 256 and box.failures[-1]["at_ms"] == 19_999
    assert len(msgspec.msgpack.encode(box)) < 64 * 1024


async def restarted(net: Net, node: Node, journal: bytes | None = None) -> Node:
    """Starts a node again; with `journal` from that old copy of its journal's file."""
    await node.close()
    if journal is not None:
        (node.place / "journal.db").write_bytes(journal)
    return net.add(node.identity)


async def written(net: Net, node: Node, kind: str, count: int, holders: list[Node]) -> None:
    """Appends records to a journal, and waits until these holders have its newest one."""
    for n in range(count):
        node.journal.append(kind, {"n": n})
    node.journal.flush()
    await net.tick()
    pub = node.identity.pub
    await async_wait_until(
        lambda: all(h.store.head_of(node.chain, pub) == node.journal.committed for h in holders), step_s=0.005
    )


@pytest.mark.parametrize("since_restore", [3, 20, 40])
@pytest.mark.parametrize("is_frozen", [False, True])
def test_journal_that_was_restored_from_a_snapshot_goes_on_for_its_holders(
    tmp_path: Path, since_restore: int, is_frozen: bool
) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 3) as (net, [one, two, three]):
            await written(net, one, "common", 10, [two, three])
            await one.close()
            snapshot = (one.place / "journal.db").read_bytes()
            one = net.add(one.identity)
            await written(net, one, "lost", 20, [two, three])
            one = await restarted(net, one, snapshot)
            for n in range(since_restore):
                one.journal.append_blocking("early", {"n": n})
            for holder in (two, three) if is_frozen else ():
                runs = one.replicas._source(one.chain).fetch_spans(
                    one.chain, one.identity.pub, [(11, 11)], 999
                )
                await holder.store.merge(one.chain, runs, durable=False)
                assert holder.store.forked_feeds()
            proof = two.store.fetch(
                one.chain, [FetchRequest(one.identity.pub, RecordRef(30, bytes(32)))], 999
            ).runs
            await written(net, one, "early", 1, [two, three])
            await written(net, one, "new", 2, [two, three])
            assert one.journal.committed.id == max(30, 11 + since_restore) + 3
            assert one.journal.verify().ok and not one.journal.problems

            await two.store.merge(one.chain, proof, durable=False)  # from a holder that stays frozen
            one, two = await restarted(net, one), await restarted(net, two)
            late = net.add(NODES[3])
            await written(net, one, "new", 1, [two, three, late])
            for holder in (two, three, late):
                kinds = [stored.record.kind for stored in holder.store.records(one.chain)]
                assert (
                    kinds[-4:] == ["chain.damage", "new", "new", "new"] and kinds.count("chain.damage") == 1
                )
                assert not (
                    holder.store.forked_feeds() or holder.store.missing() or await holder.store.scrub()
                )
            assert three.store.counters["forks"] == is_frozen
            assert [row["missing"] for row in one.replicas.rows() if row["own"]] == [0]

    asyncio.run(scenario())


def test_fork_is_ended_only_for_and_by_a_record_with_the_writers_signature(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (net, [one, two]):
            await written(net, one, "common", 5, [two])
            pub, start = one.identity.pub, RecordRef(0, bytes(32))
            await JournalFeed(one.journal, pub, one.chain).end_fork(
                [RecordRun(pub, start, [forged(two.identity, 99)])]
            )
            assert one.journal.head.id == 5
            await two.store.merge(
                one.chain, [RecordRun(pub, start, [forged(one.identity, 5)])], durable=False
            )
            await one.journal.resume_above(5)
            ((_, blob, sig),) = one.journal.rows(6, 6, 1)
            for signature, is_frozen in ((sign(record_hash(blob), two.identity.sign), True), (sig, False)):
                await two.store.merge(one.chain, [RecordRun(pub, start, [(blob, signature)])], durable=False)
                assert bool(two.store.forked_feeds()) is is_frozen

    asyncio.run(scenario())
