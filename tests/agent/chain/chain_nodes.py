"""Nodes of a mesh as far as chains go: real files, links that are calls, and a net that can be cut."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec

from agent.chain import Journal
from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.admin_chain import AdminChain
from agent.chain.replication import rendezvous
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.journal_feed import JournalFeed
from agent.chain.replication.replicator import ADMIN, Replicator
from agent.protocol.ops.message import NAMESPACE
from discovery import sshsig
from discovery.errors import Unreachable
from discovery.identity import Identity, id_text
from tests.agent.chain.chain_records import MESH, NODES, NOW_MS, OPS1, access_of

LIMIT_S = 60.0


@dataclass
class Peer:
    id: int
    present: bool = True


class Node:
    """One node of a mesh in memory: its chains are real files, its links are calls."""

    def __init__(self, net: Net, identity: Identity, place: Path, clock_ms: int = 0, **admin: Any) -> None:
        self.net, self.identity, self.place, self.skew_ms = net, identity, place, clock_ms
        self.store = FeedStore(place / "chains.db", identity, MESH, now_ms=self.now_ms)
        self.journal = Journal(place / "journal.db", identity, now_ms=self.now_ms)
        self.chain = rendezvous.node_chain(identity.id)
        self.replicas = Replicator(
            self.store,
            me=identity.id,
            members=self.members,
            call=self.call,
            journal=JournalFeed(self.journal, identity.pub, self.chain),
            now_ms=self.now_ms,
        )
        self.access = access_of()
        self.admin = AdminChain(
            self.store, self.replicas, identity, lambda: self.access, now_ms=self.now_ms, **admin
        )

    def now_ms(self) -> int:
        return self.net.now_ms + self.skew_ms

    def members(self) -> dict[int, Peer]:
        return {n: Peer(n, self.net.connected(self.identity.id, n)) for n in self.net.nodes}

    async def call(self, member: Any, method: Any, params, timeout_s: float) -> Any:
        self.net.calls.append(method.name)
        if not self.net.connected(self.identity.id, member.id):
            raise Unreachable("cut off")
        frame = msgspec.msgpack.encode(params)
        self.net.largest = max(self.net.largest, len(frame))
        await asyncio.sleep(0)
        answer = await serve(self.net.nodes[member.id].replicas, method.name, msgspec.msgpack.decode(frame))
        frame = msgspec.msgpack.encode(answer)
        self.net.largest = max(self.net.largest, len(frame))
        if self.net.tear is not None and self.net.tear():
            raise Unreachable("the link broke")
        return method.decode_response(msgspec.msgpack.decode(frame))

    async def commit(self, message: bytes, signer: Identity = OPS1, by: str = "ops1") -> Any:
        signature = sshsig.sign(message, signer, NAMESPACE)
        self.access = self.access.merged([AccessRecord(message, signature)]).access
        self.share_access()
        return await self.admin.commit_op(message, signature, by)

    def share_access(self) -> None:
        for other in self.net.nodes.values():
            if self.net.connected(self.identity.id, other.identity.id):
                other.access = other.access.merged(self.access.records).access

    async def close(self) -> None:
        await self.replicas.stop()
        self.journal.close()
        await self.store.close()


class Net:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.nodes: dict[int, Node] = {}
        self.down: set[int] = set()
        self.sides: list[set[int]] = []
        self.calls: list[str] = []
        self.largest = 0
        self.tear: Callable[[], bool] | None = None
        self.now_ms = NOW_MS

    def connected(self, one: int, other: int) -> bool:
        split = any((one in side) != (other in side) for side in self.sides)
        return one not in self.down and other not in self.down and not split

    def add(self, identity: Identity, **options: Any) -> Node:
        node = Node(self, identity, self.root / id_text(identity.id), **options)
        self.nodes[identity.id] = node
        return node

    async def tick(self) -> None:
        for node in self.nodes.values():
            if node.identity.id not in self.down:
                await node.replicas.tick()

    def gossip(self) -> None:
        """A push/pull of everybody with everybody."""
        for node in self.nodes.values():
            node.share_access()
            for other in self.nodes.values():
                if node is not other and self.connected(node.identity.id, other.identity.id):
                    node.replicas.handle_checksums(other.identity.id, other.replicas.checksums(), act=True)


@contextlib.asynccontextmanager
async def mesh(root: Path, count: int = 3) -> AsyncIterator[tuple[Net, list[Node]]]:
    net = Net(root)
    try:
        yield net, [net.add(identity) for identity in NODES[:count]]
    finally:
        for node in net.nodes.values():
            await node.close()


def alike(nodes: list[Node], chain: str = ADMIN) -> bool:
    return len({node.store.checksum(chain) for node in nodes}) == 1


async def serve(replicas: Replicator, name: str, params: object) -> object:
    """Returns the wire response to a member's request."""
    link = SimpleNamespace(login=SimpleNamespace(node=1))
    return await replicas.methods()[name](link, params)
