"""Who may what, whole: every identity against every method that a node serves and every op that it takes.

Both lists are taken from the code. What is new there and has no row here fails: somebody has to say who may.
"""

import asyncio
import hashlib
import inspect
import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.chain.admin import admin_record
from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.membership import InheritedMember
from agent.chain.hlc import Stamp
from agent.mesh.access.authority import Authority
from agent.mesh.access.authorization import AuthorizationContext, authorize
from agent.mesh.access.guard import Guard
from agent.mesh.admission.bootstrap import create_mesh
from agent.node.methods import method_table
from agent.node.node import Node
from agent.protocol.ops.message import NAMESPACE, ROLES, VERBS, build_op, decode_op
from agent.protocol.ops.operators_file import Operators
from agent.protocol.rights import RIGHTS as RIGHTS_OF_METHODS
from agent.protocol.settings.config import Settings
from agent.system.home import Home
from discovery import sshsig
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.identity import Identity, id_text
from discovery.lifecycle import State
from discovery.links import Login, TunnelHandler
from discovery.links.limits import LoginKind, Role
from discovery.sshkey import blob_of, strings
from tests import needs
from tests.agent.chain.chain_records import (
    MESH,
    NODES,
    NONCE,
    NOW_MS,
    OPS1,
    access_of,
    body_of,
    event,
    fingerprint,
    folded,
    line,
    mesh_op,
    ulid,
)

# --- methods

LOGINS: list[tuple[str, LoginKind, Role | None]] = [
    ("member", "member", None),
    ("home", "home", None),
    ("observer", "op", "observe"),
    ("operator", "op", "operate"),
    ("admin", "op", "admin"),
    ("mesh", "mesh", "observe"),
    ("mesh that operates", "mesh", "operate"),
    ("newcomer", "join", None),
    ("holder of the mesh's key", "knock", None),
    ("returning node", "node", None),
    ("backbone", "backbone", None),
]
MEMBER, PEOPLE, MESHES = {"member"}, {"home", "observer", "operator", "admin"}, {"mesh", "mesh that operates"}
ANYBODY = MEMBER | PEOPLE | MESHES
OPERATING, NODES_THAT_OPERATE = PEOPLE - {"observer"}, {"member", "mesh that operates"}
METHODS: dict[str, set[str]] = {
    **dict.fromkeys(("hello", "challenge", "op", "known_keys", "spec", "relay"), ANYBODY),
    **dict.fromkeys(("node", "events", "follow", "run", "run_resume", "copy", "confirm_change"), ANYBODY),
    **dict.fromkeys(("daemon_log", "service_log", "connect", "sshd"), OPERATING),
    "service_named": OPERATING | NODES_THAT_OPERATE,
    "log_cause": MEMBER,
    "last": PEOPLE,
    **dict.fromkeys(("own_services", "own_alerts"), NODES_THAT_OPERATE),
    # No node may call these without an operator's ticket.
    **{f"own_{name}": set() for name in ("processes", "du", "usage", "config", "suggestions", "reach")},
    **dict.fromkeys(("own_ports", "own_timers", "own_descriptions"), NODES_THAT_OPERATE),
    **dict.fromkeys(("ports", "timers", "descriptions"), PEOPLE),
    "own_logins": set(),
    "logins": OPERATING,
    "own_patches": NODES_THAT_OPERATE,
    "patches": PEOPLE,
    "own_images": NODES_THAT_OPERATE,
    "images": PEOPLE,
    "service_history": PEOPLE,
    "own_service_history": NODES_THAT_OPERATE,
    **dict.fromkeys(("processes", "usage", "du", "reach"), OPERATING),
    "own_checks": NODES_THAT_OPERATE,
    **dict.fromkeys(("services", "alerts", "alert_rules", "unsendable", "search"), PEOPLE),
    "own_unsendable": MEMBER,
    "config": OPERATING,
    "suggestions": OPERATING,
    "own_search": MEMBER | MESHES,
    "job_obstacles": OPERATING | MEMBER,
    "test_alert": OPERATING | MEMBER,
    **dict.fromkeys(("contacts", "secrets"), PEOPLE),
    "test_contact": OPERATING,
    "mask_secrets": OPERATING,
    **dict.fromkeys(("own_contacts", "own_test_contact", "secret_values", "keep_secret"), MEMBER),
    **dict.fromkeys(("own_operators", "own_waiting", "own_kept_out"), MEMBER),
    **dict.fromkeys(("spread_access", "unsigned_nodes", "inviter"), PEOPLE),
    **dict.fromkeys(("nodes", "meshes", "watch", "resolve", "doctor", "keys", "operators", "audit"), PEOPLE),
    **dict.fromkeys(
        ("daemons", "disks", "hardware", "failures", "others_events", "past", "history", "chains", "holders"),
        PEOPLE,
    ),
    **dict.fromkeys(("specs", "spec_text", "changes", "jobs", "unwatched", "defects"), PEOPLE),
    **dict.fromkeys(("own_changes", "own_unconfirmed", "own_defects"), MEMBER),
    **dict.fromkeys(("artifact_put", "fetch", "fetch_list", "fetch_suspect"), PEOPLE),
    **dict.fromkeys(("tail", "artifact", "blob", "blob_list", "blob_suspect", "pulls"), PEOPLE | MEMBER),
    **dict.fromkeys(
        (
            "directory",
            "own_daemons",
            "own_failures",
            "own_disks",
            "own_hardware",
            "own_unwatched",
            "own_past",
            "own_history",
            "own_events",
        ),
        MEMBER | MESHES,
    ),
    "echo": MEMBER,
    **dict.fromkeys(("push_pull", "gossip", "by_relay", "own_refusals", "own_chains"), MEMBER),
    **dict.fromkeys(("chain_vectors", "chain_pull", "chain_push", "chain_trace", "chain_latest"), MEMBER),
    **dict.fromkeys(("holdings", "holdings_changed", "place", "evict", "confirm", "migrate"), MEMBER),
    "job_begin": MEMBER,
    **dict.fromkeys(("check_news", "kept_checks", "probe_checks", "own_ping_port"), MEMBER),
    "ping_port": PEOPLE,
    "checks": PEOPLE,
    "job_lacks": MEMBER,
    "connect_back": MEMBER,
    "image_plan": {"home", "admin"},
    "job_output": {"home", "admin"},
    **dict.fromkeys(("keep_copies", "kept_copy"), MEMBER),
    **dict.fromkeys(("snapshot", "newest_snapshot", "offer_snapshot"), MEMBER),
    **dict.fromkeys(("machine", "inventory", "ages", "watched_meshes"), MEMBER),
    **dict.fromkeys(("unconfirmed", "orders"), PEOPLE),
    "arrive": set(),  # of a gateway that is a member by gossip, which nobody here is
    "self_test": {"home"},
    "greet": {"home", "admin"},
    "own_greet": MEMBER,
    "admission": {"newcomer"},
    "join": {"newcomer"},
    "knock": {"holder of the mesh's key"},
    "access": MEMBER | PEOPLE | {"holder of the mesh's key", "returning node"},
    "join_keys": {"admin"},
    "joined_access": {"newcomer"},
    "keyring": MEMBER | {"returning node"},
    "backbone_push_pull": {"backbone"},
}


class Caller(SimpleNamespace):
    """The link of somebody who is logged in, as far as a method looks before it works."""

    __hash__ = object.__hash__

    def on_close(self, callback: Any) -> None:
        """It stays open."""


async def may_call(handler: Any, login: Login) -> bool:
    """Whether a method lets this login pass; what it then says to nonsense is another matter."""
    caller: Any = Caller(login=login, addr=("127.0.0.1", 1), closed=False, dialled=False, methods={})
    try:
        async with asyncio.timeout(0.05):
            if isinstance(handler, TunnelHandler):
                await handler.serve(caller, {}, Caller(accept=lambda: None))  # type: ignore[arg-type]
            elif hasattr(answer := handler(caller, {}), "__anext__"):
                try:
                    await anext(answer)
                finally:
                    await answer.aclose()
            else:
                await answer
    except Refused as error:
        return error.code not in ("login", "role")
    except QuarterdeckError, TimeoutError, StopAsyncIteration, AttributeError:
        return True
    return True


APPENDER = {"hello", "challenge", "op", "known_keys", "holders", "access"}
"""Methods for a program whose key may only append."""


@pytest.mark.real_time
def test_every_method_lets_in_whom_it_is_for_and_nobody_else(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    create_mesh(home, MESH)
    nothing: dict[str, Any] = dict.fromkeys(("name", "record", "suspicion_ms", "home"))
    nothing |= dict.fromkeys(("advertise", "join", "backbone", "update_command"), ())
    settings = Settings(
        **nothing, mesh=MESH, kind="gateway", bind="127.0.0.1", port=0, tag={}, no_mdns=True, log="json",
        profile="local", cpu_budget=100, mem_budget=100, stdin_goodbye=False,
    )  # fmt: skip

    async def run() -> tuple[dict[str, set[str]], set[str]]:
        node = Node(settings, home)
        life = asyncio.create_task(node.run())
        while node.components is None:
            assert not life.done(), life.exception()
            await asyncio.sleep(0.01)
        methods, me = method_table(node.components.api.handlers), node.components.resources.context.identity
        peer = Identity.from_seed(bytes(32))
        node.components.network.access.inherit([InheritedMember(peer.pub, "peer", 0)])
        found: dict[str, set[str]] = {name: set() for name in methods}
        for name, handler in methods.items():
            for who, kind, role in LOGINS:
                known = peer.id if kind in ("member", "backbone") else None
                if await may_call(handler, Login(kind, known, me.pub, "SHA256:x", role, me.pub_openssh())):
                    found[name].add(who)
        program = Login("op", None, me.pub, "SHA256:x", "append", me.pub_openssh())
        appender = {name for name, handler in methods.items() if await may_call(handler, program)}
        node.shutdown.request_stop("signal")
        await life
        for stored in (Path(__file__).parents[2] / "stored").glob("*/surface.json"):
            for name, was in json.loads(stored.read_text())["methods"].items():
                if name not in methods:
                    continue  # tests/stored checks which methods may be removed
                handler = methods[name]
                streams = callable(handler) and inspect.isasyncgenfunction(
                    inspect.unwrap(handler, stop=inspect.isasyncgenfunction)
                )
                assert was in (None, "streams" if streams else "calls"), name
        return found, appender

    found, appender = asyncio.run(run())
    assert found == METHODS
    assert appender == APPENDER
    assert METHODS.keys() == RIGHTS_OF_METHODS.keys()


def test_method_without_a_row_in_the_table_is_an_error_at_the_start() -> None:
    async def toy(link: Any, params) -> None: ...

    with pytest.raises(LocalError, match="toy: no row"):
        Guard(1, "web-1").protect({"hello": toy, "toy": toy})


# --- ops

HERE, EVERYWHERE = "here", "everywhere"
"""Whether a key of the host's own file will do, or only one that the whole mesh knows."""


@dataclass(frozen=True)
class Need:
    """What an op takes."""

    role: str
    known: str = HERE
    fields: dict[str, Any] = field(default_factory=dict)
    """Further args, for the ops that have some."""


A = NODES[0]
SPEC = b"daemon = []"
HASH = "ab" * 32
OPS: dict[str, Need] = {
    **dict.fromkeys(("kill", "drain", "update", "resume", "cordon", "uncordon"), Need("operate")),
    **dict.fromkeys(("maintenance_enter", "maintenance_exit", "restart_daemons"), Need("operate")),
    **dict.fromkeys(("clear_avoid", "invalidate_placement"), Need("operate")),
    **dict.fromkeys(("start", "stop", "restart"), Need("operate", HERE, {"name": "web"})),
    **dict.fromkeys(("reload", "enable", "disable"), Need("operate", HERE, {"name": "web"})),
    "stop_process": Need("admin", HERE, {"pid": 1749, "start_ticks": 5, "boot": "0a", "signal": "TERM"}),
    "tag": Need("operate", HERE, {"add": {"rack": "3"}}),
    "forget_mesh": Need("operate", EVERYWHERE, {"name": "shop"}),
    "forget": Need("operate", EVERYWHERE, {"node": "0" * 16, "name": "web3", "incarnation": 1}),
    "ack": Need("operate", EVERYWHERE, {"ids": ["k3f9a2"]}),
    "silence": Need("operate", EVERYWHERE, {"locator": "fleet web-1", "for_ms": 1000}),
    "order": Need(
        "operate", EVERYWHERE, {"node": "0" * 16, "name": "web3", "op": "cordon", "within_ms": 1000}
    ),
    "withdraw_order": Need("operate", EVERYWHERE, {"order": ulid(8)}),
    "drop_replicas": Need("admin"),
    "run": Need("admin", HERE, {"argv": ["uptime"]}),
    "copy": Need("admin", HERE, {"path": "/etc/motd", "hash": HASH, "list": HASH, "size": 1, "mode": 420}),
    "compare": Need("admin", HERE, {"path": "/etc/motd", "hash": HASH, "size": 1}),
    "confirm": Need("admin", HERE, {"ids": ["k3f9a2"]}),
    "invite": Need("admin", EVERYWHERE, {"ttl_ms": 1000, "pub": bytes(32)}),
    "append": Need("append", EVERYWHERE, {"chain": "log", "sha256": HASH}),
    "put": Need(
        "operate", EVERYWHERE, {"name": "file", "hash": HASH, "list": HASH, "size": 1, "replicas": 2}
    ),
    "rotate_key": Need("admin", EVERYWHERE),
    "admit": Need("admin", EVERYWHERE, {"nodes": [{"pub": bytes(32), "name": "web", "secrets": True}]}),
    "remove": Need("admin", EVERYWHERE, {"nodes": ["0" * 16]}),
    "lock_out": Need("admin", EVERYWHERE, {"hosts": ["0" * 16]}),
    "finish_lock_out": Need("admin", EVERYWHERE, {"lock_out": "0" * 26, "generation": 2}),
    "apply": Need("admin", EVERYWHERE, {"sha256": hashlib.sha256(SPEC).hexdigest()}),
    "job": Need("admin", EVERYWHERE, {"batches": [["0" * 16]], "until_ms": NOW_MS}),
    **dict.fromkeys(("job_pause", "job_resume", "job_cancel"), Need("admin", EVERYWHERE, {"job": ulid(3)})),
    "set_secret": Need("admin", EVERYWHERE, {"name": "db", "sha256": HASH}),
    "add_contact": Need("admin", EVERYWHERE, {"name": "db", "sha256": HASH, "service": "ntfy"}),
    **dict.fromkeys(("remove_secret", "remove_contact"), Need("admin", EVERYWHERE, {"name": "db"})),
    "grant_operator": Need("admin", EVERYWHERE, {"line": line(NODES[4], "new", "observe")}),
    "revoke_operator": Need("admin", EVERYWHERE, {"fingerprint": fingerprint(NODES[4])}),
}


@dataclass(frozen=True)
class Who:
    """Somebody who signs. `here`, `everywhere`: the role by all that the host knows, and by the roster alone."""

    name: str
    here: str | None
    everywhere: str | None
    code: str = "role"
    """Why the host refuses whoever has no role."""
    options: str = ""
    certificate: str = ""
    """Principals of the certificate that it signs with."""

    @property
    def key(self) -> Identity:
        return Identity.from_seed(self.name.ljust(32).encode()[:32])


RIGHTS = {
    "append": ("append",),
    "observe": ("observe",),
    "operate": ("append", "observe", "operate"),
    "admin": ROLES,
}
SIGNERS = [
    *(Who(f"{role} by the host's file", role, None) for role in ROLES),
    *(Who(f"{role} by the roster", role, role) for role in ROLES),
    Who("revoked", None, None, "revoked"),
    Who("expired", None, None, "key_expired", 'expiry-time="20200101Z"'),
    Who("from a wrong address", None, None, "from_address", 'from="10.9.9.9"'),
    Who("certified", "admin", "admin", certificate="ops"),
    Who("certified for another name", None, None, "principal", certificate="web"),
    Who("a member's own key", None, None, "unknown_key"),
    Who("another mesh's key", None, None, "unknown_key"),
    Who("unknown", None, None, "unknown_key"),
]


class World:
    """A host whose file and whose mesh's roster know these people."""

    def __init__(self, place: Path) -> None:
        needs.need("ssh-keygen")
        self._place = place
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", place / "ca"], check=True)
        ca = " ".join((place / "ca.pub").read_text().split()[:2])
        genesis = [line(OPS1, "ops1"), f'cert-authority,principals="ops",environment="QD_ROLE=admin" {ca} ca']
        listed = []
        for who in SIGNERS:
            plain = line(who.key, who.name.replace(" ", "-"), who.here or "admin")
            if who.here and not who.everywhere:
                listed.append(plain)
            elif (
                who.everywhere or who.code in ("revoked", "key_expired", "from_address")
            ) and not who.certificate:
                genesis.append(f"{who.options},{plain}" if who.options else plain)
        (place / "authorized_operators").write_text("\n".join(listed))
        revoked = next(who for who in SIGNERS if who.code == "revoked")
        gone = mesh_op("revoke_operator", {"fingerprint": fingerprint(revoked.key)}, 1, A)
        order = mesh_op("order", OPS["order"].fields, 8, NODES[1])
        self.fold = folded(
            [
                event(A, 1, Stamp(NOW_MS - 10, 0), body_of(gone, OPS1)),
                event(NODES[1], 1, Stamp(NOW_MS - 10, 0), body_of(order, OPS1)),
                *(
                    event(
                        NODES[1],
                        number,
                        Stamp(NOW_MS - 10, number),
                        body_of(mesh_op(verb, OPS[verb].fields, 10 + number, NODES[1]), OPS1),
                    )
                    for number, verb in enumerate(("set_secret", "add_contact"), 2)
                ),
            ],
            genesis,
        )
        self.access = access_of([event(A, 1, Stamp(NOW_MS - 10, 0), body_of(gone, OPS1))], genesis)
        file = Operators(place / "authorized_operators")
        self.authority = Authority(file, lambda: self.fold.state)

    def blob(self, who: Who) -> bytes:
        """What the signature carries: the key, or its certificate."""
        if not who.certificate:
            return blob_of(who.key.pub_openssh())
        (self._place / "key.pub").write_text(who.key.pub_openssh())
        make = ["ssh-keygen", "-q", "-s", "ca", "-I", "x", "-n", who.certificate, "key.pub"]
        subprocess.run(make, cwd=self._place, check=True)
        return blob_of((self._place / "key-cert.pub").read_text())

    def refusal(self, who: Who, verb: str) -> str | None:
        """The code with which this host refuses that op; None where it is taken."""
        need, blob = OPS[verb], self.blob(who)
        about: dict[str, Any] = {"mesh": MESH, "target": id_text(A.id), "op_id": ulid(7), "nonce": NONCE}
        message = build_op(verb, **about, now_ms=NOW_MS, fields=need.fields)
        signature = strings(b"ssh-ed25519", who.key.sign(sshsig.signed_data(message, NAMESPACE)))
        armored = sshsig.armor(blob, NAMESPACE, signature)
        try:
            self._judge(verb, need, message, armored)
        except Refused as error:
            return error.code
        return None

    def _judge(self, verb: str, need: Need, message: bytes, armored: str) -> None:
        signer = sshsig.verify(message, armored, NAMESPACE)
        context = AuthorizationContext(
            MESH, id_text(A.id), self.authority, lambda _: None, lambda _: True, State.ALIVE
        )
        authorize(message, signer, peer_addr="10.0.0.1", now_ms=NOW_MS, context=context)
        if verb in ("put", "append"):
            self.authority.require_roster_role(signer.blob, need.role, NOW_MS, verb)
            return
        if verb in ("run", "copy", "compare", "confirm"):
            return  # its target alone has it on record
        if VERBS[verb].changes_access:
            for why in self.access.merged([AccessRecord(message, armored)]).refused:
                raise why
            return
        content = SPEC if verb == "apply" else None
        body = admin_record.op_body(decode_op(message), message, armored, "x", content)
        why = self.fold.refusal(event(A, 2, Stamp(NOW_MS, 0), body), NOW_MS)
        if why is not None:
            raise why


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    yield World(tmp_path_factory.mktemp("who"))


def test_every_op_has_a_row() -> None:
    assert OPS.keys() == VERBS.keys() - {"join", "claim_name"}, "no operator signs those two"


@pytest.mark.parametrize("who", SIGNERS, ids=lambda who: who.name)
def test_op_is_taken_from_whom_it_may_come_and_from_nobody_else(world: World, who: Who) -> None:
    for verb, need in OPS.items():
        has = who.here if need.known == HERE else who.everywhere
        may = need.role in RIGHTS.get(has or "", ())
        code = world.refusal(who, verb)
        assert (code is None) is may, f"{verb} by {who.name}: {code}"
        if who.here is None:
            assert code == who.code, verb


def test_guard_admits_exactly_the_listed_logins_to_each_method() -> None:
    async def serve(link, params) -> dict:
        return {}

    async def admits(handler, kind, role) -> bool:
        try:
            await handler(Caller(login=Login(kind, None, None, "SHA256:x", role, "")), {})
        except Refused:
            return False
        return True

    async def scenario() -> None:
        # The handler of `arrive` has a further check of its own.
        expected = METHODS | {"arrive": {"member", "backbone"}}
        methods = Guard(1, "web-1").protect(dict.fromkeys(RIGHTS_OF_METHODS, serve))
        for name, handler in methods.items():
            admitted = {who for who, kind, role in LOGINS if await admits(handler, kind, role)}
            assert admitted == expected[name], name
            assert await admits(handler, "op", "append") == (name in APPENDER), name

    asyncio.run(scenario())
