"""A node that was restored from a snapshot forks its feeds, and no record of any branch is lost."""

import asyncio
import hashlib
import random
from pathlib import Path

import msgspec
import pytest

from agent.chain.record import DAMAGE_KIND
from agent.chain.replication.feed_server import ADMIN, ALERTS
from agent.protocol.ops.message import NAMESPACE
from discovery import sshsig
from tests.agent.chain.chain_nodes import Net, Node, alike, mesh
from tests.agent.chain.chain_records import NODES, OPS1, mesh_op

Snapshot = dict[Path, bytes]


async def take_snapshot(net: Net, node: Node) -> tuple[Node, Snapshot]:
    await node.close()
    snapshot = {file: file.read_bytes() for file in node.place.iterdir()}
    return net.add(node.identity, hold=2), snapshot


async def restore(net: Net, node: Node, snapshot: Snapshot) -> Node:
    await node.close()
    for file in node.place.iterdir():
        file.unlink()
    for file, content in snapshot.items():
        file.write_bytes(content)
    node = net.add(node.identity, hold=2)
    await node.admin.load()
    return node


async def set_secret(net: Net, node: Node, name: str) -> None:
    net.now_ms += 1000
    args = {"name": name, "sha256": hashlib.sha256(name.encode()).hexdigest()}
    await node.commit(mesh_op("set_secret", args, 1, node.identity, net.now_ms))


async def apply(net: Net, node: Node, text: bytes) -> None:
    net.now_ms += 1000
    message = mesh_op("apply", {"sha256": hashlib.sha256(text).hexdigest()}, 1, node.identity, net.now_ms)
    await node.admin.commit_op(message, sshsig.sign(message, OPS1, NAMESPACE), "ops1", text)


async def exchange(net: Net, rounds: int = 1) -> None:
    for _ in range(rounds):
        await net.tick()
        net.gossip()
        await asyncio.sleep(1)


async def assert_converged(net: Net) -> None:
    nodes = list(net.nodes.values())
    for chain in (ADMIN, ALERTS):
        assert alike(nodes, chain)
        assert len({tuple(stored.digest for stored in node.store.records(chain)) for node in nodes}) == 1
    states = {msgspec.msgpack.encode(await node.admin.catch_up(), order="deterministic") for node in nodes}
    assert len(states) == 1
    for node in nodes:
        assert not (node.store.unmerged_feeds() or node.store.missing(ADMIN) or await node.store.scrub())
        assert not any(void for _, void in await node.admin.verdicts())


def test_restored_node_that_writes_while_cut_off_loses_nothing_of_either_branch(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 3) as (net, [one, two, three]):
            await set_secret(net, one, "common")
            one, snapshot = await take_snapshot(net, one)
            await set_secret(net, one, "before")
            await apply(net, one, b"# older")
            net.down.add(three.identity.id)
            await set_secret(net, one, "only_on_two")

            net.down = {one.identity.id}
            one = await restore(net, one, snapshot)
            await apply(net, one, b"# newer")
            await set_secret(net, one, "after")

            net.down = {two.identity.id}
            await exchange(net, 3)
            assert set((await three.admin.catch_up()).secrets) >= {"common", "before", "after"}
            net.down = set()
            await exchange(net, 3)
            await assert_converged(net)
            await set_secret(net, one, "later")
            await exchange(net)

            two, _ = await take_snapshot(net, two)
            for node in (one, two, three):
                state = await node.admin.load()
                assert set(state.secrets) == {"common", "before", "only_on_two", "after", "later"}
                assert node.admin.spec_bytes(state.spec) == b"# newer"

    asyncio.run(scenario())


def test_record_that_conflicts_with_a_members_copy_is_confirmed_only_after_the_merge(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (net, [one, two]):
            one, snapshot = await take_snapshot(net, one)
            for n in range(3):
                await one.replicas.commit(ALERTS, "n", {"n": n})
            one = await restore(net, one, snapshot)
            one.replicas._own_head_fetched.add(ALERTS)  # as in a snapshot that includes the memory
            committed = await one.replicas.commit(ALERTS, "n", {"n": "new"})
            assert committed.recorded == "replicated"
            assert "new" in [stored.record.body.get("n") for stored in two.store.records(ALERTS)]

    asyncio.run(scenario())


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", [*range(6), 35, 72])
def test_any_snapshots_restores_and_partitions_end_with_every_surviving_record_once(
    tmp_path: Path, seed: int
) -> None:
    dice = random.Random(seed)

    def contents(node: Node) -> list[str]:
        alerts = [stored.record for stored in node.store.records(ALERTS)]
        return [record.body["n"] for record in alerts if record.kind != DAMAGE_KIND]

    async def surviving(net: Net) -> set[str]:
        names: set[str] = set()
        for node in net.nodes.values():
            names.update(contents(node), (await node.admin.catch_up()).secrets)
        return names

    async def scenario() -> None:
        async with mesh(tmp_path, 3) as (net, _):
            snapshots: dict[int, list[Snapshot]] = {}
            expected: set[str] = set()
            for step in range(60):
                node = net.nodes[dice.choice([NODES[0], NODES[0], NODES[0], NODES[1]]).id]
                saved = snapshots.setdefault(node.identity.id, [])
                chance = dice.random()
                if chance < 0.1 or not saved:
                    saved.append((await take_snapshot(net, node))[1])
                elif chance < 0.25:
                    assert await surviving(net) >= expected
                    net.sides = [{node.identity.id}]
                    await restore(net, node, dice.choice(saved))
                    expected = await surviving(net)
                elif chance < 0.4:
                    net.sides = dice.choice([[], *([{each.id}] for each in NODES[:3])])
                elif chance < 0.55:
                    await exchange(net)
                elif chance < 0.75:
                    await set_secret(net, node, f"s{step}")
                    expected.add(f"s{step}")
                else:
                    net.now_ms += 1
                    await node.replicas.commit(ALERTS, "n", {"n": f"a{step}"})
                    expected.add(f"a{step}")
            net.sides = []
            await exchange(net, 8)
            await assert_converged(net)
            assert await surviving(net) >= expected
            assert len(contents(node)) == len(set(contents(node)))

    asyncio.run(scenario())
