"""Tests of streams from a node that is slow, frozen or behind a cut link."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from agent.mesh.network.routed_stream import routed_stream
from agent.protocol.api.events import FOLLOW, EventsRequest
from discovery.errors import Unreachable
from tests.agent.mesh.network.relay_nodes import answer_of, network
from tests.agent.mesh.network.test_relayed_calls import Path
from tui.client.client import CALL_TIMEOUT_S

ITEMS = [{"at_ms": number} for number in range(3)]


@contextlib.asynccontextmanager
async def linked(*relays: str, pause_s: float = 0.0) -> AsyncIterator[SimpleNamespace]:
    """Yields two nodes with an open link over a path that can be cut. The target pauses before each item."""

    async def follow(link, params):
        for item in ITEMS:
            await asyncio.sleep(pause_s)
            yield item

    path = Path()
    async with (
        network("alpha-node", "alpha-far", *relays) as (net, caller, target, *_),
        path.to(target.addr) as addr,
    ):
        target.methods[FOLLOW.name] = follow
        net.wrong[caller.name, target.name] = [addr]
        await answer_of(caller, target)
        yield SimpleNamespace(
            path=path,
            caller=caller,
            target=target,
            stream=lambda: routed_stream(caller.reach, target.member, FOLLOW, EventsRequest(limit=0)),
        )


def test_stream_over_cut_link_is_relayed() -> None:
    async def run() -> None:
        async with linked("alpha-gateway") as pair, asyncio.timeout(CALL_TIMEOUT_S):
            pair.path.dead = True
            assert [item async for item in pair.stream()] == ITEMS

    asyncio.run(run())


def test_stream_of_frozen_node_fails_with_its_name_before_the_client_times_out() -> None:
    async def run() -> None:
        async with linked() as pair, asyncio.timeout(CALL_TIMEOUT_S):
            pair.path.dead = True
            with pytest.raises(Unreachable, match="alpha-far: stopped responding"):
                await anext(pair.stream())

    asyncio.run(run())


def test_stream_that_is_cut_midway_fails_without_repeating_items() -> None:
    async def run() -> None:
        async with linked("alpha-gateway", pause_s=1) as pair, asyncio.timeout(30):
            items = pair.stream()
            await anext(items)
            pair.path.dead = True
            with pytest.raises(Unreachable, match="stopped responding"):
                await anext(items)
            assert [item async for item in pair.stream()] == ITEMS

    asyncio.run(run())


@pytest.mark.parametrize(("pause_s", "probe_response_s"), [(40, 0), (20, 5), (5, 60)])
@pytest.mark.slow_variants
def test_stream_of_slow_node_is_complete(pause_s: float, probe_response_s: float) -> None:
    async def hello(link, params):
        await asyncio.sleep(probe_response_s)
        return {}

    async def run() -> None:
        async with linked(pause_s=pause_s) as pair, asyncio.timeout(4 * pause_s):
            pair.target.methods["hello"] = hello
            assert [item async for item in pair.stream()] == ITEMS

    asyncio.run(run())


def test_call_that_is_abandoned_on_a_cut_link_prepares_a_relay_for_the_next() -> None:
    async def run() -> None:
        async with linked("alpha-gateway") as pair:
            pair.path.dead = True
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(answer_of(pair.caller, pair.target), 1)
            await asyncio.sleep(3)
            _, route = await asyncio.wait_for(answer_of(pair.caller, pair.target), 1)
            assert route == "relay"

    asyncio.run(run())
