"""Runs `qd deploy` and `qd undeploy` against fake hosts. Only ssh, packing and connections to agents are replaced."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from agent.chain.admin.access_record import AccessRecord, access_message, signed_record
from agent.chain.admin.access_set import AccessSet
from agent.chain.admin.admin_state import parse_grant
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import make_join_bundle
from agent.mesh.admission.genesis_file import first_operators
from agent.mesh.admission.keyring import pack_ring, parse_key_file
from agent.protocol.api.access import MEMBERS, UnsignedNode, UnsignedNodes
from agent.protocol.api.greet import GREET
from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.lists.listing import Listing
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.operators import OPERATORS
from agent.protocol.lists.secrets import SECRETS
from agent.protocol.ops.message import NAMESPACE
from agent.system.home import Home, read_identity
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.identity import Identity
from discovery.rpc import Declaration
from discovery.versions import LEVEL
from tests.tui.deploy.fake_host import OLD, FakeHost, OrderFailed, library_archive, own_archive
from tests.virtual_clock import InlineLoop
from tui.cli.commands.setup.deploy import deploy
from tui.cli.commands.setup.undeploy import undeploy
from tui.client.dial.any_host import HostsUnreachable
from tui.deploy import admissions
from tui.deploy.bundle.packages import Bundle
from tui.deploy.bundle.python_archive import PythonArchive
from tui.deploy.mesh import membership
from tui.deploy.plan import python_choice
from tui.deploy.ssh import host_scripts, ssh_login
from tui.deploy.ssh.sudo import Sudo
from tui.keys.known_hosts import KnownHost
from tui.ops import admit_nodes
from tui.ops.access_change import Spread
from tui.ops.admit_nodes import id_of
from tui.ops.scope import Scope

PYTHON = "3.15.1-cccc"
TOO_OLD = "0.6.0-ffff"


@dataclass
class AdminChain:
    """What one agent knows of the mesh's signed commands."""

    grants: list[str] = field(default_factory=list)
    revoked: list[str] = field(default_factory=list)


class FakeSsh:
    """A login at a fake host."""

    def __init__(self, fleet: FakeFleet, host: FakeHost) -> None:
        self.fleet = fleet
        self.host = host
        self.sudo = Sudo()
        self.has_proxy = fleet.has_proxy

    async def hostname(self) -> str:
        return self.host.address

    async def login_key(self) -> None:
        return None

    async def reopen(self) -> None:
        await self.fleet.record(f"{self.host.name} reconnect")

    async def order(self, order: dict[str, Any], payload: ssh_login.Payload, python: str, sudo: bool) -> Any:
        assert self.host.path(python).exists()
        self.fleet.sudo_used.add(sudo)
        self.fleet.orders.append({**order, "payload": payload})
        await self.fleet.record(f"{self.host.name} {order['do']}")
        if isinstance(payload, list):
            payload = b"".join(path.read_bytes() for path in payload)
        try:
            return self.host.execute(order, payload)
        except OrderFailed as error:
            raise ssh_login.HostError(str(error)) from error

    async def script(
        self, text: str, payload: Path | None = None, unzip: bool = False, sudo: bool = False
    ) -> dict[str, str]:
        if text == host_scripts.PROBE:
            await self.fleet.record(f"{self.host.name} look")
            return {
                key: value for key, value in (self._facts() | self.fleet.facts).items() if value is not None
            }
        if text == host_scripts.MAY_SUDO:
            return {"done": "no"}
        self.fleet.sudo_used.add(sudo)
        if text == host_scripts.NOTHING and self.sudo.password != b"right":
            raise ssh_login.PasswordRefused("sudo refused the password", login=True)
        if payload is not None:
            assert unzip == ("gzip -dc" not in text)
            await self.fleet.record(f"{self.host.name} python")
            self.host.upload_python(PYTHON)
        return {"done": "yes"}

    def _facts(self) -> dict[str, Any]:
        host = self.host
        scope = "user" if host.is_user else "system"
        facts = {
            **dict.fromkeys(("has_system", "has_user", "system", "owner", "groups"), ""),
            **dict.fromkeys(("gzip", "systemd", "manager", "linger"), "yes"),
            **dict.fromkeys(("id", "machine_id", "hostname"), host.name),
            "os": "Debian",
            "machine": "x86_64",
            "bits": "64",
            "libc": "glibc 2.36",
            "uid": "1000" if host.is_user else "0",
            "user": "ops" if host.is_user else "root",
            "folder": str(host.folder),
            "ssh": f"192.0.2.99 50000 {host.address} 22",
        }
        if (host.code / "python" / PYTHON).exists():
            facts |= {f"has_{scope}": PYTHON, "brought": f"3 13 1 {host.python}"}
        if (host.code / "deployed.json").exists():
            facts |= {
                f"installed_{scope}": "yes",
                "own" if host.is_user else "system": json.dumps(host.record),
            }
        return facts


class FakeClient(contextlib.AbstractAsyncContextManager["FakeClient"]):
    """A connection to the agent of a fake host. It also replaces the `OpSender` of that connection."""

    def __init__(self, fleet: FakeFleet, host: FakeHost) -> None:
        self.fleet = fleet
        self.host = host
        self.id = host.id
        self.name = host.name
        self.mesh = "lab"
        self.hello = fleet.row(host) | ({} if host.agent.version == TOO_OLD else {"access": b""})
        self._agent = host.agent

    @property
    def closed(self) -> bool:
        return self._agent is None or self._agent is not self.host.agent

    async def close(self) -> None:
        self._agent = None

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def for_mesh(self, mesh: str):
        return self

    async def verify_agent(self, warn: object) -> AccessSet:
        """Exchanges records with the agent, and returns the operator's set."""
        own_file = AccessFile(self.fleet.home, "lab")
        access = self.fleet.access_of(self.host)
        if own_file.read().genesis:
            access = own_file.add(access.records).access
            self.fleet.store(self._peers(), access.records)
        if self.id in access.state.removed:
            raise Refused("unverified", f"{self.name}: was removed")
        return access

    async def nodes(self, mesh: str) -> list[ListedNode]:
        return [ListedNode.decode(row) for row in self._node_rows()]

    def _node_rows(self) -> list[dict[str, Any]]:
        assert not self.closed
        return [self.fleet.row(host) for host in self._peers()]

    def _peers(self) -> list[FakeHost]:
        """Returns the running hosts that the agent sees, including its own."""
        fleet = self.fleet
        if self.name in fleet.isolated:
            return [self.host]
        hosts = [host for host in fleet.hosts.values() if host.agent and host.name not in fleet.isolated]
        removed = fleet.access_of(self.host).state.removed
        return [host for host in hosts if host is self.host or host.id not in removed]

    async def parts(self, method: Declaration[Any, Any], params: dict[str, Any]) -> list[dict[str, Any]]:
        return [{"rows": self._node_rows() + self.fleet.away_rows}]

    async def fetch(self, spec: ListSpec, *_: object) -> Listing:
        if spec is SECRETS:
            return Listing([{"name": name, "by": "ops", "at_ms": 0} for name in self.fleet.secrets]).decoded(
                spec
            )
        if spec is not OPERATORS:
            return Listing(self.fleet.chains).decoded(spec)
        chain = self.fleet.admin_chains[self.name]
        first = first_operators(Home.open(self.host.home), "lab").values()
        grants = {
            grant.fingerprint: grant for grant in (*first, *(parse_grant(line)[0] for line in chain.grants))
        }
        rows: list[dict[str, Any]] = [
            {"fingerprint": key, "role": grant.role, "comment": grant.comment, "line": grant.line}
            for key, grant in grants.items()
        ]
        rows += [{"fingerprint": key, "revoked": {"by": "ops"}} for key in chain.revoked]
        return Listing(rows, more={"own_keys": self.fleet.own_keys}).decoded(spec)

    async def node(self, node: str) -> dict[str, Any]:
        return self.fleet.node_page

    async def call(self, method: Declaration[Any, Any], params: dict[str, Any], *_: float) -> None:
        if method is not GREET:
            raise Refused("unknown_method", method.name)
        addresses = [address for addrs in params.values() for address, _ in addrs]
        await self.fleet.record(f"{self.name} {method.name} {' '.join(addresses)}")

    async def ask(self, method: Declaration[Any, Any], params: dict[str, Any]) -> Any:
        if method is MEMBERS:
            signed = self.fleet.access_of(self.host).state.members
            return UnsignedNodes([node for node in self.fleet.inherited if id_of(node.pub) not in signed], [])
        return {"name": self.fleet.name_of(params["name"]), "incarnation": 7}

    async def act(self, verb: str, target: str, fields: dict[str, Any]) -> dict[str, Any]:
        self.fleet.operations.append((verb, target, fields))
        await self.fleet.record(f"{self.fleet.name_of(target)} {verb}")
        return {"result": "done", "code": None, "reason": None} | self.fleet.op_results.get(verb, {})


class FakeFleet:
    """An operator's machine and the hosts web-1 to web-3, which are empty at first."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.home = Home.open(folder / "operator")
        self.hosts = {name: FakeHost(folder / name, name) for name in ("web-1", "web-2", "web-3")}
        self.version = OLD
        self.events: list[str] = []
        """`HOST STEP` for each request of the last command, over ssh or to an agent."""
        self.orders: list[dict[str, Any]] = []
        self.operations: list[tuple[str, str, dict[str, Any]]] = []
        self.sudo_used: set[bool] = set()
        self.stderr = ""
        self.status = 0
        self.elapsed_s = 0.0

        self.failures: dict[str, list[Exception]] = {}
        """The errors of an event's next occurrences."""
        self.hooks: dict[str, Callable[[], object]] = {}
        self.facts: dict[str, str | None] = {}
        self.op_results: dict[str, dict[str, str]] = {}
        self.isolated: set[str] = set()
        self.away_rows: list[dict[str, Any]] = []
        self.chains: list[dict[str, Any]] = []
        self.admin_chains = {name: AdminChain() for name in self.hosts}
        self.secrets: list[str] = []
        self.inherited: list[UnsignedNode] = []
        self.own_keys: dict[str, str] = {}
        self.refusing: set[str] = set()
        """Hosts whose agent refuses the operator's key."""
        self.node_page: dict[str, Any] = {}
        self.has_proxy = False
        self.attach_error: Exception | None = None
        self._replace_connections(patch)

    def _replace_connections(self, patch: pytest.MonkeyPatch) -> None:
        (self.folder / "libraries.zst").write_bytes(library_archive())
        (self.folder / "own.zst").write_bytes(own_archive())
        python = PythonArchive("3.15.1", "x86_64", "glibc", "cccc", self.folder / "libraries.zst")
        patch.setattr(python_choice, "python_from", lambda path, home: python)
        patch.setattr(python_choice, "bundle_for", self._bundle)
        patch.setattr(Bundle, "on_python", lambda bundle, name: bundle)
        patch.setattr(ssh_login, "login", self._login)
        patch.setattr(membership, "attach_any", self._attach)
        patch.setattr(membership, "attach_nearby", do_nothing)
        patch.setattr(admissions, "fetch_join_bundle", self._join_keys)
        patch.setattr(admissions, "exchange", self._exchange)
        patch.setattr(admissions, "remove_nodes", self._remove_nodes)
        patch.setattr(admit_nodes, "send_access_op", self._send_access_op)
        patch.setattr(membership, "POLL_INTERVAL_S", 1.0)
        patch.setattr("tui.keys.signers.agent_keys", no_keys)
        patch.setattr("tui.ops.sender.OpSender", lambda client, signer: client)
        patch.setattr("tui.cli.commands.alerting.contacts.warn_of_alert_gap", do_nothing)
        patch.setattr("tui.cli.commands.setup.deploy.run_async", self.run)
        patch.setattr("tui.cli.commands.setup.undeploy.run_async", self.run)
        patch.setattr("os.fsync", lambda descriptor: None)
        patch.setattr("subprocess.Popen.__init__", lambda *argv, **_: pytest.fail("a program was started"))

    def _bundle(self, *_: object) -> Bundle:
        number = self.version.partition("-")[0]
        return Bundle(number, self.version, self.folder / "libraries.zst", "libs", self.folder / "own.zst")

    @contextlib.asynccontextmanager
    async def _login(self, to: str, *_: object) -> AsyncIterator[FakeSsh]:
        host = self.hosts[to.rpartition("@")[2]]
        await self.record(f"{host.name} connect")
        yield FakeSsh(self, host)

    async def _attach(
        self, home: Home, known: Sequence[KnownHost], *_: object, for_upgrade: bool = False, **options: object
    ) -> FakeClient:
        """Connects to the last of the known hosts that runs."""
        if self.attach_error is not None:
            raise self.attach_error
        ids = {each.id for each in known}
        running = [host for host in reversed(self.hosts.values()) if host.agent and host.id in ids]
        accepting = [host for host in running if host.name not in self.refusing]
        for host in accepting:
            if for_upgrade or self.version == TOO_OLD or host.agent.version != TOO_OLD:
                return FakeClient(self, host)
        if accepting:
            raise Refused("old_build", "too old")
        if running:
            raise Refused("login", "unknown key")
        raise HostsUnreachable("no host answers")

    async def _join_keys(self, scope: Scope, client: FakeClient) -> Any:
        """Returns the bundle of the responding agent: its host's files, and the key that it runs with."""
        await self.record(f"{client.name} keys")
        home = Home.open(client.host.home)
        identity = read_identity(home.mesh_identity_file("lab"), "identity")
        ring = pack_ring(parse_key_file(client.host.loaded_key, "lab"), identity.sign, 0)
        return make_join_bundle(home, "lab", ring, [])

    async def _exchange(self, client: FakeClient, access: AccessSet) -> tuple[AccessSet, frozenset[bytes]]:
        return access.merged(self.access_of(client.host).records).access, frozenset()

    async def _send_access_op(
        self, client: FakeClient, signer: Any, verb: str, fields: Any, timeout_s: float
    ) -> Any:
        await self.record(f"{client.name} {verb}-nodes")
        message = access_message(verb, "lab", fields, wall_ms())
        record = AccessRecord(message, await signer.sign(message, NAMESPACE))
        for error in self.access_of(client.host).merged([record]).refused:
            raise error
        self.store(client._peers(), [record])
        await client.verify_agent(print)
        return {"result": "done"}

    async def _remove_nodes(self, client: FakeClient, signer: Any, nodes: Any, timeout_s: float) -> Spread:
        await self._send_access_op(client, signer, "remove", {"nodes": sorted(nodes)}, timeout_s)
        return Spread()

    def access_of(self, host: FakeHost) -> AccessSet:
        return AccessFile(Home.open(host.home), "lab").read()

    def store(self, hosts: Sequence[FakeHost], records: Sequence[AccessRecord]) -> None:
        for host in hosts:
            if host.key_file.exists():
                AccessFile(Home.open(host.home), "lab").add(records)

    def sign(self, names: str, verb: str, key: Identity | None = None, **args: object) -> None:
        """Stores a record on these hosts, of which `desk` is the operator's machine. By default, the operator signs."""
        key = key or read_identity(self.home.operator_key_file, "key")
        record = signed_record(key, verb, "lab", args, wall_ms())
        for name in names.split():
            home = self.home if name == "desk" else Home.open(self.hosts[name].home)
            assert AccessFile(home, "lab").add([record]).added

    def name_of(self, node: str) -> str:
        return next((host.name for host in self.hosts.values() if host.id == node), node)

    async def record(self, event: str) -> None:
        """Records a request, lets the other hosts proceed, and raises an injected error."""
        self.events.append(event)
        await asyncio.sleep(0.001)
        if event in self.hooks:
            self.hooks[event]()
        if self.failures.get(event):
            raise self.failures[event].pop(0)

    def row(self, host: FakeHost) -> dict[str, Any]:
        """Returns a running host as the mesh lists it."""
        defaults = {"away": False, "host": host.name, "cordoned": False, "maintenance": "active"}
        level = 6 if host.agent.version == TOO_OLD else LEVEL
        return {**defaults, "level": level, "daemons": {"running": 2}, **host.row()}

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        with asyncio.Runner(loop_factory=InlineLoop) as runner:
            began_s = runner.get_loop().time()
            result = runner.run(asyncio.wait_for(work, 1000))
            self.elapsed_s = runner.get_loop().time() - began_s
        return result

    def _invoke(self, command: Any, words: list[str]) -> list[dict[str, Any]]:
        for recording in (self.events, self.orders, self.operations, *self.hosts.values()):
            recording.clear()
        argv = ["--home", str(self.folder / "operator"), "--mesh", "lab", "--json", *words]
        result = CliRunner().invoke(command, argv, standalone_mode=False, catch_exceptions=False)
        self.stderr = result.stderr
        self.status = result.return_value
        rows = json.loads(result.stdout)
        assert (self.status != 0) == ("failed" in results(rows))
        return rows

    def deploy(self, line: str) -> list[dict[str, Any]]:
        return self._invoke(deploy, ["--python", str(self.folder), *line.split()])

    def undeploy(self, line: str) -> list[dict[str, Any]]:
        return self._invoke(undeploy, line.split())

    def start(self, line: str, next_version: str = OLD) -> None:
        """Deploys OLD, which has to succeed. Later commands deploy `next_version`."""
        assert set(results(self.deploy(line))) == {"done"}, self.stderr
        self.version = next_version

    def steps_of(self, name: str) -> str:
        return " ".join(event.split()[1] for event in self.events if event.startswith(name))

    def events_of(self, *steps: str) -> list[str]:
        return [event for event in self.events if event.split()[1] in steps]

    def running_versions(self) -> list[str]:
        return [host.agent.version for host in self.hosts.values() if host.agent]


async def do_nothing(*_: object) -> None:
    return None


async def no_keys() -> list[Any]:
    return []


def results(rows: list[dict[str, Any]]) -> list[str]:
    return [row["result"] for row in rows]
