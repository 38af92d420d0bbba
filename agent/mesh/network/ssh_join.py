"""Joins a mesh over SSH, for a node behind a firewall that blocks UDP.

The SSH login key is derived from the mesh key. Such a login can only introduce its node, which a datagram encrypted
with the mesh key could do too.

Any machine can respond at the dialled address, and a member is sent the mesh key. The response therefore counts only if
the responder proves that it has the mesh key already.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import time
from collections.abc import Sequence

from agent.context.node_context import NodeContext
from agent.core.api.gossip import KNOCK, GossipMessage, KnockRequest
from agent.mesh.admission.key_rotation import KeyRotation
from agent.process.tasks import Tasks
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused
from discovery.gossip_pool import GossipPool
from discovery.identity import Identity
from discovery.links import Handler, Link, dial
from discovery.links.key_proof import has_key_expired
from discovery.links.ssh_channel import to_asyncssh_key as ssh_key
from discovery.member import Addr, addr_text
from discovery.swim import SshHello

logger = logging.getLogger(__name__)


KEY_CONTEXT = b"quarterdeck/knock/1\0"
TIMEOUT_S = 3.0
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


class SshJoin:
    """Sends this node's join messages over SSH when UDP fails, and verifies the login keys of nodes that join that way."""

    def __init__(self, context: NodeContext, pool: GossipPool, keys: KeyRotation, tasks: Tasks) -> None:
        self._context = context
        self._pool = pool
        self._ring = keys
        self._tasks = tasks
        self._in_progress: set[Addr] = set()
        pool.ssh_hellos.subscribe(tasks.guard(self._start))

    def accepts_key(self, pub: bytes) -> bool:
        """Returns True if this public key is derived from a mesh key that this node accepts."""
        return any(derive_login_key(secret, self._context.mesh).pub == pub for secret in self._ring.secrets())

    def methods(self) -> dict[str, Handler]:
        return {**KNOCK.serve(self._serve_knock)}

    async def _serve_knock(self, link: Link, request: KnockRequest) -> GossipMessage:
        """Responds to a gossip hello that a joining node sends over SSH instead of UDP."""
        # A thief could log in before a lock-out, and send the request afterwards.
        if link.login.pub is None or not self.accepts_key(link.login.pub):
            raise Refused("login", "the mesh key of this login has expired")
        sender = int.from_bytes(request["node"], "big")
        body = self._pool.swim.respond_to_ssh_hello(request["body"], sender, link.addr, time.monotonic())
        self._pool.flush()
        return {"body": body}

    def _start(self, effect: SshHello) -> None:
        if effect.addr not in self._in_progress and len(self._in_progress) < CONCURRENT_MAX:
            self._in_progress.add(effect.addr)
            task = self._tasks.spawn(self._introduce(effect))
            task.add_done_callback(lambda _: self._in_progress.discard(effect.addr))

    async def _introduce(self, effect: SshHello) -> None:
        request = KnockRequest(node=self._context.id.to_bytes(8, "big"), body=effect.body)
        mesh_keys = self._ring.secrets()
        with log_and_ignore(logger, "joining over SSH", QuarterdeckError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                link = await dial_with_mesh_keys(effect.addr, self._context.mesh, mesh_keys, TIMEOUT_S)
                try:
                    response = await link.call(KNOCK, request, TIMEOUT_S)
                finally:
                    link.abort()
            body = response.get("body")
            if not isinstance(body, bytes):
                return
            if not link.login.has_proven_mesh_key:
                logger.debug("ignoring %s, which didn't prove a valid mesh key", addr_text(effect.addr))
                return
            if has_key_expired(mesh_keys, self._ring.secrets()):
                logger.debug("ignoring %s, because a mesh key has just expired", addr_text(effect.addr))
                return
            logger.debug("joining through %s over SSH", addr_text(effect.addr))
            assert link.login.node is not None
            self._pool.swim.merge_ssh_hello_response(body, link.login.node, effect.addr, time.monotonic())
            self._pool.flush()
