"""The addresses at which this node can be reached. They may change while it runs: DHCP gives another address, or the
network comes up after the agent.

A change is told to the members, to the other meshes and on the LAN.
"""

from __future__ import annotations

import asyncio
import time

from agent.core.node_context import NodeContext
from agent.process.shutdown import Shutdown
from agent.process.system.addresses import advertised_addresses, is_loopback, is_missing, is_numeric, resolve
from agent.process.ticker import tick
from discovery.errors import Refused
from discovery.gossip_pool import GossipPool
from discovery.member import Addr, addr_text

LOOPBACK = ("127.", "localhost", "::1", "[::1]")
"""Prefixes of addresses that only this host can reach."""
ADDRS_CHECK_S = 5.0
BIND_CHECK_S = 1.0
NAME_LOOKUP_S = 60.0
"""Interval at which a name given with --advertise is looked up."""


class AdvertisedAddrs:
    """The addresses that this node tells others."""

    def __init__(self, context: NodeContext, pool: GossipPool) -> None:
        me = self._context = context
        self._pool = pool
        self._configured = me.settings.advertise
        self._local_only = me.awaited_name is None and all(
            host.startswith(LOOPBACK) for host in me.settings.advertise or (me.settings.bind,)
        )
        self.addrs: list[Addr] = [(host, port) for host, port in pool.swim.local.record.addrs]
        """The addresses that were told last. They stay when the host has no address any more."""
        self.changed = asyncio.Event()
        """Set when the addresses change; a reader clears it."""
        self.awaited: str | None = None
        """The address of `bind`, until the host has it."""

    async def await_bind(self, life: Shutdown) -> None:
        """Waits until the host has the address that the node is bound to, and then makes the node known. A node that waits
        for a host name starts again to bind its address; its daemons run on."""
        context, name = self._context, self._context.awaited_name
        host = name or context.local_addr[0]
        if name is None and not is_missing(host):
            return
        self.awaited = host
        reason = (
            f"this host doesn't have {host} yet; daemons run, but nobody can reach this node. "
            "If the address is wrong, correct `bind`"
        )
        context.events.emit("address.awaited", reason=reason)
        while not await asyncio.to_thread(resolve, (name, 0)) if name else is_missing(host):  # noqa: ASYNC110
            await asyncio.sleep(BIND_CHECK_S)
        self.awaited = None
        context.events.emit("address.arrived", reason=host)
        if name is not None:
            life.request_stop("update")
        context.topics.addrs_changed.publish(self.addrs)
        self.changed.set()

    async def watch(self) -> None:
        """Checks the addresses again and again."""
        loop = asyncio.get_running_loop()
        while True:
            await tick(NAME_LOOKUP_S if self._configured else ADDRS_CHECK_S)
            if self._configured:
                found = await loop.run_in_executor(None, self._read)
                if all(map(is_numeric, found)):
                    self._update(found)
            else:
                self.refresh()

    def refresh(self) -> list[Addr]:
        """Returns the present addresses of this node, and tells others when they have changed. Loopback addresses are
        returned when there is nothing else, but never told."""
        if self._configured:
            return self.addrs
        found = self._read()
        if not all(map(is_loopback, found)):
            self._update(found)
        return found

    def external_addrs(self) -> list[Addr]:
        """Returns the addresses at which another host can reach this node. Raises Refused `no_address` when there are
        none, unless the node was set up for its own host only."""
        found = self.refresh()
        external = [addr for addr in found if not is_loopback(addr)]
        if not external and not self._local_only:
            raise Refused(
                "no_address",
                f"invite: {self._context.name} has only a loopback address now, so no other host could "
                f"use the token; connect "
                "this host to its network, or start the agent with --advertise HOST",
            )
        return external or found

    def _read(self) -> list[Addr]:
        settings = self._context.settings
        return advertised_addresses(settings.bind, self._context.local_addr[1], settings.advertise)

    def _update(self, found: list[Addr]) -> None:
        if found == self.addrs:
            return
        before, self.addrs = self.addrs, found
        self._pool.swim.update_self(time.monotonic(), addrs=found)
        self._pool.flush()
        self._context.topics.addrs_changed.publish(found)
        self.changed.set()
        old, new = (", ".join(map(addr_text, addrs)) for addrs in (before, found))
        self._context.events.emit("node.moved", reason=f"now reached at {new}, no longer at {old}")
