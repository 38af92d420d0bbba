"""Handles NAT: a node learns that it is behind a router, says so, and keeps links to the outside.

Nobody outside can dial such a node. Hosts with a public address relay to it over these links.
"""

from __future__ import annotations

import ipaddress
import time

from agent.mesh.network.connections import ConnectionPool
from agent.process.system.addresses import is_missing
from discovery.gossip_pool import GossipPool
from discovery.member import Addr
from discovery.nat import has_only_private_ipv4, public_hosts
from discovery.swim.effects import Effect, Joined

OUTSIDE_LINKS = 2
"""Number of public hosts to which a link is kept, so that one of them may fail."""


class NatWatch:
    """Keeps `outside` of this node's record true, and its links to public hosts open."""

    def __init__(self, pool: GossipPool, connections: ConnectionPool) -> None:
        self._pool = pool
        self._connections = connections
        self._kept: tuple[int, ...] = ()
        self._witness: int | None = None
        """The member that saw this node at its outside address last."""
        connections.seen_at.subscribe(self._seen_at)

    def keep_links(self) -> None:
        """Chooses the public hosts to which links are kept. Call it every few seconds."""
        swim = self._pool.swim
        is_inside = has_only_private_ipv4(swim.local.record)
        hosts = public_hosts(swim.present.values()) if is_inside else []
        before, self._kept = self._kept, tuple(host.id for host in hosts[:OUTSIDE_LINKS])
        self._connections.keep_outside_links(self._kept)
        for node in set(self._kept) - set(before):
            self._connections.push_pull(node)  # its answer says where it sees this node

    def take(self, effect: Effect) -> None:
        """Chooses again at once when a public host has joined and links are lacking. Each choice looks at all members."""
        if isinstance(effect, Joined) and len(self._kept) < OUTSIDE_LINKS and public_hosts([effect.member]):
            self.keep_links()

    def moved(self, addrs: list[Addr]) -> None:
        """Forgets the router, because this node has other addresses now."""
        self._kept = ()
        self._say(b"")

    def _seen_at(self, node: int, host: str) -> None:
        """Takes the address from which a member got a connection of this node. Members of the same LAN see no router."""
        try:
            address = ipaddress.IPv4Address(host)
        except ValueError:
            return
        if is_missing(host) and all(host != own for own, _ in self._pool.swim.local.record.addrs):
            self._witness = node
            self._say(address.packed)
        elif node == self._witness:
            self._say(b"")

    def _say(self, outside: bytes) -> None:
        if outside != self._pool.swim.local.record.outside:
            self._pool.swim.update_self(time.monotonic(), outside=outside)
            self._pool.flush()
