"""Opens direct links to the nodes of any mesh, and tracks the nodes for which dialling has recently failed.

This node logs in to a member of its own mesh with its node key, as `member_login` describes. It logs in to a node of
another mesh as `mesh`, with the identity key of its own mesh.
"""

import asyncio
import logging
import time

from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.happy_eyeballs import (
    AllFailed,
    dial_any,
    first_success,
    is_refusal,
    most_useful_error,
    shared_task,
)
from agent.mesh.network.open_links import OpenLinks
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.identity import Identity
from discovery.links import Link
from discovery.member import Member

logger = logging.getLogger(__name__)


DIRECT_TIMEOUT_S = 2.0
"""Total time allowed for dialling all addresses of a node."""
DIRECT_RETRY_S = 30.0
"""Time for which relays are tried first after a slow direct failure."""
SLOW_FAILURE_S = 0.5
"""A direct attempt that fails faster than this costs little, and is repeated for each new link."""
NEW_LINK_HEAD_START_S = 1.0
"""Time for which a new direct link is tried before an unresponsive one is probed again."""
LATE_RESPONSE_S = 4.0
"""Extra time that an unresponsive link gets to respond if there is no other route."""


class DirectDialer:
    """Dials nodes without a relay. Links within this mesh are opened through the ConnectionPool."""

    def __init__(
        self, mesh: str, identity: Identity, connections: ConnectionPool, mesh_identity: Identity | None
    ) -> None:
        self._mesh = mesh
        self._identity = identity
        self._connections = connections
        self._mesh_identity = mesh_identity
        self.links = OpenLinks()
        """The direct links to nodes of other meshes."""
        self.dialling: dict[int, asyncio.Task[Link]] = {}
        """The dials to nodes of other meshes that are in progress, by node id."""
        self._postponed_until: dict[int, float] = {}

    def links_for(self, target: Member) -> OpenLinks:
        """Returns the registry of open direct connections for the target: the one for this mesh, or for other meshes."""
        return self._connections.links if target.record.mesh == self._mesh else self.links

    def open_link(self, target: Member) -> Link | None:
        if target.record.mesh == self._mesh:
            return self._connections.open_link(target.id)
        return self.links.usable_link(target.id)

    async def link_to(self, target: Member) -> Link:
        """Returns a direct connection, opening one within DIRECT_TIMEOUT_S. A slow failure makes later calls use relays."""
        link = self.open_link(target)
        if link is not None:
            return link
        started_at = time.monotonic()
        timeout_s = self._connections.scale_timeout(DIRECT_TIMEOUT_S)
        try:
            async with asyncio.timeout(timeout_s):
                if target.record.mesh == self._mesh:
                    return await self._connections.link_to(target)
                task = self.dialling.get(target.id)
                if task is None:
                    task = shared_task(self.dialling, target.id, self._dial_other_mesh(target))
                return await asyncio.shield(task)
        except (QuarterdeckError, TimeoutError) as error:
            if time.monotonic() - started_at > SLOW_FAILURE_S:
                logger.debug("%s: a direct dial failed slowly, so relays are preferred", target.record.name)
                self.postpone(target)
            if isinstance(error, TimeoutError):
                raise Unreachable(f"{target.record.name}: no response within {timeout_s:.0f} s") from error
            raise

    async def new_or_recovered_link(self, target: Member) -> Link:
        """Returns a new direct link, or an existing unresponsive link if that recovers first."""
        links = self.links_for(target)
        if not links.has_link(target.id):
            return await self.link_to(target)
        try:
            return await first_success(
                [lambda: self.link_to(target), lambda: links.wait_responsive(target.id, LATE_RESPONSE_S)],
                head_start_s=self._connections.scale_timeout(NEW_LINK_HEAD_START_S),
                dispose=lambda surplus: None,  # the link stays open
                is_fatal=is_refusal,
            )
        except AllFailed as failure:
            raise most_useful_error(failure.errors) from failure

    def credentials(self, target: Member) -> tuple[Identity, str]:
        """Returns the (key, username) for logging in to the target. Raises Refused `login` if that key is missing."""
        if target.record.mesh == self._mesh:
            return self._identity, "member"
        identity = self._mesh_identity
        if identity is None:
            raise Refused("login", f"this node has no key of {self._mesh} to log in to {target.record.mesh}")
        return identity, "mesh"

    def is_preferred(self, target: Member) -> bool:
        """Returns True if a direct connection should be tried first; False for a while after `postpone`."""
        return self._postponed_until.get(target.id, 0.0) <= time.monotonic()

    def postpone(self, target: Member) -> None:
        """Makes relays the preferred route to the target for DIRECT_RETRY_S."""
        self._postponed_until[target.id] = time.monotonic() + DIRECT_RETRY_S

    def prune(self, now: float) -> None:
        """Forgets the targets for which the period of preferring relays has ended."""
        self._postponed_until = {node: until for node, until in self._postponed_until.items() if until > now}

    async def _dial_other_mesh(self, target: Member) -> Link:
        identity, _ = self.credentials(target)
        link, _ = await dial_any(
            self._connections.usable_addrs(target),
            node_name=target.record.name,
            identity=identity,
            username="mesh",
            expect_pub=target.record.pub,
            methods={},
            timeout_s=DIRECT_TIMEOUT_S,
        )
        self.links.add(target.id, link)
        return link
