"""Chains on several nodes end alike, whatever was cut off, restarted, damaged or forked meanwhile."""

import asyncio
import contextlib
import random
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.chain.hlc import Stamp
from agent.chain.journal.postmortem import VITALS_KIND
from agent.chain.replication import feed_server
from agent.chain.replication.feed_writer import Draft
from agent.chain.replication.replicator import ADMIN, QUIET_JOURNAL_PUSH_S
from agent.system.runtime import ticker
from discovery import sshsig
from discovery.errors import Refused, RemoteError, Unreachable
from discovery.identity import id_text
from tests.agent.chain.chain_nodes import Net, Peer, alike, mesh, serve
from tests.agent.chain.chain_records import GENESIS, NODES, NOW_MS, OPS1, OPS2, fingerprint, mesh_op, node_op
from tests.waiting import async_wait_until


def test_partition_with_ops_on_both_sides_heals_to_one_state(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 4) as (net, nodes):
            one, two, _three, _four = nodes
            await net.tick()
            await one.commit(
                mesh_op("grant_operator", {"line": GENESIS[1].replace("ops2", "b2")}, 1, one.identity)
            )
            await async_wait_until(lambda: alike(nodes), step_s=0.005)
            net.sides = [{one.identity.id, two.identity.id}]
            await net.tick()
            for n in range(2, 12):
                net.now_ms += 3
                left, right = nodes[n % 2], nodes[2 + n % 2]
                await left.commit(node_op("cordon", n, NODES[n % 5], net.now_ms))
                await right.commit(
                    node_op("uncordon" if n % 3 else "drain", 100 + n, NODES[n % 5], net.now_ms)
                )
            assert not alike(nodes)
            states = {msgspec.msgpack.encode(node.admin.state()) for node in nodes}
            assert len(states) > 1
            net.sides = []
            began = asyncio.get_running_loop().time()
            await net.tick()
            net.gossip()
            await async_wait_until(lambda: alike(nodes), step_s=0.005)
            assert asyncio.get_running_loop().time() - began < 10
            states = {msgspec.msgpack.encode(node.admin.state()) for node in nodes}
            assert len(states) == 1

    asyncio.run(scenario())


def test_operator_revoked_while_cut_off_keeps_signing_and_is_void_everywhere(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 3) as (net, nodes):
            one, _two, three = nodes
            seen = await one.commit(node_op("cordon", 1, NODES[3]), OPS2, "ops2")
            await async_wait_until(lambda: alike(nodes), step_s=0.005)
            net.sides = [{three.identity.id}]
            last = one.admin.last_position(fingerprint(OPS2))
            assert last is not None and last.stamp == seen.stamp
            net.now_ms += 50
            named = [last.wall_ms, last.counter, id_text(last.node), last.number]
            args = {"fingerprint": fingerprint(OPS2), "last": named}
            for n in range(5):
                net.now_ms += 5
                kept_on = await three.commit(node_op("drain", 10 + n, NODES[n % 3], net.now_ms), OPS2, "ops2")
                assert kept_on.recorded == "local"
                if n == 3:
                    await one.commit(mesh_op("revoke_operator", args, 2, one.identity, net.now_ms))
            assert three.admin.state().nodes.keys() > one.admin.state().nodes.keys()
            net.sides = []
            net.gossip()
            await async_wait_until(lambda: alike(nodes), step_s=0.005)
            for node in nodes:
                state = node.admin.state()
                assert list(state.nodes) == [id_text(NODES[3].id)]
                void = [verdict for _, verdict in await node.admin.verdicts() if verdict]
                assert len(void) == 5 and all(v.code == "revoked" for v in void)
                with pytest.raises(Refused) as refused:
                    await node.commit(node_op("drain", 99, NODES[1], net.now_ms), OPS2)
                assert refused.value.code == "revoked"

    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_whatever_is_cut_restarted_and_committed_meanwhile_all_nodes_end_alike(
    tmp_path: Path, seed: int
) -> None:
    dice = random.Random(seed)

    async def scenario() -> None:
        async with mesh(tmp_path, 4) as (net, _nodes):
            for n in range(1, 51):
                net.now_ms += dice.randrange(40)
                who = dice.choice(NODES[:4])
                chance = dice.random()
                if chance < 0.1:
                    net.sides = [set(dice.sample([i.id for i in NODES[:4]], 2))] if not net.sides else []
                elif chance < 0.2:
                    await net.nodes[who.id].close()
                    net.add(who)
                elif chance < 0.3:
                    net.gossip()
                    await net.tick()
                else:
                    verb = dice.choice(("cordon", "uncordon", "drain", "resume", "kill"))
                    message = node_op(verb, n, dice.choice(NODES), net.now_ms)
                    await net.nodes[who.id].commit(message, dice.choice((OPS1, OPS2)), "x")
            net.sides = []
            last = list(net.nodes.values())
            await net.tick()
            while not alike(last):
                net.gossip()
                await async_wait_until(lambda: not any(node.replicas._syncing for node in last), step_s=0.005)
            states = {msgspec.msgpack.encode(node.admin.state(), order="deterministic") for node in last}
            assert len(states) == 1
            assert len(await last[0].admin.verdicts()) > 20
            for node in last:
                assert node.store.counters["forks"] == 0 and node.store.missing() == []
                assert node.store.problems == []

    asyncio.run(scenario())


def test_only_members_are_answered(tmp_path: Path) -> None:
    class Outside:
        class login:
            node = None

    class Member:
        class login:
            node = 7

    async def scenario() -> None:
        async with mesh(tmp_path, 1) as (_, [one]):
            for method, handle in one.replicas.methods().items():
                with pytest.raises(Refused) as refused:
                    await handle(Outside(), {"chain": "admin"})
                assert refused.value.code == "login", method
            assert await one.replicas.methods()["chain_vectors"](Member(), {"chain": "admin"}) == {
                "heads": [],
                "more": False,
            }

    asyncio.run(scenario())


@pytest.mark.slow
def test_late_joiner_catches_up_over_a_link_that_breaks_in_bounded_frames(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed_server, "PULL_BYTES", 20_000)
    monkeypatch.setattr(feed_server, "HEADS_PER_FRAME", 2)

    async def scenario() -> None:
        async with mesh(tmp_path, 3) as (net, nodes):
            for node in nodes:
                await node.store.append_all(
                    ADMIN, [Draft("n", {"n": n, "pad": "x" * 100}) for n in range(400)]
                )
            for other in nodes[1:]:
                await nodes[0].replicas.sync(Peer(other.identity.id), ADMIN)
            late = net.add(NODES[3])
            net.largest = 0
            breaks = iter([False, False, False, False, True, False, False, True])
            net.tear = lambda: next(breaks, False)
            tries = 0
            while not alike([nodes[0], late]):
                tries += 1
                with contextlib.suppress(Unreachable):
                    await late.replicas.sync(Peer(NODES[0].id), ADMIN)
            assert tries == 3
            assert net.calls.count("chain_pull") < 2 * (1200 * 260 // 20_000) + 10
            assert net.largest < 22_000
            assert await late.store.scrub(10**6) == []
            assert len(list(late.store.records(ADMIN))) == 1200

    asyncio.run(scenario())


def test_member_that_was_away_is_pulled_from_as_soon_as_it_is_back(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (net, [one, two]):
            net.down.add(two.identity.id)
            await one.replicas.tick()
            await one.commit(node_op("cordon", 1, NODES[3]))
            net.down.clear()
            await net.tick()
            await async_wait_until(lambda: alike([one, two]), step_s=0.005)

    asyncio.run(scenario())


def test_node_set_back_to_an_old_disk_takes_up_its_own_later_records(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (net, [one, two]):
            await one.commit(node_op("cordon", 1, NODES[3]))
            await one.store.flush()
            await one.close()
            saved = {file: file.read_bytes() for file in one.place.iterdir()}
            one = net.add(NODES[0])
            for n in range(2, 6):
                await one.commit(node_op("cordon", n, NODES[3]))
            await async_wait_until(lambda: alike([one, two]), step_s=0.005)
            await one.close()
            for file in one.place.iterdir():
                file.unlink()
            for file, content in saved.items():
                file.write_bytes(content)
            one = net.add(NODES[0])
            assert one.store.head_of(ADMIN, one.identity.pub).id == 1
            printed = await one.commit(node_op("cordon", 9, NODES[3]))
            assert printed.link.id == 6
            await async_wait_until(lambda: alike([one, two]), step_s=0.005)
            assert two.store.counters["forks"] == one.store.counters["forks"] == 0

    asyncio.run(scenario())


def test_fork_is_traced_and_told_to_everybody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed_server, "TRACE_RECORDS", 4)

    async def scenario() -> None:
        async with mesh(tmp_path, 3) as (net, nodes):
            one, two, _three = nodes
            clone = Net(tmp_path / "clone").add(NODES[4])
            forked = net.add(NODES[4])
            await forked.store.append_all(ADMIN, [Draft("n", {"hlc": [NOW_MS, n]}) for n in range(5)])
            await clone.store.append_all(
                ADMIN, [Draft("n", {"hlc": [NOW_MS, n]}, at_ms=NOW_MS) for n in range(5)]
            )
            same = clone.store.checksum(ADMIN) == forked.store.checksum(ADMIN)
            assert same, "the clone has the same beginning"
            await forked.store.append_all(ADMIN, [Draft("mine", {"hlc": [NOW_MS, n]}) for n in range(5, 20)])
            await clone.store.append_all(ADMIN, [Draft("its", {"hlc": [NOW_MS, n]}) for n in range(5, 22)])
            await one.replicas.sync(Peer(NODES[4].id), ADMIN)
            net.nodes[NODES[4].id] = clone
            await two.replicas.sync(Peer(NODES[4].id), ADMIN)
            net.down.add(NODES[4].id)
            for _ in range(3):
                net.gossip()
                await async_wait_until(lambda: not any(n.replicas._syncing for n in nodes), step_s=0.005)
            for node in nodes:
                assert node.store.heads(ADMIN)[NODES[4].pub].fork == 6
                assert any(
                    "two records 6, because" in node.store.fork_problem(f) for f in node.store.forked_feeds()
                )
            await clone.close()
            net.nodes[NODES[4].id] = forked

    asyncio.run(scenario())


def test_damage_is_mended_from_whichever_member_has_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (_net, [one, two]):
            for n in range(1, 6):
                await one.commit(node_op("cordon", n, NODES[n % 5]))
            await async_wait_until(lambda: alike([one, two]), step_s=0.005)
            state = one.admin.state()
            await one.store._jobs.run(
                lambda: one.store._quarantine(ADMIN, one.identity.pub, 3, "found altered"), False
            )
            assert one.store.missing(ADMIN)
            one.replicas._repaired_at -= 10
            await one.replicas.tick()
            await async_wait_until(lambda: not one.store.missing(ADMIN), step_s=0.005)
            assert one.admin.state() == state
            assert one.store.problems and alike([one, two])

    asyncio.run(scenario())


def test_nonsense_from_a_member_is_refused_and_changes_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (_net, [one, two]):
            await one.commit(node_op("cordon", 1, NODES[3]))
            for method in ("chain_vectors", "chain_pull", "chain_push", "chain_trace", "chain_latest"):
                for params in (
                    None,
                    7,
                    {},
                    {"chain": 1},
                    {"chain": "admin", "parcels": [[b"x"]], "wants": 3},
                ):
                    if (
                        method == "chain_vectors"
                        and isinstance(params, dict)
                        and params.get("chain") == "admin"
                    ):
                        continue
                    with pytest.raises(Refused) as refused:
                        await serve(one.replicas, method, params)
                    assert refused.value.code == "malformed"
            with pytest.raises(Refused) as refused:
                await serve(one.replicas, "chain_push", {"chain": "not-mine", "parcels": []})
            assert refused.value.code == "not_held"
            one.replicas.handle_checksums(
                two.identity.id, [["admin"], 3, ["admin", "x"], [None, b""]], act=True
            )
            one.replicas.handle_checksums(12345, [["admin", b"12345678"]], act=True)
            one.replicas.handle_checksums(two.identity.id, {"admin": 1}, act=True)

            async def lies(member: Any, method: Any, *_: Any) -> Any:
                return method.decode_response({"heads": [[b"short", [1, b"x"]]]})

            two.replicas._call = lies
            with pytest.raises(RemoteError):
                await two.replicas.sync(Peer(one.identity.id), ADMIN)

    asyncio.run(scenario())


@pytest.mark.slow
def test_chain_is_read_again_after_a_restart_in_steps_and_without_checking_signatures_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (net, [one, two]):
            for n in range(1, 61):
                net.now_ms += 1
                await (one, two)[n % 2].commit(node_op("cordon", n, NODES[n % 5], net.now_ms))
            await async_wait_until(lambda: alike([one, two]), step_s=0.005)
            state = one.admin.state()
            await one.admin.save()
            net.now_ms += 1
            await two.commit(node_op("drain", 61, NODES[1], net.now_ms))
            await async_wait_until(lambda: alike([one, two]), step_s=0.005)
            await one.close()
            checks = []
            was = sshsig.verify
            monkeypatch.setattr(sshsig, "verify", lambda *args: checks.append(args) or was(*args))
            one = net.add(NODES[0])
            steps = 0

            async def tick() -> None:
                nonlocal steps
                while True:
                    steps += 1
                    await asyncio.sleep(0)

            ticking = asyncio.create_task(tick())
            again = await one.admin.load()
            ticking.cancel()
            assert len(checks) == 1 and steps >= 6
            assert again == two.admin.state() != state
            assert [verdict for _, verdict in await one.admin.verdicts()] == [None] * 61
            assert one.replicas.clock.last == Stamp(net.now_ms, 0)

    asyncio.run(scenario())


def test_chains_are_listed_with_what_is_kept_and_what_is_missing(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (net, [one, two]):
            two.replicas.held_chains.add("notes")
            await one.replicas.commit("notes", "n", {"text": "x"})
            await one.commit(node_op("cordon", 1, NODES[3]))
            await async_wait_until(lambda: alike([one, two]) and alike([one, two], "notes"), step_s=0.005)
            one.journal.append_blocking("event")
            await net.tick()
            await async_wait_until(
                lambda: two.store.head_of(one.chain, one.identity.pub).id == 1, step_s=0.005
            )
            rows = {row["chain"]: row for row in two.replicas.rows()}
            assert set(rows) == {"admin", "notes", one.chain, two.chain}
            assert rows["notes"]["feeds"] == [
                {"node": id_text(one.identity.id), "records": 1, "newest": 1, "missing": 0, "frozen_at": None}
            ]
            assert (rows["notes"]["kept"], rows["notes"]["records"], rows["notes"]["missing"]) == (True, 1, 0)
            assert rows["notes"]["bytes"] > 100 and rows[two.chain]["own"] and not rows["admin"]["own"]

    asyncio.run(scenario())


def test_quiet_node_delays_its_load_records_but_no_other(tmp_path):
    async def scenario():
        async with mesh(tmp_path, 2) as (net, [one, two]):

            async def copied_after(kind):
                one.journal.append_blocking(kind)
                await net.tick()
                await asyncio.sleep(1)
                return two.store.head_of(one.chain, one.identity.pub).id

            assert await copied_after("event") == 1
            ticker.set_quiet(True)
            assert await copied_after(VITALS_KIND) == 1
            await asyncio.sleep(QUIET_JOURNAL_PUSH_S)
            assert await copied_after(VITALS_KIND) == 3
            assert await copied_after("event") == 4

    asyncio.run(scenario())
