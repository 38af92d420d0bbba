"""Forwards calls to the node that they are for."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator

from agent.context.node_context import NodeContext
from agent.core.rights import FORWARDERS
from agent.mesh.federation.directory_client import DirectoryClient
from agent.mesh.network.routed_stream import routed_stream
from agent.mesh.network.router import Router
from agent.rpc.resolve import NodeResolver
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.links import Link, Tunnel
from discovery.member import Member
from discovery.rpc import Method, Request, Response, StreamMethod, TunnelMethod

REPEAT_FOR_S = 20.0
"""Shorter than the default timeout of an op, so that its sender learns which routes were tried."""
REPEAT_EVERY_S = 0.2


class Forwarder:
    """Finds the node that a call is for, and passes the call on."""

    def __init__(
        self, context: NodeContext, resolver: NodeResolver, directory_client: DirectoryClient, router: Router
    ) -> None:
        self._context = context
        self._resolver = resolver
        self._directory_client = directory_client
        self._router = router

    async def call(
        self, target: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> tuple[Response, str]:
        """Returns the response of another node, and the route."""
        return await self._router.call(target, method, request, timeout_s)

    async def call_repeatedly(
        self, target: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> tuple[Response, str]:
        """Returns the same as `call`, and repeats the call for REPEAT_FOR_S while that node answers anything over its
        links. Where many packets get lost, one attempt may succeed after another has failed. Only for calls that may
        be repeated, such as an op with its id."""
        deadline = time.monotonic() + REPEAT_FOR_S
        arrived = False
        while True:
            started_at = time.monotonic()
            try:
                await self.ensure_link(target)
                return await self.call(target, method, request, timeout_s)
            except (Unreachable, Refused) as error:
                if isinstance(error, Refused) and not (arrived and error.code == "in_update"):
                    raise
                arrived = arrived or (isinstance(error, Unreachable) and error.maybe_arrived)
                if time.monotonic() >= deadline or not self._router.answered_since(target.id, started_at):
                    raise Unreachable(str(error), maybe_arrived=arrived) from error
            await asyncio.sleep(REPEAT_EVERY_S)

    async def resolve_target(self, link: Link, text: str) -> Member | None:
        """Returns the node with this id in any mesh, or None for this node. A node that forwards an op may name this
        node only."""
        if text != id_text(self._context.id):
            if link.login.kind in FORWARDERS:
                raise Refused("wrong_target", f"{self._context.name} is not the target")
            await self._directory_client.ready()
        return self._resolver.by_id(text)

    async def ensure_link(self, target: Member) -> None:
        """Makes sure that there is a link to the target. Raises Refused `in_update` while the target replaces its
        process: it will be back, and the caller tries again."""
        try:
            await self._router.link_to(target)
        except Unreachable as error:
            if target.state is State.UPDATING:
                raise Refused(
                    "in_update", f"{target.record.name} is updating; try again when it is back"
                ) from error
            raise

    async def link_to(self, target: Member) -> Link:
        """Returns a link to another node, direct or through a relay."""
        link, _ = await self._router.link_to(target)
        return link

    async def tunnel(
        self,
        target: Member,
        method: TunnelMethod[Request, Response],
        request: Request,
        timeout_s: float,
    ) -> Tunnel:
        """Returns a tunnel to another node. If nothing comes back over the open link, another route is tried."""
        link, _ = await self._router.link_to(target)
        started_at = time.monotonic()
        try:
            return await link.tunnel(method, request, timeout_s)
        except Unreachable:
            self._router.mark_unresponsive(link, started_at)
        link, _ = await self._router.link_to(target)
        return await link.tunnel(method, request, timeout_s)

    async def requested_node(self, link: Link, node_id: str | None) -> Member | None:
        """Like `resolve_target`, for requests in which a missing id means this node."""
        if node_id is None:
            return None
        return await self.resolve_target(link, node_id)

    def stream(
        self, target: Member, method: StreamMethod[Request, Response], request: Request
    ) -> AsyncGenerator[Response, None]:
        """Yields the items of a stream from another node. Only for requests that may be repeated."""
        return routed_stream(self._router, target, method, request)
