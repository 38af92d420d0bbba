"""Forwards RPC calls, streams and tunnels to their target node."""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass

from agent.context.node_context import NodeContext
from agent.mesh.federation.directory_client import DirectoryClient
from agent.mesh.network.routed_stream import routed_stream
from agent.mesh.network.router import Router
from agent.protocol.rights import FORWARDERS
from agent.rpc.routing.resolve import NodeResolver
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.links import Link, Tunnel
from discovery.member import Member
from discovery.rpc import Method, StreamMethod, TunnelMethod

logger = logging.getLogger(__name__)

RETRY_FOR_S = 20.0
"""Time for which a forwarded call is retried.

It is shorter than an operation's default timeout, so that the sender receives the error that lists the routes tried.
"""
RETRY_INTERVAL_S = 0.2


@dataclass
class Forwarder:
    """Resolves the target node of a request, and forwards the request to it."""

    context: NodeContext
    resolver: NodeResolver
    directory_client: DirectoryClient
    router: Router

    async def call[Request, Response](
        self, target: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> tuple[Response, str]:
        """Calls a method on another node. Returns (response, route), where `route` describes the path taken."""
        return await self.router.call(target, method, request, timeout_s)

    async def call_with_retries[Request, Response](
        self, target: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> tuple[Response, str]:
        """Calls a method on another node, retrying failed attempts for up to RETRY_FOR_S. Returns (response, route).

        A call is retried only if the target has responded to anything since the attempt began, as under heavy packet
        loss. Use it only for idempotent calls, such as an operation with an id.
        """
        deadline = time.monotonic() + RETRY_FOR_S
        may_have_arrived = False
        while True:
            started_at = time.monotonic()
            try:
                await self.link_to(target)
                return await self.call(target, method, request, timeout_s)
            except (Unreachable, Refused) as error:
                # A refusal is final, except for `in_update` after an attempt that may have reached the target.
                if isinstance(error, Refused) and not (may_have_arrived and error.code == "in_update"):
                    raise
                if isinstance(error, Unreachable) and error.maybe_arrived:
                    may_have_arrived = True
                is_late = time.monotonic() >= deadline
                if is_late or not self.router.has_responded_since(target.id, started_at):
                    raise Unreachable(str(error), maybe_arrived=may_have_arrived) from error
            logger.debug("retrying a call to node %016x", target.id)
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def resolve_target(self, link: Link, text: str) -> Member | None:
        """Returns the node with the hex id `text` in any mesh, or None if that is this node.

        Raises Refused `wrong_target` if another node requests a different target, so that requests are forwarded only
        once.
        """
        if text != id_text(self.context.id):
            if link.login.kind in FORWARDERS:
                raise Refused("wrong_target", f"{self.context.name} is not the target")
            await self.directory_client.ready()
        return self.resolver.by_id(text)

    async def requested_node(self, link: Link, node_id: str | None) -> Member | None:
        """Returns the node with the hex id `node_id`, or None if the id is None or this node's. See `resolve_target`."""
        return None if node_id is None else await self.resolve_target(link, node_id)

    async def link_to(self, target: Member) -> Link:
        """Returns a link to another node, direct or through a relay.

        Raises Refused `in_update` if the target is restarting for an update, so that the caller can retry later.
        """
        try:
            link, _ = await self.router.link_to(target)
        except Unreachable as error:
            if target.state is State.UPDATING:
                raise Refused(
                    "in_update", f"{target.record.name} is updating; try again when it is back"
                ) from error
            raise
        return link

    async def tunnel[Request, Response](
        self, target: Member, method: TunnelMethod[Request, Response], request: Request, timeout_s: float
    ) -> Tunnel:
        """Opens a tunnel to another node. If the existing link doesn't respond, retries once on another route."""
        request = self.router.with_ticket(target, method, request)
        link, _ = await self.router.link_to(target)
        started_at = time.monotonic()
        try:
            return await link.tunnel(method, request, timeout_s)
        except Unreachable:
            logger.debug("no response to a tunnel request; trying another route to node %016x", target.id)
            self.router.mark_unresponsive(link, started_at)
        link, _ = await self.router.link_to(target)
        return await link.tunnel(method, request, timeout_s)

    def stream[Request, Response](
        self, target: Member, method: StreamMethod[Request, Response], request: Request
    ) -> AsyncGenerator[Response]:
        """Yields the items of a stream from another node. The request may be retried, so it must be idempotent."""
        return routed_stream(self.router, target, method, request)
