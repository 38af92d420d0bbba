"""Tests commands that only read, while the host that answers them goes away, as in a rolling reboot."""

import asyncio
import contextlib
import select
import shutil
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from agent.protocol.lists.listing import Listing
from agent.protocol.lists.services import SERVICES
from agent.system.home import Home
from discovery.errors import LinkClosed
from discovery.member import Addr
from tests.fleet.harness import Fleet
from tests.waiting import wait_until
from tui.cli.lists import collect
from tui.client.attach import attach
from tui.client.client import Client
from tui.client.dial import any_host
from tui.keys.known_hosts import KnownHost, KnownHosts
from tui.ops.scope import Scope

pytestmark = pytest.mark.fleet

SPEC = """
[[daemon]]
name = "web"
command = ["sh", "-c", "echo serving; exec sleep 1000"]
count = 2

[[chain]]
name = "diary"
replicas = 2
"""


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    folder = tmp_path_factory.mktemp("mesh")
    (folder / "spec.toml").write_text(SPEC)
    (folder / "record").write_text("rain")
    with Fleet(folder / "home", QD_SUSPICION_MS="120000") as fleet:
        fleet.init()
        fleet.boot("a", "b")
        assert fleet.qd("apply", str(folder / "spec.toml")).returncode == 0
        wait_until(lambda: fleet.qd("logs", "kind:compute/web").stdout.count("serving") == 2, "both serve")
        wait_until(lambda: fleet.qd("append", "diary", str(folder / "record")).returncode == 0, "a record")
        wait_until(lambda: "rain" in fleet.qd("tail", "diary", "--via", "b").stdout, "b has the record")
        yield fleet


@pytest.fixture
def laptop(mesh: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    monkeypatch.setenv("QD_NO_MDNS", "1")
    shutil.copytree(mesh.home / "config", tmp_path / "config")
    return Fleet(tmp_path)


def known(mesh: Fleet, name: str, addr: Addr | None = None) -> KnownHost:
    entry = mesh.entry(mesh.agents[name])
    return KnownHost(mesh=entry.mesh, name=name, id=entry.id, addr=addr or entry.host_port)


@contextlib.contextmanager
def cut_connection(to: Addr, when: Callable[[], bool]) -> Iterator[tuple[Addr, threading.Event]]:
    """Passes one connection on, and cuts it when its client sends something while `when` is true. Yields the address to
    connect to, and the event of that cut."""
    was_cut = threading.Event()

    def pass_on() -> None:
        with door, door.accept()[0] as client, socket.create_connection(to) as server:
            while True:
                source = select.select([client, server], [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                if source is client and when():
                    return was_cut.set()
                (server if source is client else client).sendall(data)

    door = socket.create_server(("127.0.0.1", 0))
    door.settimeout(60)
    thread = threading.Thread(target=pass_on)
    addr = door.getsockname()
    thread.start()
    try:
        yield addr, was_cut
    finally:
        thread.join()


@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("nodes", "alive"),
        ("node b", "alive"),
        ("meshes", "alpha"),
        ("events", "web"),
        ("status", "2 hosts"),
        ("services", "web"),
        ("view fleet", "alive"),
        ("view jobs --json", "[]"),
        ("alerts --json", "[]"),
        ("history b --json", '"b"'),
        ("audit", "apply"),
        ("apply --show", "diary"),
        ("search serving", "serving"),
        ("logs b/web", "serving"),
        ("logs kind:compute/web", "serving"),
        ("tail diary", "rain"),
    ],
)
def test_question_is_asked_again_when_its_link_is_lost(
    mesh: Fleet, laptop: Fleet, command: str, text: str
) -> None:
    hosts = KnownHosts(Home.open(laptop.home))

    def ask_and_cut() -> CompletedProcess[str] | None:
        """The laptop learns of b as the last step of connecting, unless a is slow. What it sends next is the question."""
        hosts.path.unlink(missing_ok=True)
        with cut_connection(known(mesh, "a").addr, when=lambda: len(hosts.all()) == 2) as (addr, was_cut):
            hosts.add(known(mesh, "a", addr))
            done = laptop.qd(*command.split())
        return done if was_cut.is_set() else None

    done = wait_until(ask_and_cut, "the link is cut")
    assert text in done.stdout, done.stderr
    assert "is closed" not in done.stdout + done.stderr


def test_host_whose_link_is_lost_right_after_the_login_is_passed_over(
    mesh: Fleet, laptop: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, all_nodes, asked = Home.open(laptop.home), any_host.list_all_nodes, []

    async def lost_at_first(client: Client, of: str) -> object:
        asked.append(client.name)
        if len(asked) == 1:
            client.link.abort()
        return await all_nodes(client, of)

    async def connect() -> None:
        async with await attach(home) as client:
            assert not client.closed

    monkeypatch.setattr(any_host, "list_all_nodes", lost_at_first)
    for name in "ab":
        KnownHosts(home).add(known(mesh, name))
    asyncio.run(connect())
    assert sorted(asked) == ["a", "b"]


def test_agent_that_stops_closes_the_link_and_does_not_blame_another_node(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b")

    async def follow() -> None:
        async with await attach(Home.open(fleet.home), "a") as client:
            events = client.follow(1, fleet.entry(b).id)
            await anext(events)
            a.signal(signal.SIGTERM)
            async for _ in events:
                pass

    with pytest.raises(LinkClosed):
        asyncio.run(follow())


def test_list_is_kept_when_a_silent_node_leaves_right_after_the_question(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b")

    async def ask(client: Client, ids: tuple[str, ...] | None) -> Listing:
        b.signal(signal.SIGSTOP)
        found = await client.fetch(SERVICES)
        b.signal(signal.SIGCONT)
        b.stop()
        wait_until(
            lambda: [row["name"] for row in fleet.qd_json("nodes", "--via", "a")] == ["a"], "b has left"
        )
        return found

    scope = Scope(Home.open(fleet.home), a.name, None, None, False, {})
    assert asyncio.run(collect(scope, (), ask, None)).missing.names == ["b"]
