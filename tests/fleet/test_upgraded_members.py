"""Tests that a mesh which the latest release built keeps its members through an upgrade, and gains no others.

Each machine has its own home and its own copy of the release.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from base64 import b64decode
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.fleet import preloaded
from tests.fleet.harness import NO_ARCHIVE, ROOT, Agent
from tests.fleet.machines import (
    MESH,
    PATIENT,
    Machine,
    address,
    fingerprint,
    members,
    role_at,
    wait_for_host_cards,
    wait_for_members,
    wait_for_role,
)
from tests.fleet.test_upgrade import replace_code
from tests.fleet.theft import accepted_logins
from tests.free_port import free_port
from tests.stored.releases import argv, environment, released_code
from tests.waiting import wait_until
from tui.keys.known_hosts import KnownHost, KnownHosts

pytestmark = pytest.mark.fleet

CONTAINER_JOIN = """
import sys
from agent.system.home import Home
from tui.container.start import ensure_joined
ensure_joined(Home.open(), sys.argv[1])
"""
PASSWORD = "a password from before the upgrade"


class OldMachine(Machine):
    """A machine that has the release installed. `old_qd` runs the release, and `qd` runs today's code."""

    def __init__(self, home: Path, code: Path) -> None:
        super().__init__(home)
        self.code = code
        settings = {key: value for key, value in self.env.items() if key.startswith(("QD_", "LOGNAME"))}
        self.old_env = environment(code, home) | settings

    def old_qd(self, *words: str, stdin: str = "") -> str:
        done = preloaded.run(argv("tui.cli", *words), self.old_env, 180, stdin)
        assert done.returncode == 0, (words, done.stdout, done.stderr)
        return done.stdout

    def start_old(
        self, *flags: str, peers: list[Agent], mesh: str = MESH, name: str = "", program: str = "agent.cli"
    ) -> Agent:
        joins = [word for peer in peers for word in ("--join", address(peer))]
        agent = self.agent(name or self.name, *PATIENT, *flags, *joins, mesh=mesh)
        agent.argv = [*argv(program), *agent.argv[1:]]
        agent.argv[agent.argv.index("--port") + 1] = str(free_port())
        agent.env = self.old_env
        agent.start().wait("node.ready")
        return agent

    def restart_with_new_code(self, agent: Agent) -> None:
        agent.stop()
        agent.env = agent.env | {"PYTHONPATH": str(ROOT)}
        agent.start().wait("node.ready")


class OldSite:
    """An operator's desk, and the hosts that the release has joined to its meshes."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self.release = released_code()
        self.desk = self.machine("desk")

    def machine(self, name: str, code: Path | None = None) -> OldMachine:
        machine = OldMachine(self._folder / name, code or self.release)
        self._stack.enter_context(machine)
        return machine

    def updatable(self, name: str) -> OldMachine:
        code = shutil.copytree(self.release, self._folder / f"code of {name}", ignore=NO_ARCHIVE)
        return self.machine(name, code)

    def found(self, host: OldMachine, mesh: str = MESH) -> Agent:
        """Creates a mesh on the desk, and gives its keys to a first host."""
        self.desk.old_qd("init", "--mesh", mesh)
        founder = self.desk.start_old(peers=[], mesh=mesh, name=f"founder-of-{mesh}")
        agent = self.add(host, founder)
        founder.stop()
        self.desk.old_qd("forget", founder.name, "--yes", *via(agent))
        return agent

    def add(self, host: OldMachine, inviter: Agent, *flags: str) -> Agent:
        host.old_qd("join", self.old_token(inviter))
        agent = host.start_old(*flags, peers=[inviter], mesh=inviter.mesh, name=node_name(host, inviter.mesh))
        inviter.wait("node.joined", node=agent.name)
        return agent

    def old_token(self, inviter: Agent) -> str:
        return json.loads(self.desk.old_qd("invite", "--json", *via(inviter)))["token"]

    def update(self, host: OldMachine, agent: Agent) -> None:
        build = host.rows(agent)[agent.name]["build"]
        replace_code(host.code, agent)
        self.desk.ok("update", agent.name, "--yes", "--timeout", "100s", *via(agent))
        wait_until(lambda: host.rows(agent)[agent.name]["build"] != build, "it runs the new build", 120)

    def join_today(self, host: Machine, inviter: Agent) -> None:
        host.ok("join", self.desk.qd_json("invite", *via(inviter))["token"])


@pytest.fixture
def site(tmp_path: Path) -> Iterator[OldSite]:
    with ExitStack() as stack:
        yield OldSite(tmp_path, stack)


def via(agent: Agent) -> tuple[str, ...]:
    return "--via", address(agent), "--mesh", agent.mesh


def node_name(host: Machine, mesh: str) -> str:
    return host.name if mesh == MESH else f"{host.name}-{mesh}"


def node_key(agent: Agent) -> Path:
    return agent.fleet.home / "state" / agent.mesh / agent.name / "identity_ed25519"


def ids(agent: Agent) -> dict[str, str]:
    """Returns the ids of the running nodes in an agent's view."""
    return {name: row["id"] for name, row in agent.fleet.rows(agent).items() if name in members(agent)}


def test_update_alone_keeps_offline_and_read_only_hosts_and_colleagues(site: OldSite) -> None:
    desk = site.desk
    web, nas, away = (site.updatable(name) for name in ("web", "nas", "away"))
    bob = site.machine("bob")
    site.found(web)
    site.add(nas, web.own, "--read-only")
    site.add(away, web.own)
    site.add(bob, web.own, "--workstation")
    everyone = [web.own, nas.own, away.own, bob.own]
    desk.old_qd("operators", "grant", f"{bob.key}.pub", "--role", "operate", *via(web.own))
    desk.old_qd("secrets", "set", "password", *via(web.own), stdin=PASSWORD)
    wait_until(lambda: nas.has_secret(PASSWORD) and away.has_secret(PASSWORD), "the hosts have the secret")
    wait_for_members(*everyone)
    before = ids(web.own)
    away.own.stop()
    bob.own.stop()

    site.update(web, web.own)
    site.update(nas, nas.own)
    wait_for_members(web.own, nas.own)
    away.own.start()
    wait_for_members(web.own, nas.own, away.own)
    site.update(away, away.own)
    bob.restart_with_new_code(bob.own)

    wait_for_members(*everyone)
    assert ids(away.own) == before
    assert [role_at(agent, bob.key) for agent in everyone[:3]] == ["operate"] * 3
    bob.ok("config", "nas", *via(web.own))
    assert [host.name for host in (web, nas, away) if not host.has_secret(PASSWORD)] == []

    # A new host inherits nobody, and still has to accept the host that is offline now.
    away.own.stop()
    new = site.machine("new")
    site.join_today(new, web.own)
    new.start_node("new", *PATIENT, peers=[web.own])
    wait_for_members(web.own, nas.own, bob.own, new.own)
    away.own.start()
    wait_for_members(*everyone, new.own)
    wait_until(lambda: new.has_secret(PASSWORD), "the new host has the secret")


@pytest.mark.parametrize("step", ["update", "spawn"])
def test_new_node_in_the_admins_folder_accepts_the_hosts_without_a_deploy(
    site: OldSite, step: str, request: pytest.FixtureRequest
) -> None:
    desk = site.desk
    web = site.updatable("web")
    site.found(web)

    if step == "update":
        site.update(web, web.own)
        desk.start_node("laptop", "--workstation", *PATIENT, peers=[web.own]).wait("node.ready")
    else:
        web.restart_with_new_code(web.own)
        entry = web.entry(web.own)
        deployed = KnownHost(
            mesh=MESH, name="web", id=entry.id, pub=b64decode(entry.pub), addr=entry.host_port
        )
        KnownHosts(desk.files).add(deployed)
        desk.env["QD_JOIN"] = address(web.own)
        pid = desk.qd_json("spawn", "--name", "laptop")["pid"]
        request.addfinalizer(partial(os.kill, pid, signal.SIGKILL))

    wait_until(
        lambda: {row["name"] for row in desk.qd_json("nodes", "--via", "laptop")} == {"web", "laptop"},
        "the new node lists the host",
        60,
    )


def test_new_image_keeps_a_container_and_both_meshes_of_a_host(site: OldSite) -> None:
    web, box, db = (site.machine(name) for name in ("web", "box", "db"))
    alpha = [site.found(web)]
    token = site.old_token(web.own)
    # The image's first start refuses a host that has other agents, as this one has.
    subprocess.run([sys.executable, "-P", "-c", CONTAINER_JOIN, token], env=box.old_env, check=True)
    box.old_env["QD_INVITATION"] = token
    alpha.append(box.start_old(peers=alpha, program="tui.container.start"))
    beta = [site.found(db, "beta")]
    beta.append(site.add(web, beta[0]))
    for agents in (alpha, beta):
        wait_for_members(*agents)
    before = [ids(agents[0]) for agents in (alpha, beta)]

    for agent in (*reversed(alpha), *beta):
        agent.fleet.restart_with_new_code(agent)
        wait_for_members(*(alpha if agent in alpha else beta))

    assert [ids(agents[0]) for agents in (alpha, beta)] == before
    for agents in (alpha, beta):
        site.desk.ok("cordon", agents[1].name, "--yes", *via(agents[0]))
    assert role_at(web.own, node_key(beta[1]), "member") is None


def test_earlier_lock_out_stays_and_the_host_that_missed_it_returns_by_invitation(site: OldSite) -> None:
    desk = site.desk
    web, db, stolen, away, bob = (site.machine(name) for name in ("web", "db", "stolen", "away", "bob"))
    site.found(web)
    for host in (db, stolen, away):
        site.add(host, web.own)
    bob.old_qd("join", site.old_token(web.own))
    desk.old_qd("operators", "grant", f"{bob.key}.pub", "--role", "admin", *via(web.own))
    wait_for_members(web.own, db.own, stolen.own, away.own)
    wait_for_host_cards(web.own)
    wait_for_role([away.own], bob.key, "admin")
    away.own.stop()
    wait_for_members(web.own, db.own, stolen.own)
    desk.old_qd("forget", "stolen", "--stolen", "--yes", *via(web.own))
    desk.old_qd("operators", "revoke", fingerprint(bob.key), "--stolen", "--yes", *via(web.own))

    for host in (web, db, stolen, away):
        host.restart_with_new_code(host.own)
    desk.ok("operators", *via(web.own))
    wait_for_members(web.own, db.own)
    for host in (web, db):
        assert accepted_logins(stolen, host.own) == accepted_logins(bob, host.own) == set()

    away.own.stop()
    site.join_today(away, web.own)
    away.own.start()
    wait_for_members(web.own, db.own, away.own)
    assert role_at(away.own, bob.key) is None
    assert accepted_logins(stolen, away.own) == set()
