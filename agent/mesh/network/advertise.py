"""The addresses at which this node can be reached. They may change while it runs: DHCP gives another address, or the
network comes up after the agent.

A change is told to the members, to the other meshes and on the LAN.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

from agent.context.node_context import NodeContext
from agent.process.shutdown import Shutdown
from agent.process.system.addresses import is_loopback, is_missing, is_numeric, is_own, numeric_host
from agent.process.system.bind_scope import is_interface, own_addrs
from agent.process.system.interfaces import AddressWatch
from agent.process.ticker import tick
from discovery.errors import Refused
from discovery.gossip_pool import GossipPool
from discovery.member import Addr, addr_text

LOOPBACK = ("127.", "localhost", "::1", "[::1]")
"""Prefixes of addresses that only this host can reach."""
ADDRS_CHECK_S = 5.0
UNREPORTED_S = 60.0
"""Time after which the addresses are read without a report of the kernel, as an interface may be renamed."""
BIND_CHECK_S = 1.0
NAME_LOOKUP_S = 60.0
"""Interval at which a name given with --advertise is looked up."""


class AdvertisedAddrs:
    """The addresses that this node tells others."""

    def __init__(self, context: NodeContext, pool: GossipPool) -> None:
        me = self._context = context
        self._pool = pool
        self._configured = me.settings.advertise
        scope = me.bind_scope
        bound = (me.settings.bind,) if scope is None else tuple(scope.addresses) or (scope.name,)
        self._local_only = all(host.startswith(LOOPBACK) for host in me.settings.advertise or bound)
        self.addrs: list[Addr] = [(host, port) for host, port in pool.swim.local.record.addrs]
        """The addresses that were told last. They stay when the host has no address any more."""
        self.changed = asyncio.Event()
        """Set when the addresses change; a reader clears it."""
        self.awaited: str | None = None
        """The address, interface or network of `bind`, while the host has no address there."""
        self.restarts_to_bind = False
        """True once the node starts again by itself, to bind the address of a host name."""

    async def await_bind(self, life: Shutdown) -> None:
        """Waits until the host has the address that the node is bound to, and then makes the node known. A node that waits
        for a host name starts again to bind its address; its daemons run on."""
        context, name = self._context, self._context.awaited_name
        if (scope := context.bind_scope) is not None:
            if not scope.addresses:
                self._begin_waiting(scope.name)
            while name and not is_interface(name):
                if is_own(await asyncio.to_thread(numeric_host, name)):
                    self._end_waiting()
                    self.restarts_to_bind = True
                    life.request_stop("update")
                    return
                await asyncio.sleep(BIND_CHECK_S)
        elif is_missing(host := context.local_addr[0]):
            self._begin_waiting(host)
            while is_missing(host):  # noqa: ASYNC110
                await asyncio.sleep(BIND_CHECK_S)
            self._end_waiting()

    def scope_changed(self) -> None:
        """Takes note that the host has other addresses on the interface or in the network of `bind`, or none."""
        scope = self._context.bind_scope
        assert scope is not None
        self.refresh()
        if scope.addresses:
            self._end_waiting()
        else:
            self._begin_waiting(scope.name)
        self.changed.set()

    def _begin_waiting(self, what: str) -> None:
        self.awaited = what
        lacks = f"doesn't have {what} yet" if is_numeric((what, 0)) else f"has no address in {what} now"
        reason = (
            f"this host {lacks}; daemons run, but this node is unreachable. If `bind` is wrong, correct it"
        )
        self._context.events.emit("address.awaited", reason=reason)

    def _end_waiting(self) -> None:
        if self.awaited is not None:
            self._context.events.emit("address.arrived", reason=self.awaited)
            self.awaited = None
            self._context.topics.addrs_changed.publish(self.addrs)
            self.changed.set()

    async def watch(self) -> None:
        """Looks the configured names up again and again; without any, follows the addresses of the host."""
        while self._configured:
            await tick(NAME_LOOKUP_S)
            found = await asyncio.to_thread(self._read)
            if all(map(is_numeric, found)):
                self._update(found)
        with contextlib.closing(AddressWatch()) as addresses:
            while True:
                await tick(ADDRS_CHECK_S)  # a change comes in several steps
                addresses.has_changed()  # drops the reports so far
                self.refresh()
                await addresses.wait(UNREPORTED_S)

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
        me = self._context
        return own_addrs(me.bind_scope, me.settings.bind, me.local_addr[1], me.settings.advertise)

    def _update(self, found: list[Addr]) -> None:
        if found == self.addrs:
            return
        before, self.addrs = self.addrs, found
        self._pool.swim.update_self(time.monotonic(), addrs=found)
        self._pool.flush()
        self._context.topics.addrs_changed.publish(found)
        self.changed.set()
        lost = [addr for addr in before if addr not in found]
        new, old = (", ".join(map(addr_text, addrs)) for addrs in (found, lost))
        self._context.events.emit(
            "node.moved", reason=f"now reachable at {new}{old and f', no longer at {old}'}"
        )
