"""Links that no caller waits for are dialled a few at a time, and delay no other call."""

import asyncio

import pytest

from agent.mesh.network.connections import QUEUED_DIALS_MAX, ConnectionPool
from discovery.links import Link
from tests.agent.mesh.network.relay_nodes import NetworkNode, network
from tests.raw_rpc import raw
from tests.waiting import async_wait_until


def test_queued_calls_dial_few_links_at_once_and_block_no_direct_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run() -> None:
        begun: list[int] = []
        go_on = asyncio.Event()
        dial = ConnectionPool._dial

        async def held_up(contacts: ConnectionPool, member):
            begun.append(member.id)
            await go_on.wait()
            return await dial(contacts, member)

        async with network("alpha-me", *(f"alpha-node-{n}" for n in range(6))) as (_, me, *others):
            monkeypatch.setattr(ConnectionPool, "_dial", held_up)
            contacts = me.contacts

            async def ask(other: NetworkNode) -> str:
                return (await contacts.call_queued(other.member, raw("who"), {}, 3.0))[0]

            asked = [asyncio.create_task(ask(other)) for other in [*others[:5], others[0]]]
            await async_wait_until(lambda: len(begun) == QUEUED_DIALS_MAX)
            urgent = asyncio.create_task(contacts.call(others[5].member, raw("who"), {}, 3.0))
            await async_wait_until(lambda: others[5].member.id in begun)
            assert len(begun) == QUEUED_DIALS_MAX + 1
            go_on.set()
            assert (await urgent)[0] == others[5].name
            assert await asyncio.gather(*asked) == [other.name for other in [*others[:5], others[0]]]
            assert len(begun) == len(set(begun)) == 6

    asyncio.run(run())


def test_queued_call_of_an_overloaded_node_waits_longer_and_keeps_its_link() -> None:
    async def run() -> None:
        async with network("alpha-me", "alpha-other") as (_, me, other):

            async def respond_late(link: Link, request: object) -> str:
                await asyncio.sleep(3)
                return "late"

            other.methods["late"] = respond_late
            me.gossip.slowness = 8
            assert await me.contacts.call_queued(other.member, raw("late"), {}, 1.0) == "late"
            assert me.contacts.open_link(other.member.id) is not None

    asyncio.run(run())
