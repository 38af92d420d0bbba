"""Contacts a node over SSH that doesn't respond to this node's datagrams, and removes the cause if it can.

- A firewall blocks UDP. A `knock` login, whose key is derived from the mesh key, then carries the gossip hello.
- The other node doesn't know this node's admission yet. The same login may send access records, but reads none.
- This node lacks access records or the current mesh key, because it was off or restored from a snapshot. It then logs in
  as `node`, with its node key. A member gets the records and the key ring, and a removed node learns of its removal.

Any machine can respond at the dialled address, so it is sent no other node's records unless its host key is a member's.
"""

import asyncio
import hmac
import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass

from agent.context.node_context import NodeContext
from agent.mesh.admission.access_exchange import to_wire_records
from agent.mesh.admission.access_sync import AccessSync
from agent.mesh.admission.key_rotation import KeyRotation
from agent.mesh.admission.node_access import NodeAccess
from agent.protocol.api.access import ACCESS, AccessRequest
from agent.protocol.api.gossip import KNOCK, GossipMessage, KnockRequest
from agent.protocol.ops.access_args import Admit
from agent.protocol.rights import NODE
from agent.system.runtime.tasks import Tasks
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused
from discovery.gossip_pool import GossipPool
from discovery.identity import Identity
from discovery.links import Handler, Link, dial
from discovery.links.ssh_channel import to_asyncssh_key as ssh_key
from discovery.member import Addr, addr_text
from discovery.swim import SshHello

logger = logging.getLogger(__name__)


KEY_CONTEXT = b"quarterdeck/knock/1\0"
TIMEOUT_S = 3.0
TOTAL_TIMEOUT_S = 30.0
CONCURRENT_MAX = 8


def derive_login_key(secret: bytes, mesh: str) -> Identity:
    """Returns the SSH key that every holder of this mesh key can derive."""
    return Identity.from_seed(hmac.digest(secret, KEY_CONTEXT + mesh.encode(), "sha256"))


async def dial_with_mesh_keys(addr: Addr, mesh: str, mesh_keys: Sequence[bytes], timeout_s: float) -> Link:
    """Logs in to whichever machine responds at `addr`. Check `link.login.has_proven_mesh_key` before trusting it."""
    login_keys = [ssh_key(derive_login_key(secret, mesh)) for secret in mesh_keys]
    return await dial(
        addr, identity=login_keys, username="knock", expect_pub=None, mesh_keys=mesh_keys, timeout_s=timeout_s
    )


@dataclass
class SshJoin:
    """Retries this node's join messages over SSH when UDP gets no response, and serves such retries by other nodes."""

    context: NodeContext
    pool: GossipPool
    keys: KeyRotation
    access: NodeAccess
    sync: AccessSync
    tasks: Tasks

    def __post_init__(self) -> None:
        self._in_progress: set[Addr] = set()
        self.pool.ssh_hellos.subscribe(self.tasks.guard(self._start))

    def accepts_key(self, pub: bytes) -> bool:
        """Returns True if this public key is derived from a mesh key that this node accepts."""
        return any(derive_login_key(secret, self.context.mesh).pub == pub for secret in self.keys.secrets())

    def methods(self) -> dict[str, Handler]:
        return {**KNOCK.serve(self._serve_knock)}

    async def _serve_knock(self, link: Link, request: KnockRequest) -> GossipMessage:
        """Responds to a join message that another node has sent over SSH instead of UDP."""
        sender = int.from_bytes(request["node"], "big")
        body = self.pool.swim.respond_to_ssh_hello(request["body"], sender, link.addr, time.monotonic())
        self.pool.flush()
        return {"body": body}

    def _start(self, effect: SshHello) -> None:
        if effect.addr not in self._in_progress and len(self._in_progress) < CONCURRENT_MAX:
            self._in_progress.add(effect.addr)
            task = self.tasks.spawn(self._introduce(effect))
            task.add_done_callback(lambda _: self._in_progress.discard(effect.addr))

    async def _introduce(self, effect: SshHello) -> None:
        if self.access.is_removed(self.context.id):
            return
        with log_and_ignore(logger, "joining over SSH", QuarterdeckError, TimeoutError):
            async with asyncio.timeout(TOTAL_TIMEOUT_S):
                if not await self._knock(effect):
                    await self._catch_up(effect.addr)
                    await self._knock(effect)

    async def _knock(self, effect: SshHello) -> bool:
        """Sends a join message over SSH, with proof of this node's admission if needed. Returns True if it was accepted."""
        try:
            link = await dial_with_mesh_keys(effect.addr, self.context.mesh, self.keys.secrets(), TIMEOUT_S)
        except Refused:
            return False
        node = link.login.node
        assert node is not None
        request = KnockRequest(node=self.context.id.to_bytes(8, "big"), body=effect.body)
        try:
            if not link.login.has_proven_mesh_key:
                return False
            if not self.pool.swim.admits(node):
                await self._show_own_admission(link)
                return False
            body = (await link.call(KNOCK, request, TIMEOUT_S)).get("body")
            if not body:
                await self.sync.exchange_over(link)
                body = (await link.call(KNOCK, request, TIMEOUT_S)).get("body")
        finally:
            link.abort()
        # A node that has just been admitted must fetch that record, or it would reject the member that accepts it.
        if not body or not isinstance(body, bytes) or not self.access.is_member(self.context.id):
            return False
        logger.debug("joining through %s over SSH", addr_text(effect.addr))
        self.pool.swim.merge_ssh_hello_response(body, node, effect.addr, time.monotonic())
        self.pool.flush()
        return True

    async def _show_own_admission(self, link: Link) -> None:
        """Sends the peer the signed record that admitted this node, provided that the record names no other node.

        Two nodes that admitted themselves, each in a copy of an admin's configuration folder, don't know each other yet.
        """
        own_pub = self.context.identity.pub
        records = [
            entry.record
            for entry in self.access.access.entries
            if isinstance(entry.op.args, Admit) and [node.pub for node in entry.op.args.nodes] == [own_pub]
        ]
        if records:
            await link.call(ACCESS, AccessRequest([], to_wire_records(records[-1:])), TIMEOUT_S)

    async def _catch_up(self, addr: Addr) -> None:
        """Syncs the access records with the node at `addr`, and then the gossip keys if both nodes are members."""
        identity = self.context.identity
        link = await dial(addr, identity=identity, username=NODE, expect_pub=None, timeout_s=TIMEOUT_S)
        node = link.login.node
        assert node is not None
        try:
            await self.sync.exchange_over(link)
            if self.pool.swim.admits(node):
                await self.keys.exchange_over(link)
        finally:
            link.abort()
