"""Copies of journals stay within their limits, also those of nodes that are gone."""

import asyncio
from pathlib import Path

import pytest

from agent.chain.replication import store_upkeep
from discovery.time_units import DAY_MS
from tests.agent.chain.chain_nodes import Net, Node, mesh
from tests.waiting import async_wait_until


async def write(net: Net, node: Node, records: int) -> None:
    """Returns when all other nodes have a copy."""
    for _ in range(records):
        node.journal.append("event", {"text": "x" * 1000})
    node.journal.flush()
    await net.tick()
    head, others = node.journal.head, [each for each in net.nodes.values() if each is not node]
    await async_wait_until(
        lambda: all(each.store.head_of(node.chain, node.identity.pub) == head for each in others),
        step_s=0.005,
    )


def test_copy_of_a_former_node_is_deleted_and_not_fetched_back(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 3) as (net, [one, two, gone]):
            await write(net, gone, 3)
            await write(net, two, 3)
            await net.nodes.pop(gone.identity.id).close()
            net.now_ms += 90 * DAY_MS - 1
            await two.replicas.upkeep.retain()
            assert gone.chain in dict(two.replicas.checksums())
            net.now_ms += 2
            await two.replicas.upkeep.retain()
            assert gone.chain in two.store.chains() and gone.chain not in dict(two.replicas.checksums())
            net.now_ms += DAY_MS
            await one.replicas.upkeep.retain()
            assert one.store.chains() == [two.chain], "a member's copy stays, whatever its clock says"

    asyncio.run(scenario())


def test_copies_that_were_written_last_get_the_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_upkeep, "JOURNALS_MAX_BYTES", 15_000)

    async def scenario() -> None:
        async with mesh(tmp_path, 4) as (net, [holder, *writers]):
            for node in writers:
                net.now_ms += 1000
                await write(net, node, 10)
            await holder.replicas.upkeep.retain()
            assert [holder.store.feeds(node.chain)[0].records for node in writers] == [1, 3, 10]

    asyncio.run(scenario())
