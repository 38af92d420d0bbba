"""A mesh whose machines each have a home of their own, for tests of who can command a host."""

import asyncio
import base64
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from agent.chain.admin.access_record import signed_record
from agent.mesh.admission.access_exchange import to_wire_records
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import add_operator, create_mesh, join_mesh
from agent.mesh.admission.keyring import KeyFile
from agent.protocol.api.nodes import HELLO
from agent.protocol.lists.nodes import ListedNode
from agent.secrets.envelope import unseal
from agent.system.home import Home, make_identity, read_identity
from agent.system.home.own_keys import key_fingerprint, public_file
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.identity import openssh_line
from discovery.links import dial
from discovery.rpc import Empty
from tests.fleet.harness import BIN, Agent, Fleet
from tests.free_port import free_port
from tests.waiting import wait_until
from tui.keys.known_hosts import KnownHost, KnownHosts
from tui.ops.mesh_keys import local_join_bundle

MESH = "alpha"
PATIENT = ("--suspicion-ms", "120000")
"""Flags that keep a busy machine from declaring a node dead."""
IMPATIENT = ("--suspicion-ms", "8000")
"""Flags for a test in which a silent node has to be declared dead."""
EXPIRES_IN_S = 10
"""Leaves a busy machine time to use a key before it expires."""


class Machine(Fleet):
    """One machine. Its operator key is named after it."""

    def __init__(self, home: Path) -> None:
        super().__init__(home, LOGNAME=home.name, QD_BIND="127.0.0.1")
        self.name = home.name
        self.files = Home.open(home)

    @property
    def key(self) -> Path:
        return self.files.operator_key_file

    @property
    def own(self) -> Agent:
        """The agent that has the machine's name."""
        return self.agents[self.name]

    def ok(self, *words: str) -> str:
        """Runs `qd`, asserts that it succeeds, and returns its output."""
        done = self.qd(*words, timeout_s=120)
        assert done.returncode == 0, (words, done.stdout, done.stderr)
        return done.stdout

    def argv(self, command: str, *words: str) -> list[str]:
        return [str(BIN / "qd"), command, "--home", str(self.home), *words]

    def grant(self, key: Path, role: str, *flags: str, options: str = "") -> None:
        line = f"{options} {public_file(key).read_text()}".strip()
        self.ok("operators", "grant", line, "--role", role, *flags)

    def set_secret(self, name: str, value: str) -> None:
        argv = self.argv("secrets", "set", name)
        done = subprocess.run(argv, input=value, env=self.env, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr

    def has_secret(self, value: str) -> bool:
        """Returns True if a node of this machine has stored a secret or a contact with this value."""
        for path in self.files.state.glob("*/*/secrets/[!.]*"):
            node_key = read_identity(path.parents[1] / "identity_ed25519", "node key")
            with suppress(FileNotFoundError):  # the agent has just deleted the value
                if unseal(path.read_bytes(), node_key) == value.encode():
                    return True
        return False

    def start_node(
        self, name: str, *flags: str, peers: list[Agent], kind: str = "compute", mesh: str = MESH
    ) -> Agent:
        """Starts an agent that greets `peers`. It keeps its port when it is restarted."""
        joins = [word for peer in peers for word in ("--join", address(peer))]
        agent = self.agent(name, *flags, *joins, mesh=mesh, kind=kind)
        agent.argv[agent.argv.index("--port") + 1] = str(free_port())
        return agent.start()


class Site:
    """The machines of one test. The operator works at `desk`, which runs no agent."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self._stack = stack
        self.desk = self.machine("desk")
        create_mesh(self.desk.files, MESH, "desk")

    def machine(self, name: str) -> Machine:
        machine = Machine(self.folder / name)
        self._stack.enter_context(machine)
        return machine

    def deploy(self, *names: str, mesh: str = MESH, flags: tuple[str, ...] = PATIENT) -> list[Machine]:
        """Creates the hosts of a mesh as `qd deploy` does, without ssh and systemd."""
        create_mesh(self.desk.files, mesh, "desk")
        hosts: list[Machine] = []
        for host in [self.enrol(name, mesh) for name in names]:
            AccessFile(host.files, mesh).add(AccessFile(self.desk.files, mesh).read().records)
            host.start_node(host.name, *flags, peers=[earlier.own for earlier in hosts], mesh=mesh)
            hosts.append(host)
        wait_for_members(*(host.own for host in hosts))
        for host in hosts:
            wait_for_host_cards(host.own)
            self.remember(host.own)
        return hosts

    def enrol(self, name: str, mesh: str = MESH, *, secrets: bool = True, admitted: bool = True) -> Machine:
        """Returns a new machine that has the desk's keys of the mesh. The desk admits the node of the machine's name."""
        machine = self.machine(name)
        machine.files.config.mkdir(parents=True, mode=0o700)
        key = make_identity(machine.key, f"root@{name}")
        add_operator(machine.files, openssh_line(key.pub), "admin", f"root@{name}")
        if admitted:
            self.admit(machine, name, mesh, secrets=secrets)
        records = to_wire_records(AccessFile(self.desk.files, mesh).read().records)
        join_mesh(machine.files, mesh, replace(local_join_bundle(self.desk.files, mesh), access=records), [])
        return machine

    def admit(self, machine: Machine, node: str, mesh: str = MESH, *, secrets: bool = True) -> None:
        """Creates the key of a node on a machine, and stores its admission at the desk."""
        key = make_identity(machine.files.node_dir(mesh, node) / "identity_ed25519", node)
        fields = {"nodes": [{"pub": key.pub, "name": node, "secrets": secrets}]}
        record = signed_record(read_identity(self.desk.key, "key"), "admit", mesh, fields, wall_ms())
        assert AccessFile(self.desk.files, mesh).add([record]).added

    def remember(self, agent: Agent) -> None:
        """Adds a host to the desk's known hosts and seeds."""
        entry = agent.fleet.entry(agent)
        pub = base64.b64decode(entry.pub)
        host = KnownHost(mesh=agent.mesh, name=agent.name, id=entry.id, pub=pub, addr=entry.host_port)
        KnownHosts(self.desk.files).add(host)
        with self.desk.files.mesh_seeds_file(agent.mesh).open("a") as seeds:
            seeds.write(f"{entry.addr}\n")

    def copy(self, machine: Machine, name: str = "copy") -> Machine:
        """Returns another machine with a copy of this machine's folder."""
        # A running agent deletes its temporary files and replaces its copy of the code at any time.
        left_out = shutil.ignore_patterns("run", "code", ".*", "*-journal", "*.tmp")
        shutil.copytree(machine.home, self.folder / name, ignore=left_out)
        return self.machine(name)

    def new_key(self, name: str) -> Path:
        path = self.folder / f"{name}.key"
        make_identity(path, name)
        return path


@contextmanager
def open_site(folder: Path) -> Iterator[Site]:
    """Returns a site without hosts, and stops all its agents at the end."""
    with ExitStack() as stack:
        yield Site(folder, stack)


def address(agent: Agent) -> str:
    """Returns the address of an agent, which needn't be ready if it has a fixed port."""
    port = agent.argv[agent.argv.index("--port") + 1]
    return agent.fleet.addr(agent) if port == "0" else f"127.0.0.1:{port}"


def fingerprint(key: Path) -> str:
    return str(key_fingerprint(key))


def expiring() -> str:
    """Returns the option for a key that expires soon."""
    return time.strftime('expiry-time="%Y%m%d%H%M%SZ"', time.gmtime(time.time() + EXPIRES_IN_S))


def members(agent: Agent) -> set[str]:
    """Returns the names of the running nodes in an agent's view of its mesh."""
    rows = agent.fleet.ask(agent, lambda client: client.nodes(agent.mesh))
    return {row.name for row in rows if row.is_up}


def wait_for_members(*agents: Agent) -> None:
    """Waits until each of these agents sees exactly these agents running."""
    names = {agent.name for agent in agents}
    for agent in agents:
        agent.wait("node.ready")
    for agent in agents:
        wait_until(
            lambda agent=agent: members(agent) == names,
            lambda agent=agent: f"{agent.name} sees {names}, not {members(agent)}",
        )


def wait_for_host_cards(agent: Agent) -> None:
    """Waits until an agent has the host card of every running node. A card names the operator key that its host stores."""

    def has_all_cards() -> bool:
        return all(row["host"] for row in agent.fleet.rows(agent).values() if ListedNode.decode(row).is_up)

    wait_until(has_all_cards, f"{agent.name} has all host cards")


def restart(agent: Agent) -> None:
    agent.stop()
    agent.start().wait("node.ready")


def role_at(agent: Agent, key: Path, user: str = "op") -> str | None:
    """Logs in to an agent with a private key. Returns the role, or `user` for a login that has no role. Returns None if
    the agent refuses the key. A member's login is tried with and without the mesh keys of the key's machine."""

    async def log_in(mesh_keys: list[bytes]) -> str:
        addr = agent.fleet.entry(agent).host_port
        identity = read_identity(key, "key")
        link = await dial(
            addr, identity=identity, username=user, expect_pub=None, mesh_keys=mesh_keys, timeout_s=60
        )
        try:
            return str((await link.call(HELLO, Empty(), 60)).get("role")) if user == "op" else user
        finally:
            await link.close()

    for mesh_keys in ([], mesh_keys_beside(key, agent.mesh)) if user == "member" else ([],):
        with suppress(Refused):
            return asyncio.run(log_in(mesh_keys))
    return None


def mesh_keys_beside(node_key: Path, mesh: str) -> list[bytes]:
    """Returns the mesh keys of the machine that has this node key."""
    home = Home.open(node_key.parents[3])
    return KeyFile(home.mesh_key_file(mesh), mesh).read(wall_ms()).ring.secrets()


def wait_for_role(agents: list[Agent], key: Path, role: str | None) -> None:
    for agent in agents:
        wait_until(lambda agent=agent: role_at(agent, key) == role, f"{key} is {role} on {agent.name}")


def lock_out(machine: Machine, *words: str, status: int = 0) -> dict[str, Any]:
    """Runs a command with `--stolen`, and returns its report."""
    done = machine.qd(*words, "--stolen", "--yes", "--json", timeout_s=180)
    assert done.returncode == status and done.stdout, (done.returncode, done.stdout, done.stderr)
    return dict(json.loads(done.stdout))
