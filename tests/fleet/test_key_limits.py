"""What the holder of one key or port can't do, with real agents. tests/test_security_claims.py maps the manual to these."""

import asyncio
import socket
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.mesh.admission.keyring import parse_key_file
from agent.mesh.network.ssh_join import derive_login_key
from agent.protocol.ops.message import NAMESPACE, build_op, new_ulid
from agent.protocol.rights import RIGHTS
from agent.system.home import Home, read_identity
from discovery import sshsig
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import Identity
from discovery.links import Link, SocketStream, dial, splice
from tests.agent.protocol.test_rights import METHODS, table_in
from tests.fleet.harness import BIN, Fleet, closed_port
from tests.fleet.machines import mesh_keys_beside
from tests.raw_rpc import raw, raw_stream, raw_tunnel
from tests.waiting import DEFAULT_WAIT_S, wait_until
from tui.client.client import Client

pytestmark = pytest.mark.fleet

TOKEN = "5b1c7e0a-93d4-4f6e-8a21-0c9d7f3e6b42"
SPEC = """
[[daemon]]
name = "crashing"
command = ["sh", "-c", "echo PRIVATE log line; exit 1"]

[[check]]
name = "shop"
url = "http://127.0.0.1:{port}/PRIVATE"
every = "2s"

[[check]]
name = "backup"
heartbeat = "1d"
token = "backup-ping"

[[check]]
name = "other"
heartbeat = "1d"
"""
PAGES = ("/", "/metrics", "/fleet")


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """Three hosts, each named after its `max_role`. The host `admin` has a `--metrics` port."""
    with Fleet(tmp_path_factory.mktemp("home")) as fleet:
        fleet.init()
        limited = [fleet.agent(role, "--max-role", role).start() for role in ("observe", "operate")]
        fleet.converged([*limited, fleet.agent("admin", "--metrics", "0").start()])
        yield fleet


def node_key_file(fleet: Fleet) -> Path:
    return Home.open(fleet.home).node_dir("alpha", "admin") / "identity_ed25519"


def key_of(fleet: Fleet, holder: str) -> Identity:
    """Returns one of the mesh's keys. The node is the host `admin`."""
    home = Home.open(fleet.home)
    if holder == "mesh key":
        keys = parse_key_file(home.mesh_key_file("alpha").read_text(), "alpha")
        return derive_login_key(keys.ring.primary, "alpha")
    files = {
        "node key": node_key_file(fleet),
        "client key": home.client_key_file,
        "identity key": home.mesh_identity_file("alpha"),
        "operator key": home.operator_key_file,
    }
    return read_identity(files[holder], holder)


async def log_in(
    fleet: Fleet, host: str, key: Identity, username: str, sock: socket.socket | None = None, mesh_keys=()
) -> Link:
    addr = fleet.entry(fleet.agents[host]).host_port
    return await dial(
        addr,
        identity=key,
        username=username,
        expect_pub=None,
        sock=sock,
        timeout_s=DEFAULT_WAIT_S,
        mesh_keys=mesh_keys,
    )


# --- logins and signatures


@pytest.mark.parametrize("username", ["op", "member", "home", "join", "knock", "mesh", "backbone"])
def test_unknown_key_cannot_log_in(mesh: Fleet, username: str) -> None:
    with pytest.raises(Refused) as refused:
        asyncio.run(log_in(mesh, "admin", Identity.generate(), username))
    assert refused.value.code == "login"


def test_node_key_cannot_log_in_without_the_mesh_key(mesh: Fleet) -> None:
    key = key_of(mesh, "node key")
    valid_keys = mesh_keys_beside(node_key_file(mesh), "alpha")

    async def run() -> None:
        await (await log_in(mesh, "observe", key, "member", mesh_keys=valid_keys)).close()
        for mesh_keys in ([], [bytes(32)]):
            with pytest.raises(Refused) as refused:
                await log_in(mesh, "observe", key, "member", mesh_keys=mesh_keys)
            assert refused.value.code == "login"

    asyncio.run(run())
    for reason in ("no_mesh_key", "wrong_mesh_key"):
        mesh.agents["observe"].wait("login.refused", reason=reason)


def test_mesh_key_cannot_log_in_as_a_node(mesh: Fleet) -> None:
    key = key_of(mesh, "mesh key")

    async def run() -> None:
        await (await log_in(mesh, "admin", key, "knock")).close()
        for username in ("member", "op", "home"):
            with pytest.raises(Refused) as refused:
                await log_in(mesh, "admin", key, username)
            assert refused.value.code == "login"

    asyncio.run(run())


@pytest.mark.parametrize("holder", ["mesh key", "node key", "client key", "identity key", "operator key"])
def test_only_an_operator_key_signs_commands(mesh: Fleet, holder: str) -> None:
    key = key_of(mesh, holder)

    async def send(client: Client) -> Any:
        challenge = await client.challenge(client.id)
        now_ms = challenge["wall_ms"]
        op_id = new_ulid(now_ms, key.pub[:10])
        message = build_op(
            "uncordon", mesh="alpha", target=client.id, op_id=op_id, nonce=challenge["nonce"], now_ms=now_ms
        )
        request = {"target": client.id, "message": message, "signature": sshsig.sign(message, key, NAMESPACE)}
        return await client.call(raw("op"), request)

    answer = mesh.ask(mesh.agents["admin"], send)
    expected = ("done", None) if holder == "operator key" else ("refused", "unknown_key")
    assert (answer["result"], answer["code"]) == expected


# --- traffic


def test_gossip_shows_no_names(fleet: Fleet) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener:
        listener.bind(("127.0.0.1", 0))
        listener.settimeout(DEFAULT_WAIT_S)
        fleet.agent("private-name", "--join", f"127.0.0.1:{listener.getsockname()[1]}").start()
        packet = listener.recv(65_536)
    assert b"private-name" not in packet and b"alpha" not in packet


class Tap(SocketStream):
    """The end of a relayed connection, which passes the bytes for the caller through `edit`."""

    def __init__(self, sock: socket.socket, edit: Callable[[bytes], bytes]) -> None:
        super().__init__(sock)
        self._edit = edit

    async def write(self, data: bytes) -> None:
        await super().write(self._edit(data))


def test_relay_can_neither_read_nor_modify_a_connection(mesh: Fleet) -> None:
    relayed = bytearray()
    corrupting = asyncio.Event()

    def edit(data: bytes) -> bytes:
        relayed.extend(data)
        return data[:-1] + bytes([data[-1] ^ 1]) if corrupting.is_set() else data

    async def run(relay: Client) -> None:
        target = mesh.entry(mesh.agents["operate"])
        tunnel = await relay.link.tunnel(raw_tunnel("relay"), {"target": target.id}, DEFAULT_WAIT_S)
        ours, theirs = socket.socketpair()
        copying = asyncio.create_task(splice(tunnel, Tap(theirs, edit)))
        try:
            link = await log_in(mesh, "operate", key_of(mesh, "client key"), "home", ours)
            hello: Any = await link.call(raw("hello"), {}, DEFAULT_WAIT_S)
            assert hello["name"] == "operate"
            corrupting.set()
            with pytest.raises(QuarterdeckError):
                await link.call(raw("hello"), {}, DEFAULT_WAIT_S)
            assert link.closed
        finally:
            copying.cancel()
            await asyncio.gather(copying, return_exceptions=True)

    mesh.ask(mesh.agents["admin"], run)
    assert relayed and b"operate" not in relayed and b"alpha" not in relayed


# --- max_role

STREAMS = ("daemon_log", "service_log")
BLOCKED = [
    (method, max_role)
    for _, commands, max_roles in table_in("on another host")
    for command in commands
    for method in METHODS[command]
    if "member" in RIGHTS[method].logins and method != "own_usage"
    for max_role in max_roles
]
"""Each method behind the manual's table, with each `max_role` that blocks it."""


@pytest.mark.parametrize(("method", "max_role"), BLOCKED)
def test_max_role_blocks_a_node_that_calls_the_host_directly(mesh: Fleet, method: str, max_role: str) -> None:
    """The caller uses the key of the host `admin`, as root there could, and so bypasses the checks of its agent."""
    key = key_of(mesh, "node key")
    mesh_keys = mesh_keys_beside(node_key_file(mesh), "alpha")

    async def call() -> None:
        link = await log_in(mesh, max_role, key, "member", mesh_keys=mesh_keys)
        try:
            if method == "connect":
                await link.tunnel(raw_tunnel(method), {}, DEFAULT_WAIT_S)
            elif method in STREAMS:
                await anext(link.stream(raw_stream(method), {}))
            else:
                await link.call(raw(method), {}, DEFAULT_WAIT_S)
        finally:
            await link.close()

    with pytest.raises(Refused) as refused:
        asyncio.run(call())
    assert refused.value.code == "max_role"


# --- the metrics port


def request(mesh: Fleet, path: str, method: str = "GET", body: bytes | None = None) -> tuple[int, str]:
    url = f"http://{mesh.agents['admin'].wait('metrics.ready')['addr']}{path}"
    try:
        with urllib.request.urlopen(urllib.request.Request(url, body, method=method), timeout=60) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def check_states(mesh: Fleet) -> dict[str, str]:
    return {row["name"]: row["state"] for row in mesh.qd_json("checks", "--via", "admin")}


@pytest.fixture(scope="module")
def failing(mesh: Fleet) -> Fleet:
    """The mesh with a log line, a URL, a heartbeat's message and an operator's reason that each say PRIVATE."""
    set_secret = [str(BIN / "qd"), "secrets", "set", "backup-ping", "--home", str(mesh.home)]
    subprocess.run(set_secret, input=TOKEN.encode(), env=mesh.env, check=True, timeout=60)
    spec = mesh.home / "spec.toml"
    spec.write_text(SPEC.format(port=closed_port()))
    assert mesh.qd("apply", str(spec), "--yes").returncode == 0
    assert mesh.qd("cordon", "operate", "--reason", "PRIVATE reason").returncode == 0
    wait_until(
        lambda: request(mesh, f"/ping/{TOKEN}/fail", "POST", b"PRIVATE message")[0] == 200,
        "the report is accepted",
    )
    wait_until(
        lambda: {check_states(mesh)[name] for name in ("shop", "backup")} == {"down"},
        lambda: f"both checks are down: {check_states(mesh)}",
    )
    wait_until(lambda: "PRIVATE" in mesh.qd("failures", "--json").stdout, "the daemon has failed")
    return mesh


def test_metrics_port_shows_no_reason_message_url_or_log_line(failing: Fleet) -> None:
    wait_until(lambda: 'check="shop"' in request(failing, "/fleet")[1], "the checks are exported")
    for path in PAGES:
        status, page = request(failing, path)
        assert status == 200 and "admin" in page
        assert "PRIVATE" not in page, path


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE"])
def test_metrics_port_accepts_no_change_without_a_token(failing: Fleet, method: str) -> None:
    for path in (*PAGES, "/ping/backup", "/ping/backup-ping"):
        assert request(failing, path, method, b"")[0] in (404, 405, 429), path
    assert check_states(failing)["backup"] == "down"


def test_ping_token_reports_only_its_heartbeat_and_reads_nothing(failing: Fleet) -> None:
    before = check_states(failing)
    for path in (f"/ping/{TOKEN}/other", f"/ping/{TOKEN}/metrics", f"/{TOKEN}"):
        assert request(failing, path)[0] in (404, 429), path
    assert request(failing, f"/ping/{TOKEN}/fail?check=other", "POST", b"PRIVATE again") == (200, "OK")
    wait_until(lambda: "PRIVATE again" in failing.qd("checks", "--json").stdout, "the report has arrived")
    assert check_states(failing) == before
