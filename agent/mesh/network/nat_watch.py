"""Detects that this node is behind NAT, publishes its external address, and keeps links open to public hosts.

A node behind NAT can't be dialled from outside, so the public hosts relay connections to it over these links.
"""

import ipaddress
import logging
import time

from agent.mesh.network.connections import ConnectionPool
from agent.system.network.addresses import is_missing
from discovery.gossip_pool import GossipPool
from discovery.member import Addr
from discovery.nat import has_only_private_ipv4, public_hosts
from discovery.swim.effects import Effect, Joined

logger = logging.getLogger(__name__)


OUTSIDE_LINKS = 2
"""Number of public hosts to which a node behind NAT keeps a link, for redundancy."""


class NatWatch:
    """Keeps the external address (`outside`) in this node's record current, and maintains its links to public hosts."""

    def __init__(self, pool: GossipPool, connections: ConnectionPool) -> None:
        self._pool = pool
        self._connections = connections
        self._linked_hosts: tuple[int, ...] = ()
        self._witness: int | None = None
        """The member that last reported this node's external address."""
        connections.seen_at.subscribe(self._on_source_address)

    def keep_links(self) -> None:
        """Keeps connections open to a few hosts with public addresses, if this node has only private ones.

        Those hosts can then relay to this node through NAT. Call this method every few seconds.
        """
        swim = self._pool.swim
        is_private = has_only_private_ipv4(swim.local.record)
        hosts = public_hosts(swim.present.values()) if is_private else []
        previous = self._linked_hosts
        self._linked_hosts = tuple(host.id for host in hosts[:OUTSIDE_LINKS])
        self._connections.keep_outside_links(self._linked_hosts)
        for node in set(self._linked_hosts) - set(previous):
            self._connections.push_pull(node)  # The response contains this node's external address.

    def on_effect(self, effect: Effect) -> None:
        """Handles a gossip event: connects to a newly joined public host, if this node has too few as relays.

        Other events are ignored, because choosing the relays requires a scan of all members.
        """
        needs_relay = len(self._linked_hosts) < OUTSIDE_LINKS
        if needs_relay and isinstance(effect, Joined) and public_hosts([effect.member]):
            self.keep_links()

    def addrs_changed(self, addrs: list[Addr]) -> None:
        """Clears the external address, because this node's local addresses have changed."""
        self._linked_hosts = ()
        self._set_external_address(b"")

    def _on_source_address(self, node: int, host: str) -> None:
        """Updates this node's external (NAT) address from `host`, the source IP that the member `node` saw.

        A member on the same LAN sees one of this host's own addresses even if there is NAT. Such a report therefore
        clears the external address only if the same member had reported that address.
        """
        try:
            address = ipaddress.IPv4Address(host)
        except ValueError:
            return
        if is_missing(host) and all(host != own for own, _ in self._pool.swim.local.record.addrs):
            self._witness = node
            self._set_external_address(address.packed)
        elif node == self._witness:
            self._set_external_address(b"")

    def _set_external_address(self, outside: bytes) -> None:
        if outside != self._pool.swim.local.record.outside:
            logger.debug("the external address has changed; behind NAT: %s", bool(outside))
            self._pool.swim.update_self(time.monotonic(), outside=outside)
            self._pool.flush()
