"""Finds the mesh of a node: by the run files of its home, by members it has saved, by `--join`, and by mDNS.

Each address is greeted once, and the node there proves itself: a source is trusted for no more than an address.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

from agent.chain.journal.journal import REMEMBERED
from agent.context.node_context import NodeContext
from agent.mesh.admission.bootstrap import read_seeds
from agent.mesh.network.advertise import AdvertisedAddrs
from agent.mesh.network.peer_cache import PeerCache
from agent.process.system import addresses
from agent.process.tasks import Tasks
from agent.process.ticker import tick_or_event
from discovery.gossip_pool import GossipPool
from discovery.identity import id_text
from discovery.lease_claim import TIERS
from discovery.member import Addr

KNOWN_MAX = 64
BROWSE_S = 15.0
"""Least time for which a node browses by mDNS after its start, or a change of its addresses."""
ALONE_S = 2.0
"""A node that gets no answer for this long becomes alive by itself."""


class Seeds:
    """Greets possible members for a node, and saves the addresses of members for its next start."""

    def __init__(
        self,
        context: NodeContext,
        pool: GossipPool,
        tasks: Tasks,
        advertised: AdvertisedAddrs,
    ) -> None:
        me = self._context = context
        self._pool = pool
        self._tasks = tasks
        self._advertised = advertised
        self._greeted: set[Addr] = set()
        self._known: dict[Addr, None] = {}
        """Every address that was greeted, the latest last."""
        self._run_files_stamp: tuple[int, ...] = ()
        self.peer_cache = PeerCache(me.journal, "met", REMEMBERED)

    def start(self) -> None:
        """Greets all known addresses. Without any, the node is alive at once."""
        seeds = self.peer_cache.addrs()
        if self._context.bind_scope is not None:  # it may have met the members outside of it
            seeds += self.peer_cache.further_addrs()
        local = self._home_nodes()
        self._greet([*local, *seeds])
        named = list(dict.fromkeys([*self._context.settings.join, *self._invitation_addrs()]))
        if named:
            self._tasks.keep_running(lambda: self._resolve(named))
        if not self._context.settings.no_mdns:
            self._tasks.keep_running(self._mdns)
        if not (seeds or local or named) and self._context.settings.no_mdns:
            self._context.topics.alone.publish("no other node is known")
        else:
            asyncio.get_running_loop().call_later(
                ALONE_S, self._context.topics.alone.publish, f"no node responded for {ALONE_S:g} s"
            )

    def greet_new(self, *, again: bool) -> None:
        """Greets nodes that this home has started since, or has invited into the mesh elsewhere. With `again` also
        those that were greeted before."""
        if again:
            self._greeted.clear()
        stamp = self._context.home.run_mtimes()
        started = self._home_nodes() if again or stamp != self._run_files_stamp else []
        self._run_files_stamp = stamp
        self._greet([*started, *filter(addresses.is_numeric, self._invitation_addrs())])

    def introduce(self, addrs: list[Addr]) -> None:
        """Greets these addresses now, even if they were greeted before."""
        self._greeted -= set(addrs)
        self._greet(addrs)

    def greet_all(self) -> None:
        """Greets every known address again, because this node has moved to another network or has just got one."""
        self._greeted.clear()
        self._greet([*self._home_nodes(), *self._known])

    def unanswered_addrs(self) -> list[Addr]:
        """Returns the greeted addresses at which no node of this mesh has answered."""
        swim = self._pool.swim
        if not (unmatched := [addr for addr in self._known if not swim.is_member_addr(addr)]):
            return unmatched
        member_addrs = {(host, port) for m in swim.present.values() for host, port in m.record.addrs}
        return [addr for addr in unmatched if addr not in member_addrs]

    def _greet(self, addrs: list[Addr]) -> None:
        own_addrs = set(self._pool.swim.local.record.addrs) | {self._context.local_addr}
        new = [a for a in dict.fromkeys(addrs) if a not in own_addrs and a not in self._greeted]
        self._greeted.update(new)
        self._known = dict.fromkeys([*self._known, *new][-KNOWN_MAX:])
        if new:
            self._pool.swim.join(new, time.monotonic())
            self._pool.flush()

    def _home_nodes(self) -> list[Addr]:
        """Returns addresses of this home's other nodes of the mesh, from their run files, without those in view."""
        known = {id_text(node) for node in (self._context.id, *self._pool.swim.present)}
        written = [entry for _, entry in self._context.home.run_entries(self._context.mesh)]
        return [
            entry.host_port
            for entry in written
            if entry.mesh == self._context.mesh
            and entry.id not in known
            and entry.host_port not in self._greeted
            and entry.alive()
        ]

    def _invitation_addrs(self) -> list[Addr]:
        """Returns the addresses that the members had when this home joined, without this node's own."""
        own_addrs = set(self._pool.swim.local.record.addrs) | {self._context.local_addr}
        return [a for a in read_seeds(self._context.home, self._context.mesh) if a not in own_addrs]

    async def _resolve(self, unresolved: list[Addr]) -> None:
        """Looks up every name from --join and from the invitation. A name without an address is tried again until it
        has one."""
        loop = asyncio.get_running_loop()
        while unresolved:
            for addr in list(unresolved):
                if found := await loop.run_in_executor(None, addresses.resolve, addr):
                    self._greet(found)
                    unresolved.remove(addr)
            if unresolved:
                await asyncio.sleep(5.0)

    async def _mdns(self) -> None:
        """Runs mDNS on the LAN, and starts it again when this node's addresses change. A console only looks for others: its
        machine may be in any network."""
        from discovery.mdns import Mdns

        advertised = self._advertised
        while True:
            advertised.changed.clear()
            async with contextlib.AsyncExitStack() as stack:
                running = []
                for interface, addrs in self._mdns_interfaces().items():
                    mdns = Mdns(
                        mesh=self._context.mesh,
                        node=self._context.id,
                        addrs=addrs,
                        on_found=self._on_mdns_found,
                        on_problem=self._on_mdns_problem,
                        announce=self._context.settings.kind != "console",
                        interface=interface,
                    )
                    stack.push_async_callback(mdns.close)
                    await mdns.start()
                    running.append(mdns)
                while not await tick_or_event(BROWSE_S, advertised.changed):
                    advertised.changed.clear()
                    for mdns in running:
                        await mdns.browse(self._looks_for_others())

    def _looks_for_others(self) -> bool:
        """Returns False for a host that knows its mesh: a newcomer finds it. Gateways and consoles look for other meshes."""
        swim = self._pool.swim
        return self._context.settings.kind in TIERS or not any(
            m.record.is_host for m in swim.present.values()
        )

    def _mdns_interfaces(self) -> dict[str | None, list[Addr]]:
        """Returns the addresses to announce, by the interface to which `bind` keeps them; None stands for any."""
        if (scope := self._context.bind_scope) is None:
            return {None: self._advertised.addrs}
        found: dict[str | None, list[Addr]] = {}
        for host, interface in scope.addresses.items():
            found.setdefault(interface, []).append((host, self._context.local_addr[1]))
        return found

    def _on_mdns_found(self, mesh: str, node: int, addrs: list[Addr]) -> None:
        """Greets a node on the LAN if it is of this mesh, else has the backbone do that."""
        if mesh == self._context.mesh:
            self._greet(addrs)
        else:
            self._context.topics.lan_addrs_found.publish(addrs)

    def _on_mdns_problem(self, text: str) -> None:
        self._context.events.emit("mdns.problem", reason=text)

    def save_members(self) -> None:
        """Saves the addresses of members for the next start."""
        self.peer_cache.write(self._pool.swim)
