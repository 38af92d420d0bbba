"""Sends a request for a node's history to that node, or to the nodes that hold a copy of its journal."""

import logging
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.rendezvous import holders, node_chain
from agent.chain.verify import Feed
from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout
from agent.rpc.routing.resolve import NodeResolver
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.identity import id_text, node_id
from discovery.member import Member
from discovery.rpc import Method

logger = logging.getLogger(__name__)

CALL_TIMEOUT_S = 4.0
SKEW_MAX_MS = 1_000
"""Clock skew to the caller that is ignored, because a difference this small is mostly request latency."""
REQUEST_ERRORS = ("unknown", "ambiguous", "role")
"""Refusal codes that mean the request itself is invalid or not allowed. They are passed on to the caller."""


@dataclass
class HistorySources:
    """Finds the nodes that can read a node's journal."""

    context: NodeContext
    fanout: Fanout
    resolver: NodeResolver

    async def ask[Request, Response](
        self,
        node: str,
        mesh: str | None,
        method: Method[Request, Response],
        request: Request,
        read_local: Callable[[], Awaitable[Response]],
    ) -> list[Response]:
        """Returns the response of `node`, or else the responses of nodes that store a copy of its journal.

        `mesh` is used if `node` is no longer a known member. `read_local` returns this node's own response. Raises
        Refused if no node has the history.
        """
        if node == id_text(self.context.id):
            return [await read_local()]
        responses: list[Response] = []
        refusals: list[Refused] = []

        async def ask_members(members: list[Member]) -> None:
            result = await self.fanout.call_all(members, method, request, CALL_TIMEOUT_S, needs=None)
            responses.extend(response for _, response in result.received)
            refusals.extend(result.missing.refused.values())

        try:
            target = self.resolver.by_id(node)
        except Refused:
            target = None
        if target is not None and target.present:
            await ask_members([target])
            if responses:
                return responses
            _raise_request_error(refusals)
        logger.debug("%s: reading copies of the journal of %s", method.name, node)
        try:
            responses.append(await read_local())
        except Refused as error:
            refusals.append(error)
        for members in await self._possible_holders(node, mesh if target is None else target.record.mesh):
            await ask_members(members)
            if responses:
                return responses
        _raise_request_error(refusals)
        raise not_held()

    async def _possible_holders(self, node: str, mesh: str | None) -> list[list[Member]]:
        """Returns groups of members to query in turn: the designated holders of the node's journal, and then all others.

        The others may have a copy if the node went offline before the current holders were chosen.
        """
        if mesh and mesh != self.context.mesh:
            return [await self.fanout.live_nodes(mesh)]
        live = self.fanout.live_members()
        likely = holders(node_chain(int(node, 16)), [self.context.id, *(member.id for member in live)])
        return [
            [member for member in live if member.id in likely],
            [member for member in live if member.id not in likely],
        ]


def _raise_request_error(refusals: list[Refused]) -> None:
    for refusal in refusals:
        if refusal.code in REQUEST_ERRORS:
            raise refusal


def not_held() -> Refused:
    return Refused("not_held", "no reachable node has its metrics")


def copied_feed(store: FeedStore, node: str, holder: str) -> Feed:
    """Returns the locally stored copy of the journal of `node`. Raises Refused `not_held` if there is none.

    `holder` is the name of the node that owns `store`, for the error message.
    """
    writer = int(node, 16)
    for feed in store.feeds(node_chain(writer)):
        if node_id(feed.writer) == writer:
            return feed
    raise Refused("not_held", f"{holder} has no stored metrics for {node}")


def clock_shift_ms(caller_now_ms: int) -> int:
    """Returns how far this node's clock is ahead of the caller's, or 0 if they differ by at most SKEW_MAX_MS."""
    skew_ms = wall_ms() - caller_now_ms
    return skew_ms if abs(skew_ms) > SKEW_MAX_MS else 0


def members_with_journals(own_id: int, live: list[Member], selected: Collection[str] | None) -> list[Member]:
    """Returns the members to query for the journals of the `selected` node ids, or of all nodes for None.

    If a selected node is offline, all live members are returned, because any of them may store a copy of its journal.
    """
    live_ids = {id_text(member.id) for member in live} | {id_text(own_id)}
    if selected is None or not live_ids.issuperset(selected):
        return live
    return [member for member in live if id_text(member.id) in selected]
