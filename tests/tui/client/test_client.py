"""Tests of connections to agents: of this home, by name, and elsewhere with a pinned host key."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from agent.system.home import Home
from discovery.errors import LocalError, Refused, Unreachable
from discovery.identity import Identity
from discovery.sshkey import pub_fingerprint
from tests.tui.fake_agent import CannedAgent, client_line, home_with_meshes
from tui.client.attach import attach, parse_address, select_agents
from tui.client.dial.connect import attach_address
from tui.keys.known_agents import KnownAgents
from tui.keys.signers import login_keys


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    return home_with_meshes(tmp_path / "home")


async def hello(*args: Any, **more: Any) -> dict[str, Any]:
    client = await attach(*args, **more)
    try:
        return client.hello
    finally:
        await client.close()


def test_agent_of_the_home_is_logged_in_to_with_the_homes_client_key(home: Home) -> None:
    with CannedAgent(home, "alpha.gateway.aaaaaa") as agent:
        assert asyncio.run(hello(home))["id"] == agent.id
        assert agent.logins == [("home", client_line(home))]


def test_agent_with_another_host_key_than_its_run_entry_is_passed_over(home: Home) -> None:
    with CannedAgent(home, "alpha.gateway.aaaaaa") as agent:
        entry = agent.entry
        text = home.run_file("alpha", agent.name).read_text()
        home.run_file("alpha", agent.name).write_text(
            text.replace(entry.pub, CannedAgent(home, "x").entry.pub)
        )
        with pytest.raises(Refused) as reported:
            asyncio.run(hello(home))
        assert reported.value.code == "host_key"


def test_agent_of_the_mesh_asked_about_is_tried_first(home: Home) -> None:
    home_with_meshes(home.root, "beta")
    with (
        CannedAgent(home, "alpha.gateway.aaaaaa"),
        CannedAgent(home, "beta.broker.bb", mesh="beta", kind="broker"),
    ):
        assert asyncio.run(hello(home))["mesh"] == "alpha"
        assert asyncio.run(hello(home, None, "beta"))["mesh"] == "beta"


def test_outside_agent_is_pinned_at_first_sight_and_told_once(home: Home, tmp_path: Path) -> None:
    reported: list[str] = []
    with CannedAgent(home, "far", listed=False) as agent:
        for _ in range(2):
            asyncio.run(hello(home, host=agent.addr, print_line=reported.append))
        assert [user for user, _ in agent.logins] == ["op", "op"]
        assert len(reported) == 1 and pub_fingerprint(agent.identity.pub) in reported[0]
        assert KnownAgents(home).get(("127.0.0.1", agent.port)) == agent.identity.pub
        assert asyncio.run(hello(home, host="127.0.0.1"))["id"] == agent.id, "its port is known by now"


def test_outside_agent_with_a_changed_host_key_is_refused_with_both_fingerprints(home: Home) -> None:
    other = Identity.generate()
    with CannedAgent(home, "far", listed=False) as agent:
        KnownAgents(home).add(("127.0.0.1", agent.port), other.pub)
        with pytest.raises(Refused) as reported:
            asyncio.run(hello(home, host=agent.addr))
        assert agent.logins == [], "nothing was offered to it"
    assert reported.value.code == "host_key"
    assert (
        pub_fingerprint(other.pub) in reported.value.sentence
        and pub_fingerprint(agent.identity.pub) in reported.value.sentence
    )


def test_refused_login_is_told_as_such(home: Home) -> None:
    with CannedAgent(home, "far", listed=False) as agent:
        agent.refuse_login = True
        with pytest.raises(Refused) as reported:
            asyncio.run(hello(home, host=agent.addr))
    assert reported.value.code == "login"


def test_only_agent_is_waited_for_as_long_as_a_busy_host_takes(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tui.client.dial.connect.LOCAL_TIMEOUT_S", 0.5)
    with CannedAgent(home, "alpha.gateway.aaaaaa") as agent:
        agent.stall_hello_s = 1.0
        assert asyncio.run(hello(home))["name"] == agent.name
        monkeypatch.setattr("tui.client.meshes.mesh_agent.BUSY_TIMEOUT_S", 0.5)
        with pytest.raises(Unreachable):
            asyncio.run(hello(home))


def test_address_without_a_port_needs_a_known_one(home: Home) -> None:
    assert parse_address(home, "h:80") == ("h", 80) and parse_address(home, "[::1]:80") == ("::1", 80)
    with pytest.raises(LocalError):
        parse_address(home, "h")
    with pytest.raises(LocalError):
        parse_address(home, "h:0")


def test_via_prefers_exact_names_then_meshes_then_prefixes(home: Home) -> None:
    def entry(name: str, mesh: str, kind: str) -> Any:
        return CannedAgent(home, name, mesh=mesh, kind=kind).entry

    gateway, broker, beta = (
        entry("a.g", "a", "gateway"),
        entry("a.b", "a", "broker"),
        entry("a", "beta", "broker"),
    )
    entries = [gateway, broker, beta]
    assert select_agents(entries, "a") == [beta]
    assert select_agents([gateway, broker], "a") == [gateway, broker]
    assert select_agents(entries, "a.b") == [broker]
    assert select_agents(entries, gateway.id[:12]) == [gateway]
    assert select_agents(entries, "zz") is None
    with pytest.raises(Refused):
        select_agents([gateway, broker], "a.")


def test_late_touch_of_the_security_key_still_logs_in(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    async def late(*args: Any) -> list[Any]:
        pair: Any = (await login_keys(home, None))[0]
        by_itself = pair.sign

        async def sign_async(data: bytes) -> bytes:
            await asyncio.sleep(1.2)
            return bytes(by_itself(data))

        pair.sign_async = sign_async
        return [pair]

    monkeypatch.setattr("tui.keys.signers.login_keys", late)
    with CannedAgent(home, "alpha.gateway.aaaaaa") as agent:
        addr = ("127.0.0.1", agent.port)
        client = asyncio.run(attached(home, addr, timeout_s=1.0))
        assert client == agent.id


async def attached(home: Home, addr: Any, **more: Any) -> Any:
    async with await attach_address(home, addr, **more) as client:
        return client.id
