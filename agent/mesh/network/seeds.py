"""Discovers the members of this node's mesh, from local run files, saved addresses, `--join` and mDNS.

Each address is sent one join message, called a greeting. These sources are trusted only for addresses: the node that
responds must authenticate itself.
"""

import asyncio
import contextlib
import time
from dataclasses import dataclass

from agent.chain.journal.journal import PEERS
from agent.context.node_context import NodeContext
from agent.mesh.admission.bootstrap import read_seeds
from agent.mesh.network.advertise import AdvertisedAddrs
from agent.mesh.network.peer_cache import PeerCache
from agent.system.network import addresses
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import tick_or_event
from discovery.gossip_pool import GossipPool
from discovery.identity import id_text
from discovery.lease_claim import TIERS
from discovery.member import Addr
lazy from discovery.mdns import Mdns

KNOWN_MAX = 64
BROWSE_S = 15.0
"""Minimum time for which a node browses mDNS after it starts, or after its addresses change."""
ALONE_S = 2.0
"""Time without a response to its join messages after which a node starts as a mesh of one."""
RESOLVE_RETRY_S = 5.0


@dataclass
class Seeds:
    """Sends join messages to possible members, and saves the members' addresses for the next start."""

    context: NodeContext
    pool: GossipPool
    tasks: Tasks
    advertised: AdvertisedAddrs

    def __post_init__(self) -> None:
        self._greeted: set[Addr] = set()
        self._seed_addrs: dict[Addr, None] = {}
        """The last KNOWN_MAX addresses that were sent a join message, oldest first."""
        self._run_files_stamp: tuple[int, ...] = ()
        self.peer_cache = PeerCache(self.context.journal, PEERS)

    def start(self) -> None:
        """Sends join messages to all known addresses, and starts mDNS. With neither, the node starts alone immediately."""
        seeds = self.peer_cache.addrs()
        if self.context.bind_scope is not None:  # The primary addresses may be outside the scope.
            seeds += self.peer_cache.further_addrs()
        local = self._local_node_addrs()
        self._greet([*local, *seeds])
        configured = list(dict.fromkeys([*self.context.settings.join, *self._invitation_addrs()]))
        if configured:
            self.tasks.keep_running(lambda: self._resolve(configured))
        if not self.context.settings.no_mdns:
            self.tasks.keep_running(self._run_mdns)
        if not (seeds or local or configured) and self.context.settings.no_mdns:
            self.context.topics.alone.publish("no other node is known")
        else:
            asyncio.get_running_loop().call_later(
                ALONE_S, self.context.topics.alone.publish, f"no node responded for {ALONE_S:g} s"
            )

    def greet_new(self, *, again: bool) -> None:
        """Sends join messages to newly started local nodes, and to the addresses stored by `qd join`.

        If `again` is set, includes the addresses that were contacted before.
        """
        if again:
            self._greeted.clear()
        stamp = self.context.home.run_mtimes()
        started = self._local_node_addrs() if again or stamp != self._run_files_stamp else []
        self._run_files_stamp = stamp
        self._greet([*started, *filter(addresses.is_numeric, self._invitation_addrs())])

    def introduce(self, addrs: list[Addr]) -> None:
        """Sends a join message to each address now, even if it was contacted before."""
        self._greeted -= set(addrs)
        self._greet(addrs)

    def greet_all(self) -> None:
        """Sends a join message to every known address again, after this node's network has changed or come up."""
        self._greeted.clear()
        self._greet([*self._local_node_addrs(), *self._seed_addrs])

    def unresponsive_addrs(self) -> list[Addr]:
        """Returns the addresses that were sent a join message, but at which no member of this mesh has responded."""
        swim = self.pool.swim
        unmatched = [addr for addr in self._seed_addrs if not swim.is_member_addr(addr)]
        if not unmatched:
            return unmatched
        member_addrs = {
            (host, port) for member in swim.present.values() for host, port in member.record.addrs
        }
        return [addr for addr in unmatched if addr not in member_addrs]

    def _greet(self, addrs: list[Addr]) -> None:
        own_addrs = set(self.pool.swim.local.record.addrs) | {self.context.local_addr}
        new = [addr for addr in dict.fromkeys(addrs) if addr not in own_addrs and addr not in self._greeted]
        self._greeted.update(new)
        self._seed_addrs = dict.fromkeys([*self._seed_addrs, *new][-KNOWN_MAX:])
        if new:
            self.pool.swim.join(new, time.monotonic())
            self.pool.flush()

    def _local_node_addrs(self) -> list[Addr]:
        """Returns the addresses of this mesh's local nodes that haven't joined or been sent a join message yet."""
        member_ids = {id_text(node) for node in (self.context.id, *self.pool.swim.present)}
        run_entries = [entry for _, entry in self.context.home.run_entries(self.context.mesh)]
        return [
            entry.host_port
            for entry in run_entries
            if entry.mesh == self.context.mesh
            and entry.id not in member_ids
            and entry.host_port not in self._greeted
            and entry.alive()
        ]

    def _invitation_addrs(self) -> list[Addr]:
        """Returns the member addresses that `qd join` stored on this machine, excluding this node's own."""
        own_addrs = set(self.pool.swim.local.record.addrs) | {self.context.local_addr}
        return [addr for addr in read_seeds(self.context.home, self.context.mesh) if addr not in own_addrs]

    async def _resolve(self, unresolved: list[Addr]) -> None:
        """Resolves the host names from `--join` and the invitation, and contacts them.

        Retries each name until it resolves.
        """
        loop = asyncio.get_running_loop()
        while unresolved:
            for addr in list(unresolved):
                resolved = await loop.run_in_executor(None, addresses.resolve, addr)
                if resolved:
                    self._greet(resolved)
                    unresolved.remove(addr)
            if unresolved:
                await asyncio.sleep(RESOLVE_RETRY_S)

    async def _run_mdns(self) -> None:
        """Runs mDNS discovery, and restarts it when this node's addresses change.

        A console browses but doesn't announce itself, because its machine may be on any network.
        """
        advertised = self.advertised
        while True:
            advertised.changed.clear()
            async with contextlib.AsyncExitStack() as stack:
                running = []
                for interface, addrs in self._mdns_interfaces().items():
                    mdns = Mdns(
                        mesh=self.context.mesh,
                        node=self.context.id,
                        addrs=addrs,
                        on_found=self._on_mdns_found,
                        on_problem=self._on_mdns_problem,
                        announce=self.context.settings.kind != "console",
                        interface=interface,
                    )
                    stack.push_async_callback(mdns.close)
                    await mdns.start()
                    running.append(mdns)
                while not await tick_or_event(BROWSE_S, advertised.changed):
                    advertised.changed.clear()
                    for mdns in running:
                        await mdns.browse(self._should_browse())

    def _should_browse(self) -> bool:
        """Returns True if this node should keep browsing mDNS.

        Gateways and consoles always browse, to find other meshes. A host stops once it has found another host, because
        new nodes will discover it.
        """
        if self.context.settings.kind in TIERS:
            return True
        return not any(member.record.is_host for member in self.pool.swim.present.values())

    def _mdns_interfaces(self) -> dict[str | None, list[Addr]]:
        """Returns the addresses to announce by interface name. The key is None if `bind` doesn't restrict the interfaces."""
        scope = self.context.bind_scope
        if scope is None:
            return {None: self.advertised.addrs}
        by_interface: dict[str | None, list[Addr]] = {}
        for host, interface in scope.addresses.items():
            by_interface.setdefault(interface, []).append((host, self.context.local_addr[1]))
        return by_interface

    def _on_mdns_found(self, mesh: str, node: int, addrs: list[Addr]) -> None:
        """Contacts a node that mDNS has discovered. A node of another mesh is left to the federation code."""
        if mesh == self.context.mesh:
            self._greet(addrs)
        else:
            self.context.topics.lan_addrs_found.publish(addrs)

    def _on_mdns_problem(self, text: str) -> None:
        self.context.events.emit("mdns.problem", reason=text)

    def save_members(self) -> None:
        """Saves the addresses of members for the next start."""
        self.peer_cache.write(self.pool.swim)
