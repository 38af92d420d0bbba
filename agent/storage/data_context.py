"""Context of the data service: this node, its mesh and its engine, shared by all modules of this package."""

import logging
import time
from collections.abc import Awaitable, Callable, Mapping

import msgspec

from agent.programs.reconciler.inputs import Event, Id
from agent.storage.holder_score import HolderCandidate
from agent.storage.holdings import Holdings, OwnHoldings
from discovery.error_log import log_and_continue
from discovery.links import Link
from discovery.rpc import Method

logger = logging.getLogger(__name__)


class DataContext(msgspec.Struct, frozen=True, kw_only=True):
    """The state and callbacks shared by the components that replicate chains and artifacts on one node."""

    node_id: int
    mesh: str
    own_holdings: OwnHoldings
    """The chains and artifacts that this node stores."""
    holdings: Holdings
    """The chains and artifacts that each member has announced."""
    members: Callable[[], Mapping[int, HolderCandidate]]
    """All nodes of the mesh by id, as this node sees them, this one included."""
    link_to: Callable[[int], Awaitable[Link]]
    """Returns a link to a member and dials if necessary."""
    probe: Callable[[int], Awaitable[object]]
    """Waits until a member responds on any route, which `link_to` then uses. Raises Unreachable."""
    send_event: Callable[[Event], None]
    """Sends an event to the engine, which processes events in order."""
    is_draining: Callable[[], bool]
    """Returns True while this node is draining, drained or in maintenance."""
    stabilising_ms: Callable[[Id], int] = lambda name: 0
    """Returns the time for which the engine still holds back replica actions on an item."""
    uncounted_in_ms: Callable[[int], int | None] = lambda node: None
    """Returns the time until an unreachable node stops counting as a holder.

    The result is 0 if that time has passed, and None if the engine doesn't consider the node missing.
    """
    emit: Callable[..., object] = lambda kind, **fields: None
    """Adds an event to this node's event log: `emit(kind, **fields)`."""
    clock: Callable[[], float] = time.monotonic

    async def call[Request, Response](
        self, node: int, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Calls an RPC method on another node, and returns the response.

        Raises Refused, RemoteError or Unreachable.
        """
        link = await self.link_to(node)
        return await link.call(method, request, timeout_s)

    def report_placement(self, kind: str, name: str, reason: str) -> None:
        """Adds an event about a replica of the item `name` to the event log. Never raises."""
        with log_and_continue(logger, "reporting a placement"):
            self.emit(kind, target=name, reason=reason)

    def node_name(self, node: int) -> str:
        """Returns the name of a node, or its id if the name is unknown."""
        member = self.members().get(node)
        return member.name if member is not None and member.name else f"{node:016x}"
