"""Pools on shared ports of the loopback, for the tests of the port and of the backbone."""

import asyncio
import random
import socket
import time
from typing import Any

from discovery.backbone import GossipBackbone
from discovery.errors import RemoteError
from discovery.gossip_pool import GossipPool
from discovery.identity import Identity, verify
from discovery.lifecycle import State
from discovery.member import Addr, Record
from discovery.seal import Keyring, Opener, Sealer
from discovery.summary import SignedSummary, Summary, open_summary, seal_summary
from discovery.swim import PushPull, Swim, SwimConfig
from discovery.swim.effects import Effect
from discovery.udp_mux import UdpMux, bind_pair

HOST = b"one host"
KEY_OF_ALL = b"k" * 32
MESH_KEYS = {name: Identity.from_seed(name.encode().ljust(32, b"!")) for name in ("alpha", "beta", "gamma")}


def summary(mesh: str, epoch: int = 1, renewal: int = 1, **changes: Any) -> SignedSummary:
    """A summary of `mesh`, signed with its key."""
    key = MESH_KEYS[mesh]
    fields = {"publisher": b"p" * 32, "publisher_name": "one", "addrs": [("127.0.0.1", 1)], **changes}
    return seal_summary(
        Summary(mesh=mesh, mesh_pub=key.pub, epoch=epoch, renewal=renewal, **fields), key.sign
    )


class Place:
    """One process: a port with what it needs to take pools."""

    def __init__(self) -> None:
        self.udp, self.tcp = bind_pair("127.0.0.1", 0)
        self.tcp.listen()
        self.addr: Addr = self.udp.getsockname()
        self.incompatible: list[tuple[Addr, int, int]] = []
        self.port = UdpMux(self.udp, on_incompatible=lambda *words: self.incompatible.append(words))

    def close(self) -> None:
        self.port.close()
        self.tcp.close()


def mesh_pool(
    place: Place, name: str, key: bytes = KEY_OF_ALL, identity: Identity | None = None
) -> GossipPool:
    """A member of the pool of mesh `name` on that port; started."""
    identity = identity or Identity.generate()
    record = Record(
        pub=identity.pub, mesh=name, name="one", kind="gateway", incarnation=1, version=1, state=State.ALIVE,
        addrs=[place.addr], host=HOST,
    )  # fmt: skip
    swim = Swim(
        record=record, sign=identity.sign, verify=verify, config=SwimConfig.lan(sentinels=0),
        rng=random.Random(time.monotonic_ns()), now=time.monotonic(),
    )  # fmt: skip
    ring = Keyring([key])
    sealer = Sealer(ring, f"mesh/{name}", identity.id, time.time_ns() // 1_000_000, random.randbytes(8))
    pool = GossipPool(
        swim, sealer, Opener(ring, f"mesh/{name}"), place.port,
        on_effect=lambda effect: None, on_persist=lambda incarnation: None,
    )  # fmt: skip
    pool.start()
    return pool


def join(pool: GossipPool, addr: Addr) -> None:
    pool.swim.join([addr], time.monotonic())
    pool.flush()


class Site:
    """A candidate of a mesh on the backbone, with the simplest of directories: the newest summary of each mesh."""

    def __init__(
        self,
        mesh: str,
        sites: dict[int, Site] | None = None,
        *,
        place: Place | None = None,
        identity: Identity | None = None,
        incarnation: int = 1,
        key: bytes = KEY_OF_ALL,
    ) -> None:
        self.place = place or Place()
        self.identity = identity or Identity.generate()
        self.sites = {} if sites is None else sites
        """Of all that can be called by SSH."""
        self.held: dict[str, tuple[SignedSummary, float]] = {}
        self.heard: list[tuple[str, int, int, float, Addr | None]] = []
        """Mesh, epoch, renewal, age and told by whom, of each summary, news or not."""
        self.effects: list[Effect] = []
        self.persisted: list[int] = []
        about = Record(
            pub=self.identity.pub, mesh=mesh, name="one", kind="gateway", incarnation=incarnation, version=1,
            state=State.ALIVE, addrs=[self.place.addr], host=HOST,
        )  # fmt: skip
        self.backbone = GossipBackbone(
            self.place.port, key, self.identity, about, time.time_ns() // 1_000_000, self,
            on_persist=self.persisted.append,
        )  # fmt: skip
        self.sites[self.id] = self
        self.backbone.start()

    @property
    def id(self) -> int:
        return self.identity.id

    @property
    def addr(self) -> Addr:
        return self.place.addr

    def receive_summary(self, signed: SignedSummary, age_s: float, now: float, addr: Addr | None) -> bool:
        try:
            reported = open_summary(signed, verify)
        except RemoteError:
            return False
        self.heard.append((reported.mesh, reported.epoch, reported.renewal, age_s, addr))
        known = self.held.get(reported.mesh)
        if known is not None and open_summary(known[0], verify).order >= reported.order:
            return False
        self.held[reported.mesh] = signed, now - age_s
        return True

    def heard_of(self, mesh: str) -> int:
        """How often it was told of a mesh, by whomever."""
        return sum(reported[0] == mesh for reported in self.heard)

    def live_summaries(self, now: float) -> list[tuple[SignedSummary, float]]:
        return [(signed, now - made) for signed, made in self.held.values()]

    def on_effect(self, effect: Effect) -> None:
        self.effects.append(effect)
        if isinstance(effect, PushPull):
            self.push_pull(effect.node)

    def push_pull(self, node: int) -> None:
        """As over SSH: a little later, and only where the other knows who calls."""

        def call() -> None:
            other = self.sites.get(node)
            if other is not None and self.id in other.backbone.members:
                answer = other.backbone.push_pull_response(self.backbone.push_pull_request(), self.id)
                self.backbone.push_pull_merge(answer, node)

        asyncio.get_running_loop().call_later(0.02, call)

    def knows(self, mesh: str, *order: int) -> bool:
        held = self.held.get(mesh)
        return held is not None and (not order or open_summary(held[0], verify).order == order)

    def sees(self, *others: Site) -> bool:
        members = self.backbone.members
        return {n for n, m in members.items() if m.present} == {other.id for other in others}

    def close(self) -> None:
        self.backbone.close()
        self.place.close()


def send_raw(packet: bytes, addr: Addr) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.sendto(packet, addr)
