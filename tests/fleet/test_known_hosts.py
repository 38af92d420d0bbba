"""Tests of an operator's machine without a node: it asks the hosts that it knows, at their port or through an ssh login.

All tests share one fleet: `a` and `b` of mesh alpha, and `s` of mesh beta, which runs in another home.
"""

import asyncio
import base64
import getpass
import json
import shutil
import signal
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest
from msgspec.structs import replace

from agent.mesh.admission.bootstrap import create_mesh
from agent.system.home import Home, make_identity
from tests.fleet.harness import Agent, Fleet
from tests.fleet.sshd import Sshd, ssh_with_settings
from tests.free_port import free_port
from tests.waiting import wait_until
from tui.client.all_nodes import watch
from tui.client.attach import attach
from tui.client.ssh.ssh_carrier import NESTED_LOGIN_VARIABLE
from tui.deploy.mesh.membership import MeshMembership
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHost, KnownHosts, SshLogin
from tui.ops.scope import Scope

pytestmark = pytest.mark.fleet

PATIENT = ("--suspicion-ms", "120000")


@dataclass
class Site:
    config: Path
    """The folder in which both meshes were made."""
    agents: dict[str, Agent]

    def host(self, name: str, **more: Any) -> KnownHost:
        entry = self.agents[name].fleet.entry(self.agents[name])
        return KnownHost(
            **{"mesh": entry.mesh, "name": name, "id": entry.id, "addr": entry.host_port, **more}
        )


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("site")
    made = Home.open(folder / "made")
    for mesh, other in (("alpha", "beta"), ("beta", "alpha")):
        create_mesh(made, mesh)
        shutil.copytree(made.config, folder / mesh / "config", ignore=shutil.ignore_patterns(other))
    with Fleet(folder / "alpha") as alpha, Fleet(folder / "beta") as beta:
        s = beta.agent("s", mesh="beta").start()
        a, b = alpha.boot("a", "b", flags=PATIENT)
        s.wait("node.ready")
        yield Site(made.config, {"a": a, "b": b, "s": s})


@pytest.fixture
def laptop(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    monkeypatch.setenv("QD_NO_MDNS", "1")
    shutil.copytree(site.config, tmp_path / "laptop/config")
    with Fleet(tmp_path / "laptop") as found:
        yield found


def remember(laptop: Fleet, *hosts: KnownHost) -> None:
    for host in hosts:
        KnownHosts(Home.open(laptop.home)).add(host)


def answering(laptop: Fleet) -> str:
    async def ask() -> str:
        async with await attach(Home.open(laptop.home)) as client:
            return client.name

    return asyncio.run(ask())


def test_host_that_was_only_heard_of_answers_for_a_frozen_one(site: Site, laptop: Fleet) -> None:
    remember(laptop, site.host("a"))
    assert answering(laptop) == "a"
    site.agents["a"].signal(signal.SIGSTOP)
    try:
        assert answering(laptop) == "b"
    finally:
        site.agents["a"].signal(signal.SIGCONT)


def test_hosts_that_are_all_off_are_named(site: Site, laptop: Fleet) -> None:
    remember(laptop, *(site.host(name, addr=("127.0.0.1", free_port())) for name in "ab"))
    done = laptop.qd("nodes")
    assert done.returncode == 3 and "none of a, b responds" in done.stderr and "qd agent" not in done.stderr


def test_meshes_without_stored_hosts_are_found_by_their_pinned_seeds(site: Site, laptop: Fleet) -> None:
    home = Home.open(laptop.home)
    for agent in (site.agents["a"], site.agents["s"]):
        entry = agent.fleet.entry(agent)
        KnownAgents(home).pin(entry.host_port, base64.b64decode(entry.pub))
        home.mesh_seeds_file(agent.mesh).write_text(f"{entry.addr}\n")
    assert {row["name"] for row in laptop.qd_json("nodes")} == {"a", "b", "s"}
    assert [host.name for host in KnownHosts(home).all()] == ["a", "b", "s"]


def test_other_node_at_the_address_of_a_host_is_not_used(site: Site, laptop: Fleet) -> None:
    remember(laptop, site.host("a", addr=site.host("b").addr))
    done = laptop.qd("nodes")
    assert done.returncode == 3 and "another node responds" in done.stderr


def test_ssh_login_carries_the_connection_and_gives_no_role(
    site: Site, laptop: Fleet, tmp_path: Path
) -> None:
    with Sshd(tmp_path / "sshd", settings="DisableForwarding yes") as sshd:
        (tmp_path / "known").write_text(f"[127.0.0.1]:{sshd.port} {sshd.host_key}\n")
        (tmp_path / "config").write_text("Host far\nHostName 127.0.0.1\nRequestTTY force\nSessionType none\n")
        laptop.env["PATH"] = f"{ssh_with_settings(tmp_path)}:{laptop.env['PATH']}"
        options = (
            f"Port={sshd.port}",
            f"IdentityFile={sshd.key}",
            f"UserKnownHostsFile={tmp_path / 'known'}",
        )
        login = SshLogin(
            to="far",
            user=getpass.getuser(),
            options=options,
            python=sys.executable,
            agent=site.host("a").addr,
        )
        closed = site.host("a", addr=("127.0.0.1", free_port()), login=login)
        remember(laptop, closed)
        nested = laptop.qd("connect", "a", **{NESTED_LOGIN_VARIABLE: "1"})
        assert nested.returncode == 3 and "part of another login" in nested.stderr
        make_identity(tmp_path / "stranger", "stranger")
        assert laptop.qd("nodes", "--operator-key", str(tmp_path / "stranger")).returncode == 4

        (tmp_path / "blob").write_bytes(bytes(range(256)) * 4096)
        assert laptop.qd_json("put", str(tmp_path / "blob"), "--replicas", "0")["node"] == "a"
        assert KnownHosts(Home.open(laptop.home)).of("alpha")[0].through_ssh

        hosts = site.agents["a"].fleet
        hosts.converged([site.agents["a"], site.agents["b"], lost := hosts.agent("lost").start()])
        for witness in "ab":
            wait_until(lambda by=witness: hosts.rows(by)["lost"]["rtt_ms"] is not None, "it has answered")
        # An agent greets behind its login, as that of a host which is only cut off.
        remember(laptop, replace(closed, name="lost", id=hosts.entry(lost).id))
        lost.signal(signal.SIGKILL)
        wait_until(lambda: hosts.rows("a")["lost"]["state"] == "dead", "its death")
        assert "use `--via lost` meanwhile" in " ".join(laptop.qd("doctor", "--mesh", "alpha").stdout.split())
        assert laptop.qd("forget", "lost", "--yes").returncode == 0

        remember(laptop, replace(closed, login=replace(login, agent=None)))
        KnownHosts(Home.open(laptop.home)).drop(site.host("b").id)
        without_agent = laptop.qd("ssh", "a", "echo", "in")
        assert without_agent.stdout == "in\n", without_agent.stderr

        def left_over() -> list[psutil.Process]:
            return [p for p in psutil.process_iter(["cmdline"]) if options[1] in (p.info["cmdline"] or ())]

        wait_until(lambda: not left_over(), "ssh has ended")


def test_spec_is_shown_with_a_warning_if_a_known_host_is_out_of_contact(site: Site, laptop: Fleet) -> None:
    beyond = KnownHost(mesh="beta", name="far", id="00000000000000aa", addr=("127.0.0.1", free_port()))
    remember(laptop, site.host("s"), replace(beyond, behind_nat=True))
    done = laptop.qd("apply", "--show", "--mesh", "beta")
    assert done.returncode == 0 and "s can't reach far" in done.stderr
    done = laptop.qd("nodes", "--via", "far")
    assert done.returncode == 3 and "behind NAT; from outside its network, omit --via" in done.stderr


def test_meshes_of_one_machine_are_all_shown_and_find_each_other(site: Site, laptop: Fleet) -> None:
    remember(laptop, site.host("a"), site.host("s"))
    home = Home.open(laptop.home)
    assert {row["name"] for row in laptop.qd_json("nodes")} == {"a", "b", "s"}
    assert laptop.qd("run", "s", "--", "true").returncode == 0

    async def watched() -> None:
        names: set[str] = set()
        async with await attach(home) as client, asyncio.timeout(60):
            async for frame in watch(client, None):
                names |= {row["name"] for row in frame["rows"]}
                if names == {"a", "b", "s"}:
                    break

    asyncio.run(watched())
    a, b = site.agents["a"], site.agents["b"]
    foreign = [a.fleet.foreign(each) for each in (a, b)]
    asyncio.run(MeshMembership(Scope(home, None, None, None, False, {}), "beta").introduce_meshes())
    wait_until(lambda: "beta" in a.fleet.meshes(a), "alpha has found beta", 60)
    assert "s" not in a.fleet.rows(a), "its hosts get only the counts"
    assert [a.fleet.foreign(each) for each in (a, b)] == foreign, (
        "one of them isn't on the backbone, but was greeted"
    )


@pytest.mark.main_path
def test_deploy_keeps_a_new_host_that_the_answering_one_has_not_met_yet(site: Site, laptop: Fleet) -> None:
    home = Home.open(laptop.home)
    membership = MeshMembership(Scope(home, None, None, None, False, {}), "alpha")
    new = KnownHost(mesh="alpha", name="new", id="1" * 16, addr=("127.0.0.1", free_port()))
    remember(laptop, site.host("a"), new)
    membership._running["new"] = new

    async def known_to_mesh() -> set[str]:
        try:
            return {row.name for row in await membership.rows()}
        finally:
            await membership.close()

    assert "new" not in (names := asyncio.run(known_to_mesh())) and names >= {"a", "b"}
    assert new in KnownHosts(home).of("alpha")


def test_spec_does_not_go_to_another_mesh_because_the_first_is_off(site: Site, laptop: Fleet) -> None:
    # With the id of a running host, beta could relay to it.
    off = site.host("a", id="a" * 16, addr=("127.0.0.1", free_port()))
    remember(laptop, off, site.host("s"))
    (spec := laptop.home / "fleet.toml").write_text("daemon = []\n")
    assert laptop.qd("apply", str(spec)).returncode == 2
    done = laptop.qd("apply", str(spec), "--dry-run")
    assert done.returncode == 3 and "using mesh alpha" in done.stderr and "--mesh" in done.stderr


def test_workstation_says_done_only_of_what_a_host_has(site: Site, laptop: Fleet) -> None:
    remember(laptop, site.host("s"))
    (spec := laptop.home / "fleet.toml").write_text("daemon = []\n")
    s = site.agents["s"]
    desk = laptop.agent("desk", "--workstation", "--join", s.fleet.addr(s), *PATIENT, mesh="beta").start()
    desk.wait("node.joined", node="s")
    assert laptop.qd_json("apply", str(spec))[0]["result"] == "done"
    assert laptop.qd_json("put", str(spec))["node"] == "s"

    s.stop()
    wait_until(lambda: "s" not in laptop.rows(desk), "s has left")
    done = laptop.qd("apply", str(spec), "--json")
    assert (done.returncode, json.loads(done.stdout)[0]["result"]) == (3, "unreachable")
    assert laptop.qd("put", str(spec)).returncode == 3
