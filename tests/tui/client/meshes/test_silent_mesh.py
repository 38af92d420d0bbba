"""Tests of commands that meet a frozen or a slow mesh. The timeouts run on the virtual clock."""

import asyncio
import socket
import time

import pytest

from agent.protocol.lists.services import SERVICES
from agent.protocol.unanswered import Unanswered, mesh_source
from discovery.errors import LinkClosed
from tests.tui.fake_agent import CannedAgent, home_with_meshes
from tui.client.attach import attach
from tui.client.dial.routes import Route
from tui.keys.known_hosts import KnownHost, KnownHosts


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("QD_NO_MDNS", "1")
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    return home_with_meshes(tmp_path / "home")


def witness(home, *, age_s: float, is_renewed: bool = False) -> CannedAgent:
    """Returns an agent of alpha whose last summary of beta is `age_s` old. Forwarding a list to beta takes 6 s."""
    made_at = time.monotonic() - age_s

    async def meshes(link, params):
        age_ms = 0 if is_renewed else round((time.monotonic() - made_at) * 1000)
        beta = {"mesh": "beta", "listed": True, "age_ms": age_ms, "expired": age_ms > 8000}
        return {"meshes": [{"mesh": "alpha"}, beta]}

    async def rows(link, params):
        await asyncio.sleep(6 if params["mesh"] == "beta" else 0)
        yield {"rows": [{"name": params["mesh"]}], "waiting": 0}

    agent = CannedAgent(home, "one")
    agent.more_methods = {"meshes": meshes, "services": rows, "search": rows}
    return agent


async def list_services(home, timeout_s: float) -> tuple[list[str], set[str]]:
    async with asyncio.timeout(timeout_s), await attach(home) as client:
        listing = await client.fetch(SERVICES)
    return [row.name for row in listing.rows], listing.missing.silent


@pytest.mark.parametrize("is_renewed", [False, True])
def test_mesh_without_a_response_is_named_unless_it_still_publishes(home, is_renewed):
    with socket.create_server(("127.0.0.1", 0)) as frozen, witness(home, age_s=2, is_renewed=is_renewed):
        KnownHosts(home).add(KnownHost(mesh="beta", name="far", id="b" * 16, addr=frozen.getsockname()))
        if is_renewed:
            assert asyncio.run(list_services(home, 20)) == (["alpha", "beta"], set())
        else:
            assert asyncio.run(list_services(home, 5)) == (["alpha"], {mesh_source("beta")})


def test_search_names_a_frozen_mesh_without_waiting_for_its_hosts(home):
    async def search():
        async with asyncio.timeout(5), await attach(home) as client:
            return [part async for part in client.search("error")]

    with socket.create_server(("127.0.0.1", 0)) as frozen, witness(home, age_s=2):
        KnownHosts(home).add(KnownHost(mesh="beta", name="far", id="b" * 16, addr=frozen.getsockname()))
        parts = asyncio.run(search())
    assert [row["name"] for part in parts for row in part["rows"]] == ["alpha"]
    assert Unanswered.read(*parts).silent == {mesh_source("beta")}


def test_slow_site_behind_a_cut_link_keeps_the_states_of_its_hosts(home):
    async def states():
        async with await attach(home) as client:
            return {row.name: row.state for row in await client.nodes()}

    with witness(home, age_s=60), CannedAgent(home, "far", mesh="beta", listed=False) as far:
        far.stall_hello_s = 6
        KnownHosts(home).add(KnownHost(mesh="beta", name="far", id=far.id, addr=("127.0.0.1", far.port)))
        assert asyncio.run(states()) == {"one": "alive", "far": "alive"}


def test_slow_ssh_login_to_a_site_behind_a_cut_link_is_awaited(home, monkeypatch):
    open_route = Route.open

    async def open_late(route):
        await asyncio.sleep(6)
        return await open_route(route)

    async def errors():
        async with await attach(home) as client:
            return client.mesh_errors()

    monkeypatch.setattr(Route, "open", open_late)
    with witness(home, age_s=60), CannedAgent(home, "far", mesh="beta", listed=False) as far:
        addr = ("127.0.0.1", far.port)
        KnownHosts(home).add(KnownHost(mesh="beta", name="far", id=far.id, addr=addr, through_ssh=True))
        assert asyncio.run(errors()) == {}


def test_quiet_stream_ends_only_when_its_agent_stops_responding(home):
    async def follow(link, params):
        await asyncio.sleep(60)
        yield {"kind": "late"}
        agent.stall_hello_s = 30
        await asyncio.sleep(600)

    async def read():
        async with await attach(home) as client:
            events = client.follow()
            assert await anext(events) == {"kind": "late"}
            with pytest.raises(LinkClosed, match="one stopped responding"):
                await asyncio.wait_for(anext(events), 30)
        await asyncio.sleep(agent.stall_hello_s)  # lets the agent finish the probe

    agent = CannedAgent(home, "one")
    agent.more_methods = {"follow": follow}
    with agent:
        asyncio.run(read())
