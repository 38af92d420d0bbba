"""Tracks the addresses at which this node can be reached, and announces changes to members, other meshes and the LAN.

The addresses can change at runtime, such as through DHCP, or when the network comes up after the agent.
"""

import asyncio
import contextlib
import logging
import time

from agent.context.node_context import NodeContext
from agent.system.network.addresses import is_loopback, is_missing, is_numeric, is_own, numeric_host
from agent.system.network.bind_scope import is_interface, own_addrs
from agent.system.network.interfaces import AddressWatch
from agent.system.runtime.shutdown import Shutdown
from agent.system.runtime.ticker import tick
from discovery.errors import Refused
from discovery.gossip_pool import GossipPool
from discovery.member import Addr, addr_text

logger = logging.getLogger(__name__)


LOOPBACK = ("127.", "localhost", "::1", "[::1]")
"""Prefixes of addresses that only this host can reach."""
ADDRS_CHECK_S = 5.0
FALLBACK_POLL_S = 60.0
"""Interval at which the addresses are read even without a kernel notification, because an interface may be renamed."""
BIND_CHECK_S = 1.0
NAME_LOOKUP_S = 60.0
"""Interval at which a name given with --advertise is looked up."""


class AdvertisedAddrs:
    """The addresses that this node advertises to other nodes."""

    def __init__(self, context: NodeContext, pool: GossipPool) -> None:
        self._context = context
        self._pool = pool
        self._configured = context.settings.advertise
        scope = context.bind_scope
        bound: tuple[str, ...] = (context.settings.bind,)
        if scope is not None:
            bound = tuple(scope.addresses) or (scope.name,)
        self._local_only = all(host.startswith(LOOPBACK) for host in context.settings.advertise or bound)
        self.addrs: list[Addr] = [(host, port) for host, port in pool.swim.local.record.addrs]
        """The most recently advertised addresses. They are kept if the host loses all its addresses."""
        self.changed = asyncio.Event()
        """Set when the addresses change; a reader clears it."""
        self.pending_bind: str | None = None
        """The configured `bind` address, interface or network while the node is waiting for it to appear; otherwise None."""
        self.restarts_to_bind = False
        """True once the agent has requested its own restart, because the host name in `bind` now resolves to a local
        address.
        """

    async def await_bind(self, shutdown: Shutdown) -> None:
        """Waits until the host has the configured `bind` address, and then advertises the node.

        If `bind` is a host name, the agent restarts to bind the resolved address. Its daemons keep running.
        """
        context = self._context
        name = self._context.awaited_name
        scope = context.bind_scope
        if scope is not None:
            if not scope.addresses:
                self._begin_waiting(scope.name)
            while name and not is_interface(name):
                if is_own(await asyncio.to_thread(numeric_host, name)):
                    self._end_waiting()
                    logger.debug("the host name in `bind` now resolves to this host: restarting")
                    self.restarts_to_bind = True
                    shutdown.request_stop("update")
                    return
                await asyncio.sleep(BIND_CHECK_S)
            return

        host, _ = context.local_addr
        if is_missing(host):
            self._begin_waiting(host)
            while is_missing(host):  # noqa: ASYNC110
                await asyncio.sleep(BIND_CHECK_S)
            self._end_waiting()

    def scope_changed(self) -> None:
        """Updates the advertised addresses after the interface or network in `bind` gained or lost an address."""
        scope = self._context.bind_scope
        assert scope is not None
        self.refresh()
        if scope.addresses:
            self._end_waiting()
        else:
            self._begin_waiting(scope.name)
        self.changed.set()

    def _begin_waiting(self, bind: str) -> None:
        self.pending_bind = bind
        problem = f"doesn't have {bind} yet" if is_numeric((bind, 0)) else f"has no address in {bind} now"
        reason = (
            f"this host {problem}; daemons run, but this node is unreachable. If `bind` is wrong, correct it"
        )
        self._context.events.emit("address.awaited", reason=reason)

    def _end_waiting(self) -> None:
        if self.pending_bind is not None:
            self._context.events.emit("address.arrived", reason=self.pending_bind)
            self.pending_bind = None
            self._context.topics.addrs_changed.publish(self.addrs)
            self.changed.set()

    async def watch(self) -> None:
        """Keeps the advertised addresses current, by resolving the `--advertise` names or else by monitoring the
        interfaces.
        """
        while self._configured:
            await tick(NAME_LOOKUP_S)
            current = await asyncio.to_thread(self._read_addrs)
            if all(map(is_numeric, current)):
                self._update(current)
        with contextlib.closing(AddressWatch()) as addresses:
            while True:
                await tick(ADDRS_CHECK_S)  # a change comes in several steps
                addresses.has_changed()  # drops the reports so far
                self.refresh()
                await addresses.wait(FALLBACK_POLL_S)

    def refresh(self) -> list[Addr]:
        """Returns this node's current addresses, and advertises them if they have changed.

        If the host has only loopback addresses, they are returned but not advertised.
        """
        if self._configured:
            return self.addrs
        current = self._read_addrs()
        if not all(map(is_loopback, current)):
            self._update(current)
        return current

    def external_addrs(self) -> list[Addr]:
        """Returns the addresses at which another host can reach this node.

        Raises Refused `no_address` if there are none, unless the node is configured for loopback only.
        """
        current = self.refresh()
        external = [addr for addr in current if not is_loopback(addr)]
        if not external and not self._local_only:
            raise Refused(
                "no_address",
                f"invite: {self._context.name} has only a loopback address now, so no other host could "
                f"use the token; connect "
                "this host to its network, or start the agent with --advertise HOST",
            )
        return external or current

    def _read_addrs(self) -> list[Addr]:
        context = self._context
        return own_addrs(
            context.bind_scope, context.settings.bind, context.local_addr[1], context.settings.advertise
        )

    def _update(self, current: list[Addr]) -> None:
        if current == self.addrs:
            return
        previous = self.addrs
        self.addrs = current
        self._pool.swim.update_self(time.monotonic(), addrs=current)
        self._pool.flush()
        self._context.topics.addrs_changed.publish(current)
        self.changed.set()
        lost = [addr for addr in previous if addr not in current]
        reason = f"now reachable at {', '.join(map(addr_text, current))}"
        if lost:
            reason += f", no longer at {', '.join(map(addr_text, lost))}"
        self._context.events.emit("node.moved", reason=reason)
