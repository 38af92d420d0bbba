"""Methods that members call over their links: gossip that must not get lost, and push/pull."""

from __future__ import annotations

import time
from typing import Any

from agent.mesh.federation.federation import Federation
from agent.mesh.network.call_params import mapping, octets
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.router import Router
from discovery.errors import Refused
from discovery.gossip_pool import GossipPool
from discovery.links import Link


class MemberMethods:
    """Methods for members of the mesh and of the backbone."""

    def __init__(
        self, pool: GossipPool, federation: Federation, connections: ConnectionPool, router: Router
    ) -> None:
        self._pool = pool
        self._federation = federation
        self._connections = connections
        self._router = router

    async def push_pull(self, link: Link, params: Any) -> Any:
        sender = _sender(link)
        answer = self._pool.swim.push_pull_answer(octets(params, "body"), sender, time.monotonic())
        self._pool.flush()
        self._federation.mark_synced()
        received, sync_notes = mapping(params), self._connections.notes
        for name, notes in sync_notes.items():
            notes.heard(sender, received.get(name))
        own_notes = {name: notes.note() for name, notes in sync_notes.items()}
        return {"body": answer, "seen_at": link.addr[0], **own_notes}

    async def by_relay(self, link: Link, params: Any) -> Any:
        """Marks the caller's link as one that goes through a relay."""
        self._router.mark_relayed(link)
        return {}

    async def backbone_push_pull(self, link: Link, params: Any) -> Any:
        """Returns the answer to a push/pull between backbone members."""
        return {"body": self._federation.backbone.answer_push_pull(link, octets(params, "body"))}

    async def gossip(self, link: Link, params: Any) -> Any:
        """Takes the body of a datagram that must not get lost, such as a goodbye."""
        self._pool.swim.receive(octets(params, "body"), _sender(link), link.addr, time.monotonic())
        self._pool.flush()
        return {}


def _sender(link: Link) -> int:
    if link.login.node is None:
        raise Refused("login", "not a member")
    return link.login.node
