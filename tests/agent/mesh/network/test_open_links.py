"""Open links: reused by the next call, kept where needed, and given up when they don't answer."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from agent.mesh.network import open_links as openlinks
from agent.mesh.network.connections import ConnectionPool
from discovery.errors import Unreachable
from discovery.gossip_pool import GossipPool
from discovery.links import Link
from tests.agent.mesh.network.relay_nodes import Gossip, network
from tests.discovery.links.loopback_links import until


def test_unanswered_call_leaves_other_calls_alone_and_next_call_uses_new_link() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-other") as (_, caller, target):
            slow = asyncio.create_task(caller.contacts.call(target.member, "hang", 0.4, 3.0))
            await until(lambda: len(caller.contacts.links) == 1)
            first = caller.contacts.open_link(target.member.id)
            with pytest.raises(Unreachable):
                await caller.contacts.call(target.member, "hang", 5, 0.1)
            assert caller.contacts.open_link(target.member.id) is None and not first.closed
            assert (await caller.contacts.call(target.member, "who", {}, 3.0))[0] == "alpha-other"
            assert await slow == "late"
            assert len(caller.contacts.links) == 2

    asyncio.run(run())


def test_unanswered_call_alone_on_link_closes_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(openlinks, "UNRESPONSIVE_CLOSE_S", 0.0)

    async def run() -> None:
        async with network("alpha-node", "alpha-other") as (_, caller, target):
            link = await caller.contacts.link_to(target.member)
            with pytest.raises(Unreachable):
                await caller.contacts.call(target.member, "hang", 5, 0.1)
            assert link.closed and len(caller.contacts.links) == 0

    asyncio.run(run())


def test_unreachable_sent_by_other_end_counts_as_answer() -> None:
    async def gone(link: Link, params: Any) -> Any:
        raise Unreachable("a wrong host is away")

    async def run() -> None:
        async with network("alpha-node", "alpha-other") as (_, caller, target):
            target.methods["gone"] = gone
            with pytest.raises(Unreachable, match="a wrong host"):
                await caller.contacts.call(target.member, "gone", {}, 3.0)
            assert caller.contacts.open_link(target.member.id) is not None

    asyncio.run(run())


def test_gateway_link_survives_idle_and_moves_to_next_gateway(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(openlinks, "IDLE_CLOSE_S", 0.0)

    async def run() -> None:
        names = ("alpha-node", "alpha-gateway-1", "alpha-gateway-2", "alpha-other")
        async with network(*names) as (w, node, one, two, other):
            await node.contacts.link_to(other.member)
            gateways = (one.member.id, two.member.id)
            node.contacts.keep_gateway_link(gateways)
            await until(lambda: node.contacts.gateway == one.member.id)
            node.contacts.close_idle()
            await until(lambda: len(node.contacts.links) == 1)
            kept = node.contacts.open_link(one.member.id)
            assert kept is not None and not kept.closed
            w.part(("alpha-node", "alpha-gateway-1"))
            kept.abort()
            await until(lambda: node.contacts.gateway == two.member.id)
            w.apart.clear()
            node.contacts.keep_gateway_link(gateways[:1])
            await until(lambda: node.contacts.gateway == one.member.id)
            node.contacts.keep_gateway_link(())
            await until(lambda: node.contacts.gateway is None)

    asyncio.run(run())


def test_pool_with_other_username_logs_in_with_it() -> None:
    async def run() -> None:
        async with network("alpha-node", "beta-node") as (_, a, b):
            pool = cast("GossipPool", Gossip())
            contacts = ConnectionPool(pool, a.identity, a.usable_addrs, username="backbone")
            assert (await contacts.call(b.member, "who", {}, 3.0))[1] == "backbone"
            await contacts.close()

    asyncio.run(run())
