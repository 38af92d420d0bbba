"""Tracks which daemons each node claims. Nodes gossip their claims, so that placement leaves those daemons in place."""

from collections.abc import Callable, Collection, Mapping

from agent.operations.node_chains import NodeChains
from agent.programs.engine import Engine
from agent.spec.assignment_bits import AssignmentBits
from agent.spec.overlap import is_single
from agent.spec.placement import is_bound_to_node
from agent.spec.spec_file import DaemonSpec
from discovery.member import Member
from discovery.swim import Swim


class DaemonClaims:
    """Tracks which daemons each node has announced by gossip as its own (its claims), so that others don't start them."""

    def __init__(self, swim: Swim, engine: Engine, chains: NodeChains) -> None:
        self._swim = swim
        self._engine = engine
        self._chains = chains
        self.bits = AssignmentBits(())
        """The encoding of claims, which depends on the daemons of the active spec."""
        self.reclaimed: frozenset[str] = frozenset()
        """Daemons with `count = 1` that this draining node takes back, because their replacements have failed."""
        self._reserved: frozenset[str] = frozenset()
        """This node's daemons that reserve resources."""
        self._running: frozenset[str] = frozenset()
        """Daemons without resources that this node runs, and that could run elsewhere."""
        self._services: frozenset[str] = frozenset()
        """Units and containers with a `count` that exist on this host."""
        self._last_kept: dict[int, frozenset[str]] = {}
        """Daemons last known to be reserved on each peer, by node id."""
        self._last_running: dict[int, frozenset[str]] = {}
        """Movable daemons last known to run on each peer, by node id."""

    # --- this node

    @property
    def own(self) -> frozenset[str]:
        """The daemons that this node has announced as its own through `claim`."""
        return self._reserved | self._running

    def claim(self, daemons: Mapping[str, DaemonSpec]) -> None:
        """Announces that this node runs these daemons. Omits those that reserve no resources and can't run elsewhere."""
        reserved = frozenset(name for name, spec in daemons.items() if spec.resources)
        running = frozenset(
            name for name, spec in daemons.items() if not spec.resources and not is_bound_to_node(spec)
        )
        if (reserved, running) != (self._reserved, self._running):
            self._reserved = reserved
            self._running = running
            self._engine.update_record()

    def set_services(self, services: frozenset[str]) -> None:
        """Announces which of the spec's units and containers with a `count` exist here. Peers need that for placement."""
        if services != self._services:
            self._services = services
            self._engine.update_record()

    def encode(self, *, cordoned: bool) -> bytes:
        """Encodes the daemons that this node announces as its own, for its gossiped member record.

        A `cordoned` node, which accepts no new daemons, claims those that are running or about to restart. A
        draining node claims a daemon until its instance has stopped.
        """
        if self._engine.loop.state.draining:
            claims = self.in_drain()
            return self.bits.encode(claims, claims)
        kept = self._engine.kept_daemons() if cordoned else self._reserved | self._services
        return self.bits.encode(kept, self._running)

    def in_drain(self) -> frozenset[str]:
        """Returns the daemons with `count = 1` that no other node may run yet, although this node is draining."""
        daemons = self._engine.loop.state.daemons
        running = {*self._engine.daemons.names(), *(key for key in daemons if daemons[key].running)}
        claimed = self.own & running
        singles = (spec.name for spec in self._chains.spec.daemon if spec.name in claimed and is_single(spec))
        return self.reclaimed.union(singles)

    # --- all nodes

    def claimants(self, peers: Collection[Member]) -> dict[str, str]:
        """Maps each daemon with `count = 1` to the name of the peer that has announced it as its own, if any."""
        if not peers:
            return {}
        runs = self.running_by_node()
        keeps = self.kept_by_node()
        claimants = {}
        for spec in filter(is_single, self._chains.spec.daemon):
            is_in_runs = not spec.resources and self.bits.has_second_row
            claims = runs if is_in_runs else keeps
            for peer in peers:
                if spec.name in claims.get(peer.id, ()):
                    claimants[spec.name] = peer.record.name
        return claimants

    def kept_by_node(self) -> dict[int, frozenset[str]]:
        """Returns the daemons that must not be moved away from their current node, by node id.

        A node normally keeps its daemons that reserve resources, and its units and containers with a `count`. A
        cordoned node keeps all its running daemons.
        """
        local = self._swim.local
        self._last_kept = self._decode_peers(self.bits.decode, self._last_kept)
        own = self._engine.kept_daemons() if local.record.takes_no_work else self._reserved | self._services
        if self._engine.loop.state.draining:
            # A draining node gives up the daemons with resources at once, and the others once they run on a peer.
            with_resources = frozenset(spec.name for spec in self._chains.spec.daemon if spec.resources)
            own -= with_resources.union(*self._last_running.values())
        return {**self._last_kept, local.id: own}

    def running_by_node(self) -> dict[int, frozenset[str]]:
        """Returns, by node id, the running daemons that reserve no resources and could also run on another node."""
        self._last_running = self._decode_peers(self.bits.decode_running, self._last_running)
        return {**self._last_running, self._swim.local.id: frozenset(self.bits.limit_running(self._running))}

    def _decode_peers(
        self, decode: Callable[[bytes], frozenset[str] | None], last: Mapping[int, frozenset[str]]
    ) -> dict[int, frozenset[str]]:
        """Returns the daemon names that each peer advertises by gossip, by node id.

        The names are encoded relative to a spec, so `decode` returns None for a peer with a different spec. That peer's
        entry is then copied from `last`, the previous result.
        """
        by_node = {}
        for member in self._swim.members.values():
            daemons = decode(member.record.keeps)
            if daemons is None:
                daemons = last.get(member.id)
            if daemons:
                by_node[member.id] = daemons
        return by_node
