"""Nodes for tests of artifacts: real listeners and links on loopback, each node with a data service and an engine."""

import asyncio
import base64
import contextlib
import os
import random
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from agent.mesh.access.guard import Guard
from agent.programs.engine_runtime import EngineRuntime
from agent.programs.reconciler.actions import Action, DispatchError
from agent.programs.reconciler.inputs import Admin, AdminOp, Event, Health, NodeHealth, PeerState
from agent.programs.reconciler.tuning import EngineConfig
from agent.protocol.ops.message import NAMESPACE, build_op, new_ulid
from agent.protocol.ops.operators_file import Operator
from agent.storage.blobs import ArtifactEntry
from agent.storage.chunks import CHUNK_BYTES, hash_chunks, list_digest
from agent.storage.data_context import DataContext
from agent.storage.data_service import DataService
from agent.storage.holder_score import HolderCandidate
from agent.storage.holdings import Holdings, OwnHoldings
from agent.storage.put_auth import PutAuthorizer
from agent.storage.put_op import decode_put
from discovery import sshsig
from discovery.errors import Refused, Unreachable
from discovery.identity import Identity, id_text, node_id, raw_ed25519
from discovery.lifecycle import State
from discovery.links import Link, Listener, Login, dial
from discovery.member import Addr
from discovery.versions import LEVEL
from tests.discovery.links.loopback_links import MESH_KEYS, bound
from tests.waiting import async_wait_until

MESH = "alpha"
OPERATOR = Identity.from_seed(b"o" * 32)
FAST_ENGINE = EngineConfig(tick_interval_ms=20, stabilise_ms=40, pull_cooldown_ms=5, dead_after_ms=200)
"""Engine settings with short times: minutes become moments."""


def random_bytes(size: int, seed: int = 1) -> bytes:
    return random.Random(seed).randbytes(size)


def split_chunks(data: bytes) -> list[bytes]:
    return [data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)]


PUT = ("name", "hash", "list", "size", "replicas")


def build_put(**fields: Any) -> bytes:
    """Builds the message of a put."""
    return build_op("put", fields={key: fields.pop(key) for key in PUT}, **fields)


def entry_for(
    name: str,
    data: bytes,
    *,
    replicas: int = 1,
    at_ms: int = 1_000,
    mesh: str = MESH,
    signer: Identity = OPERATOR,
) -> ArtifactEntry:
    """Entry of a put that was signed at that time."""
    sums = hash_chunks(split_chunks(data))
    message = build_put(
        name=name,
        hash=sums.hash,
        list=list_digest(sums.list),
        size=len(data),
        replicas=replicas,
        mesh=mesh,
        target="0" * 16,
        op_id=new_ulid(at_ms, os.urandom(10)),
        nonce="0" * 32,
        now_ms=at_ms,
    )
    signature = sshsig.sign(message, signer, NAMESPACE)
    fingerprint = sshsig.verify(message, signature, NAMESPACE).fingerprint
    return ArtifactEntry.of(decode_put(message), fingerprint, message, signature)


class OperatorList:
    """Operators of a mesh: OPERATOR, and the further keys in `pubs`."""

    def __init__(self) -> None:
        self.role = "operate"
        self.pubs = [OPERATOR.pub]

    def authorize_key(self, key: str | bytes, peer_addr: str | None, now_ms: int) -> Operator:
        if not isinstance(key, bytes) or key[-32:] not in self.pubs:
            raise Refused("unknown_key", "not an operator here")
        return Operator(self.role, "ops1", "SHA256:ops1", 1)

    def name_of(self, blob: bytes) -> str | None:
        return "ops1"


class UnknownFlags:
    """Flags of members whose records do not say if they hold anything."""

    changed: set[int] | None = None

    def departed(self) -> tuple[int, ...]:
        return ()

    def get(self, node: int) -> bool | None:
        return None

    def set_own(self, holds_anything: bool) -> None: ...


class FixedPutPolicy:
    """Put policy of a node. `check_signer` may refuse puts of other nodes."""

    def __init__(self, authorize: PutAuthorizer, check_signer: Any) -> None:
        self.authorize, self.check_signer = authorize, check_signer

    def record(self, entry: ArtifactEntry, authorized: Any) -> None: ...


class DataNode:
    """One node. Another node can reach it while `up` is True."""

    def __init__(self, world: NodeMesh, name: str, place: Path, config: EngineConfig, **more: Any) -> None:
        self.world, self.name, self.place, self.config = world, name, place, config
        self.identity = Identity.from_seed(name.encode().ljust(32, b"-"))
        self.id = self.identity.id
        self.more = more
        self.nonces: set[str] = set()
        self.emitted: list[tuple[str, dict[str, Any]]] = []
        self.links: dict[int, Link] = {}
        self.dialling: dict[int, asyncio.Lock] = {}
        self.cordoned = False
        self.up = False
        self.wall_ms = 1_000_000
        self.roll = OperatorList()
        self.failed: list[str] = []

    async def start(self) -> None:
        self.up = True
        self.runtime = EngineRuntime.start(self.config, self, this_node=self.id)
        context = DataContext(
            node_id=self.id,
            mesh=MESH,
            own_holdings=OwnHoldings(time.monotonic_ns()),
            holdings=Holdings(self.id),
            members=self.members,
            link_to=self.link_to,
            probe=self.link_to,
            send_event=self.tell,
            is_draining=lambda: self.runtime.loop.state.draining,
            emit=lambda kind, **fields: self.emitted.append((kind, fields)),
        )
        authorize = PutAuthorizer(
            mesh=MESH,
            target=id_text(self.id),
            authority=self.roll,
            take_nonce=self.take_nonce,
            wall_ms=lambda: self.wall_ms,
            state=lambda: State.ALIVE,
            max_role="admin",
        )
        more = dict(self.more)
        puts = FixedPutPolicy(authorize, more.pop("check_signer", lambda signer, put: None))
        self.data = DataService(self.place, context, puts, UnknownFlags(), **more)
        self.data.store.reserve_bytes = 0
        sock = bound()
        self.addr: Addr = sock.getsockname()
        self.listener = await Listener.start(
            sock,
            host_key=self.identity,
            authorise=self.world.authorise,
            methods=Guard(self.id, "station").protect(
                {
                    **self.data.methods(),
                    "hello": self.hello,
                    "nodes": self.nodes,
                    "challenge": self.challenge,
                    "chains": self.chains,
                    "meshes": self.meshes,
                }
            ),
            on_link=self.adopt,
        )
        self.listener.mesh_keys = lambda: MESH_KEYS
        self.data.start()

    async def meshes(self, link: Link, params) -> Any:
        return {"meshes": [{"mesh": "alpha"}]}

    async def chains(self, link: Link, params) -> Any:
        return {"rows": await self.data.requests.chains()}

    async def close(self) -> None:
        self.up = False
        await self.data.close()
        await self.runtime.shutdown()
        for link in list(self.links.values()):
            await link.close()
        await self.listener.close()

    def adopt(self, link: Link) -> None:
        if link.login.node is not None:
            self.links[link.login.node] = link

    async def nodes(self, link: Link, params) -> Any:
        yield {"rows": [{"id": id_text(self.id), "name": self.name, "kind": "broker", "state": "alive"}]}

    async def hello(self, link: Link, params) -> Any:
        return {
            "id": id_text(self.id),
            "name": self.name,
            "mesh": MESH,
            "kind": "broker",
            "state": "alive",
            "level": LEVEL,
        }

    async def challenge(self, link: Link, params) -> Any:
        nonce = os.urandom(16).hex()
        self.nonces.add(nonce)
        return {
            "nonce": nonce,
            "wall_ms": self.wall_ms,
            "mesh": MESH,
            "name": self.name,
            "route": "local",
            "level": LEVEL,
            "max_role": "admin",
            "ssh_port": 22,
            "key": self.identity.pub.hex(),
            "updating": False,
        }

    def take_nonce(self, nonce: str) -> bool:
        known = nonce in self.nonces
        self.nonces.discard(nonce)
        return known

    def members(self) -> dict[int, HolderCandidate]:
        return {
            station.id: HolderCandidate(
                station.id,
                station.name,
                live=station.up,
                cordoned=station.cordoned,
                draining=station.up and station.runtime.loop.state.draining,
                disk=0.5,
                rtt_ms=1.0,
            )
            for station in self.world.stations
        }

    async def link_to(self, node: int) -> Link:
        async with self.dialling.setdefault(node, asyncio.Lock()):
            if (link := self.links.get(node)) is not None and not link.closed:
                return link
            other = next((s for s in self.world.stations if s.id == node and s.up), None)
            if other is None:
                raise Unreachable("nobody there")
            link = self.links[node] = await dial(
                other.addr,
                identity=self.identity,
                username="member",
                mesh_keys=MESH_KEYS,
                expect_pub=other.identity.pub,
                methods=self.data.methods(),
            )
            return link

    def tell(self, event: Event) -> None:
        self.runtime.loop.publish_nowait(event)

    async def dispatch(self, action: Action) -> None:
        try:
            assert await self.data.dispatch(action)
        except DispatchError as error:
            self.failed.append(f"{action.KIND}: {error}")
            raise

    # --- by hand

    async def take(self, name: str, data: bytes, *, replicas: int = 1, at_ms: int = 1_000) -> ArtifactEntry:
        """Stores an artifact as if it had been put on this node."""
        entry = entry_for(name, data, replicas=replicas, at_ms=at_ms)
        store = self.data.store
        part = store.partial_file(entry.hash, entry.size, hash_chunks(split_chunks(data)).list)
        part.open()
        for chunk in split_chunks(data):
            part.add_chunk(chunk)
        store.add_blob(part)
        store.save_entry(entry)
        self.data.artifacts.update_holding(name)
        return entry

    def holds(self, name: str) -> bool:
        return self.data.artifacts.head(name) is not None

    async def admin(self, op: Any, **fields: Any) -> None:
        await self.runtime.loop.publish(Admin(AdminOp(op, self.id, **fields)))
        for other in self.world.stations:
            if other is not self and other.up:
                draining = self.runtime.loop.state.draining or op == "drain"
                await other.runtime.loop.publish(PeerState(self.id, draining=draining and op != "resume"))


class NodeMesh:
    """Nodes that know each other."""

    def __init__(self) -> None:
        self.stations: list[DataNode] = []

    def authorise(self, key_line: str, username: str, addr: Addr) -> Login | None:
        pub = raw_ed25519(base64.b64decode(key_line.split()[1]))
        assert pub is not None
        if username == "member" and any(s.identity.pub == pub for s in self.stations):
            return Login("member", node_id(pub), pub, f"of {node_id(pub)}", None, key_line)
        if username in ("home", "op", "mesh"):
            return Login(username, None, pub, f"as {username}", "operate", key_line)  # type: ignore[arg-type]
        return None

    def changed(self) -> None:
        """Reports the live nodes to all nodes."""
        for station in self.stations:
            if station.up:
                station.data.members_changed()
                for other in self.stations:
                    if other is not station:
                        health = Health.HEALTHY if other.up else Health.UNREACHABLE
                        station.tell(NodeHealth(other.id, health))

    async def end(self, station: DataNode) -> None:
        """Stops a node without a goodbye."""
        await station.close()
        self.changed()


@contextlib.asynccontextmanager
async def running_nodes(
    tmp_path: Path,
    count: int,
    config: EngineConfig = FAST_ENGINE,
    kind: type[DataNode] = DataNode,
    **more: Any,
) -> AsyncIterator[list[Any]]:
    """Starts nodes that all know each other, and yields them in ascending order of their ids."""
    made = NodeMesh()
    names = [f"node-{at}" for at in range(count)]
    stations = [kind(made, name, tmp_path / name, config, **more) for name in names]
    stations.sort(key=lambda station: station.id)
    made.stations = stations
    for station in stations:
        await station.start()
    made.changed()
    await async_wait_until(lambda: all(is_in_step(one, other) for one in stations for other in stations))
    try:
        yield stations
    finally:
        for station in stations:
            if station.up:
                await station.close()


def is_in_step(station: DataNode, other: DataNode) -> bool:
    """Returns True if a node knows another one's holdings and has no messages left to send."""
    return not station.data.holdings_sync._tasks and station.data.holdings.is_current(
        other.id, other.data.own_holdings.summary()
    )


async def wait_for_holders(
    stations: list[DataNode], name: str, count: int, within_s: float = 60.0
) -> list[DataNode]:
    """Waits until exactly `count` nodes hold an artifact and all nodes know it. Returns the holders."""
    up = [s for s in stations if s.up]

    def settled() -> bool:
        holding = sorted(s.id for s in up if s.holds(name))
        key: Any = ("artifact", name)
        return len(holding) == count and all(s.data.holdings.live_holders(key) == holding for s in up)

    await async_wait_until(settled, timeout_s=within_s)
    return [s for s in up if s.holds(name)]


def run(work: Callable[[], Any]) -> None:
    asyncio.run(work())
