"""Joins a mesh over SSH, for a node behind a firewall that blocks UDP.

The SSH login key is derived from the mesh key. Such a login can only introduce its node, which a datagram encrypted
with the mesh key could do too.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import time

from agent.context.node_context import NodeContext
from agent.core.api.gossip import KNOCK, KnockRequest
from agent.mesh.admission.key_rotation import KeyRotation
from agent.process.tasks import Tasks
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.gossip_pool import GossipPool
from discovery.identity import Identity
from discovery.links import dial
from discovery.links.ssh_channel import to_asyncssh_key as ssh_key
from discovery.member import Addr
from discovery.swim import SshHello

logger = logging.getLogger(__name__)


KEY_CONTEXT = b"quarterdeck/knock/1\0"
TIMEOUT_S = 3.0
CONCURRENT_MAX = 8


def derive_login_key(secret: bytes, mesh: str) -> Identity:
    """Returns the SSH key that every holder of this mesh key can derive."""
    return Identity.from_seed(hmac.digest(secret, KEY_CONTEXT + mesh.encode(), "sha256"))


class SshJoin:
    """Sends this node's join messages over SSH when UDP fails, and verifies the login keys of nodes that join that way."""

    def __init__(self, context: NodeContext, pool: GossipPool, keys: KeyRotation, tasks: Tasks) -> None:
        self._context = context
        self._pool = pool
        self._ring = keys
        self._tasks = tasks
        self._in_progress: set[Addr] = set()
        pool.ssh_hellos.subscribe(tasks.guard(self._start))

    def _login_keys(self) -> list[Identity]:
        return [derive_login_key(secret, self._context.mesh) for secret in self._ring.secrets()]

    def accepts_key(self, pub: bytes) -> bool:
        """Returns True if this public key is derived from a mesh key that this node accepts."""
        return any(key.pub == pub for key in self._login_keys())

    def _start(self, effect: SshHello) -> None:
        if effect.addr not in self._in_progress and len(self._in_progress) < CONCURRENT_MAX:
            self._in_progress.add(effect.addr)
            task = self._tasks.spawn(self._introduce(effect))
            task.add_done_callback(lambda _: self._in_progress.discard(effect.addr))

    async def _introduce(self, effect: SshHello) -> None:
        request = KnockRequest(node=self._context.id.to_bytes(8, "big"), body=effect.body)
        with log_and_ignore(logger, "joining over SSH", QuarterdeckError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                link = await dial(
                    effect.addr,
                    identity=[ssh_key(key) for key in self._login_keys()],
                    username="knock",
                    expect_pub=None,
                )
                try:
                    response = await link.call(KNOCK, request, TIMEOUT_S)
                finally:
                    link.abort()
            body = response.get("body")
            if not isinstance(body, bytes):
                return
            assert link.login.node is not None
            self._pool.swim.merge_ssh_hello_response(body, link.login.node, effect.addr, time.monotonic())
            self._pool.flush()
