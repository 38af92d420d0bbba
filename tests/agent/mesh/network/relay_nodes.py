"""Nodes of several meshes on loopback, with links and relays but without gossip. Tests decide which ones can dial each
other."""

import asyncio
import base64
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any, cast

from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.relay import Relay, RelayLimits
from agent.mesh.network.relay_choice import relays_among
from agent.mesh.network.router import Router
from discovery.gossip_pool import GossipPool
from discovery.identity import Identity, node_id, raw_ed25519
from discovery.lifecycle import State
from discovery.links import Link, Listener, Login
from discovery.links.limits import LoginKind
from discovery.member import Addr, Member, Record, SignedRecord
from discovery.topic import Topic
from tests.discovery.links.loopback_links import bound
from tests.raw_rpc import raw


class Gossip:
    """Replaces the gossip pool: holds the members, and notes the reports of a ConnectionPool."""

    def __init__(self) -> None:
        self.swim = self
        self.slowness = 1.0
        self.removed: set[int] = set()
        self.members: dict[int, Member] = {}
        self.counters: Counter[str] = Counter()
        self.link_messages: Topic[[object]] = Topic()
        self.heard: list[tuple[str, int]] = []

    def link_responded(self, node: int, now: float) -> None:
        self.heard.append(("answered", node))

    def link_opened(self, node: int, addr: Addr, now: float) -> None:
        self.heard.append(("opened", node))

    def link_closed(self, node: int, now: float) -> None:
        self.heard.append(("closed", node))

    def send_hello(self, node: int, now: float) -> None:
        self.heard.append(("greeted", node))

    def admits(self, node: int) -> bool:
        return node not in self.removed

    def flush(self) -> None: ...


@dataclass
class Network:
    """All nodes of a test. Each can dial each other one, but for the pairs in `apart`."""

    stations: dict[str, NetworkNode] = field(default_factory=dict)
    apart: set[tuple[str, str]] = field(default_factory=set)
    wrong: dict[tuple[str, str], list[Addr]] = field(default_factory=dict)
    """Wrong addresses that one node has for another."""

    def part(self, *pairs: tuple[str, str]) -> None:
        self.apart |= {*pairs, *((b, a) for a, b in pairs)}


class NetworkNode:
    """A node with a listener, a ConnectionPool, a relay and a router."""

    def __init__(self, network: Network, name: str, mesh: str, kind: str, limits: RelayLimits | None) -> None:
        self.network, self.name, self.mesh, self.kind = network, name, mesh, kind
        self.identity = Identity.from_seed(name.encode().ljust(32, b"-"))
        self.mesh_identity = Identity.from_seed(b"mesh of " + mesh.encode().ljust(24, b"-"))
        self.mesh_keys = [mesh.encode()]
        self.gossip = Gossip()
        self.listed = {"alpha", "beta", "gamma"}
        self.strangers: set[str] = set()
        self.state, self.outside = State.ALIVE, b""
        self.relay = Relay(
            name=name,
            mesh=mesh,
            find=self.find,
            other_meshes=self,
            usable_addrs=self.usable_addrs,
            open_link=lambda node: self.contacts.open_link(node),
            accept_socket=lambda sock, addr: self.listener.accept_socket(sock, addr),
            limits=limits,
        )
        methods = {"who": self.who, "hello": self.hello, "hang": self.hang, **self.relay.methods()}
        methods["by_relay"] = self.by_relay
        self.methods = methods
        self.contacts = ConnectionPool(
            cast("GossipPool", self.gossip), self.identity, self.usable_addrs, lambda: self.mesh_keys
        )
        self.contacts.serve(methods, {})
        self.backbone = self.contacts.for_pool(cast("GossipPool", Gossip()), "backbone")
        self.reach = Router(
            mesh,
            self.identity,
            self.contacts,
            mesh_identity=self.mesh_identity,
            relays=lambda mesh: relays_among(self.members(mesh)),
            members=self.members,
        )

    def members(self, mesh: str) -> list[Member]:
        return [s.member for s in self.network.stations.values() if s.mesh == mesh and s is not self]

    async def start(self) -> None:
        sock = bound()
        self.addr: Addr = sock.getsockname()
        self.listener = await Listener.start(
            sock,
            host_key=self.identity,
            authorise=self.authorise,
            methods=self.methods,
            on_link=self.add_link,
        )
        self.listener.mesh_keys = lambda: self.mesh_keys
        self.network.stations[self.name] = self
        for station in self.network.stations.values():
            for other in self.network.stations.values():
                if other is not station and other.mesh == station.mesh:
                    station.gossip.members[other.member.id] = other.member

    async def close(self) -> None:
        for part in (self.reach, self.contacts, self.backbone, self.relay, self.listener):
            await part.close()

    @property
    def member(self) -> Member:
        record = Record(
            pub=self.identity.pub,
            mesh=self.mesh,
            name=self.name,
            kind=self.kind,
            incarnation=1,
            version=1,
            state=State.ALIVE,
            addrs=[self.addr],
            outside=self.outside,
        )
        now = time.monotonic()
        return Member(
            record, SignedRecord(b"", bytes(64)), self.state, since=now, last_seen=now, received=now
        )

    def find(self, node: int) -> Member | None:
        others = (s.member for s in self.network.stations.values() if s is not self)
        return next((m for m in others if m.id == node), None)

    def add_link(self, link: Link) -> None:
        if link.login.kind == "member":
            self.contacts.add_link(link)
        elif link.login.kind == "backbone":
            self.backbone.add_link(link)

    async def find_publisher(self, node: int) -> Member | None:
        return None  # `find` knows every node

    def backbone_link(self, node: int) -> Link | None:
        return self.backbone.open_link(node)

    def is_backbone_member(self, node: int) -> bool:
        member = self.find(node)
        return member is not None and member.record.kind == "gateway"

    def next_hops(self) -> list[Member]:
        return relays_among(self.members(self.mesh))

    async def link_to(self, hop: Member) -> Link:
        return await self.contacts.link_to(hop)

    def usable_addrs(self, member: Member) -> list[Addr]:
        pair = (self.name, member.record.name)
        if pair in self.network.wrong:
            return self.network.wrong[pair]
        return [] if pair in self.network.apart else list(member.record.addrs)

    def authorise(self, key_line: str, username: str, addr: Addr) -> Login | None:
        pub = raw_ed25519(base64.b64decode(key_line.split()[1]))
        assert pub is not None
        for station in self.network.stations.values():
            if station.name in self.strangers:
                continue
            if username == "member" and station.identity.pub == pub and station.mesh == self.mesh:
                return Login("member", node_id(pub), pub, f"of {station.name}", None, key_line)
            if username == "backbone" and station.identity.pub == pub:
                return Login("backbone", node_id(pub), pub, f"of {station.name}", None, key_line)
            if username == "mesh" and station.mesh_identity.pub == pub and station.mesh in self.listed:
                return Login("mesh", None, pub, f"of {station.mesh}", "observe", key_line)
        if username in ("home", "op", "backbone", "join"):
            kind = cast("LoginKind", username)
            return Login(kind, None, pub, "of a person", "observe" if kind == "op" else None, key_line)
        return None

    async def hello(self, link: Link, params: object) -> dict[str, str]:
        return {"name": self.name}

    async def who(self, link: Link, params) -> Any:
        return [self.name, link.login.kind, link.login.fingerprint]

    async def by_relay(self, link: Link, params) -> Any:
        self.reach.mark_relayed(link)
        return {}

    async def hang(self, link: Link, params) -> Any:
        await asyncio.sleep(params)
        return "late"


@contextlib.asynccontextmanager
async def network(*names: str, limits: RelayLimits | None = None) -> AsyncIterator[Any]:
    """Returns started nodes. A name such as `beta-gateway` or `alpha-node-2` has the mesh first and then the kind."""
    made = Network()
    stations = [NetworkNode(made, name, *name.split("-")[:2], limits) for name in names]
    for station in stations:
        await station.start()
    try:
        yield made, *stations
    finally:
        for station in stations:
            await station.close()


async def answer_of(caller: NetworkNode, target: NetworkNode) -> tuple[Any, str]:
    return await caller.reach.call(target.member, raw("who"), {}, 60.0)
