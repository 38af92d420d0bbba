"""Placement of daemons on nodes. Every node computes it for itself, from the same spec and its own view of the mesh.

There is no central scheduler. A daemon stays on the nodes that run it (see `runs`). Free places go to the first nodes by a
hash of the daemon's name and the node id (rendezvous hashing). So equal views give equal placements, the daemons of a node
that leaves go to the next in rank, and a node that joins takes none from others. While views differ, a daemon may run on
one node too many for a moment; `Settling` makes sure that it doesn't run on one too few.

Nodes of 0.2.0 and earlier go by rank alone: one that joins takes the daemons for which it ranks first. In a mesh with such
nodes the others compute which daemons these run, and leave those to them.

A daemon with `resources` goes only to nodes where they are free. They are reserved in this order: first for daemons that
nodes have reserved already (see `keeps` in the member record), then for daemons that no other node can run instead, then
for the others; each group by name. So such a daemon stays where it is when nodes or other daemons come and go. It moves
only if its node leaves or is drained, if its own entry changes, or if another daemon on its node gets greater needs. The
order in which nodes hear of each other's reservations doesn't matter: reserving what the plan gives doesn't change the
plan.

A daemon that an operator stopped on a node keeps its place there, even if that node is away: no other node fills it.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Mapping
from hashlib import sha256
from itertools import islice

import msgspec

from agent.spec.resources import UNKNOWN, Capacity, ResourceReservations
from agent.spec.selector import read_selector
from agent.spec.spec_file import DaemonSpec, FleetSpec
from discovery.wording import counted

PLACEMENT_SETTLE_MS = 3_000
RUNNABLE_STATES = frozenset({"joining", "alive", "degraded", "updating"})
RUNNABLE_MAINTENANCE = frozenset({"active", "exiting_maintenance", "recovery"})


class Candidate(msgspec.Struct, frozen=True):
    """A node as placement sees it. `keeps`: the daemons that it reserved, by its member record: those with resources, the
    units and containers to adopt that exist there, and on a cordoned node all daemons that run. `runs`: the other daemons
    with a `count` that run there. `by_rank`: its version is 0.2.0 or earlier."""

    id: int
    name: str
    kind: str
    tags: Mapping[str, str] = msgspec.field(default_factory=dict)
    eligible: bool = True
    cordoned: bool = False
    keeps: frozenset[str] = frozenset()
    capacity: Capacity = UNKNOWN
    workstation: bool = False
    runs: frozenset[str] = frozenset()
    by_rank: bool = False


def may_run(state: str, maintenance: str) -> bool:
    """Returns True if a node in this lifecycle state and maintenance may run daemons. An updating node may: it comes
    back."""
    return state in RUNNABLE_STATES and maintenance in RUNNABLE_MAINTENANCE


class Shortfall(msgspec.Struct, frozen=True):
    """A daemon with a count that too few nodes can run. `reason`: why the next node in rank can't run it, if it lacks
    resources."""

    daemon: str
    wanted: int
    placed: int
    reason: str = ""

    def __str__(self) -> str:
        nodes = "no node" if self.placed == 0 else counted(self.placed, "node")
        summary = f"{self.daemon}: {self.wanted} wanted, {nodes} can run it"
        return f"{summary}; {self.reason}" if self.reason else summary


class Plan(msgspec.Struct, frozen=True):
    """Placement of a spec in one view, for one of the nodes (`me`)."""

    here: Mapping[str, DaemonSpec]
    """Daemons that shall run on this node."""
    outranked: frozenset[str]
    """Daemons that match this node, but that other nodes run because they rank first."""
    placed: Mapping[str, tuple[int, ...]]
    """Daemon → ids of its nodes."""
    shortfalls: tuple[Shortfall, ...]
    held: Mapping[str, Mapping[int, str]] = msgspec.field(default_factory=dict)
    """Daemon → node id → why the daemon is held there for lack of resources. Has the nodes that shall run it by `all` or by
    name; for a daemon with a count, as many as are missing, the first in rank."""


class _EligibleNodes(msgspec.Struct, frozen=True):
    """The eligible nodes that match one selector."""

    ids: tuple[int, ...]
    """Their ids, sorted."""
    by_id: Mapping[int, Candidate]
    """The nodes by id, in the same order."""
    free: frozenset[int]
    """Ids of the nodes that are not cordoned."""
    cordoned: tuple[Candidate, ...]
    by_rank: frozenset[int]
    """Ids of the nodes that go by rank alone."""
    others_free: frozenset[int]
    """Ids of the free nodes without those."""

    @classmethod
    def select(cls, on: str, candidates: Iterable[Candidate]) -> _EligibleNodes:
        selector = read_selector(on)
        found = sorted((c for c in candidates if c.eligible and selector.matches(c)), key=lambda c: c.id)
        free = frozenset(c.id for c in found if not c.cordoned)
        by_rank = frozenset(c.id for c in found if c.by_rank)
        return cls(
            tuple(c.id for c in found),
            {c.id: c for c in found},
            free,
            tuple(c for c in found if c.cordoned),
            by_rank,
            free - by_rank if by_rank else free,
        )


class _Stops(msgspec.Struct, frozen=True):
    """Nodes on which an operator stopped a daemon with a count: those that could run it (`here`), and how many are away."""

    here: frozenset[int] = frozenset()
    away: int = 0

    @classmethod
    def of(
        cls, daemon: DaemonSpec, view: Iterable[Candidate], able: _EligibleNodes, nodes: Collection[int]
    ) -> _Stops:
        """Returns the stops of a daemon. A node in view that no longer matches the selector keeps no place."""
        selector = read_selector(daemon.on)
        unmatched = {c.id for c in view if c.id in nodes and not selector.matches(c)}
        here = frozenset(node for node in nodes if node in able.by_id)
        return cls(here, len(set(nodes) - here - unmatched))

    def left_of(self, count: int | None) -> int | None:
        """Returns the places left of `count`, without those of stopped nodes that are away."""
        return None if count is None else max(0, count - self.away)


_NO_STOPS = _Stops()


class _RankedNodes(msgspec.Struct, frozen=True):
    """The first `count` free nodes in rank for a daemon, remembered for the next plan."""

    free: frozenset[int]
    count: int
    ranked: tuple[tuple[bytes, int], ...]


def placed(spec: DaemonSpec, candidates: Iterable[Candidate]) -> list[int]:
    """Returns the ids of the nodes that shall run a daemon, sorted."""
    return list(plan(FleetSpec(daemon=[spec]), -1, candidates).placed[spec.name])


def plan(
    spec: FleetSpec, me: int, candidates: Iterable[Candidate], stopped: Mapping[str, Collection[int]] = {}
) -> Plan:
    """Computes the placement of a spec. `candidates`: every node in view, including this one (`me`); without `me` nothing
    runs here. `stopped`: daemon → ids of the nodes, in view or not, on which an operator stopped it. It keeps its place on
    those in view."""
    return Planner().plan(spec, me, candidates, stopped)


def wanted_count(spec: DaemonSpec) -> int | None:
    """Returns the wanted number of nodes of a daemon; None: all that match."""
    return None if spec.all else spec.count or 1


def is_bound_to_node(spec: DaemonSpec) -> bool:
    """Returns True if no other node can run this daemon instead: it runs on all nodes that match, or on one by name."""
    return spec.all or read_selector(spec.on).names_one_node


class Planner:
    """Computes placements repeatedly, for views that differ little: keeps the ranks, and computes only the changes.

    The result equals that of `plan`. A new node costs one hash per daemon; a node that left costs one hash per node for
    each daemon that it ran."""

    def __init__(self) -> None:
        self._before: dict[str, _RankedNodes] = {}
        self._now: dict[str, _RankedNodes] = {}
        self._ranked: dict[str, tuple[frozenset[int], tuple[int, ...]]] = {}
        """Daemons with resources that are not reserved on all their nodes yet → their free nodes, and these in rank."""
        self._runners: dict[str, frozenset[int]] = {}
        """Daemon → ids of the nodes that run it, in the present plan."""
        self._known_changes: dict[tuple[int, int], tuple[frozenset[int], frozenset[int]]] = {}
        """Changes between two sets of nodes, by the identities of the sets: (removed, added)."""

    def plan(
        self,
        spec: FleetSpec,
        me: int,
        candidates: Iterable[Candidate],
        stopped: Mapping[str, Collection[int]] = {},
    ) -> Plan:
        """Computes the placement; see the function `plan`."""
        self._before, self._now, self._known_changes = self._now, {}, {}
        view = list(candidates)
        runners: dict[str, set[int]] = {}
        for candidate in view:
            for name in candidate.runs:
                runners.setdefault(name, set()).add(candidate.id)
        self._runners = {name: frozenset(nodes) for name, nodes in runners.items()}
        able: dict[str, _EligibleNodes] = {}
        for daemon in spec.daemon:
            if daemon.on not in able:
                able[daemon.on] = _EligibleNodes.select(daemon.on, view)
        own_selectors = {on for on, found in able.items() if me in found.ids}
        stops = {
            daemon.name: _Stops.of(daemon, view, able[daemon.on], stopped[daemon.name])
            for daemon in spec.daemon
            if stopped.get(daemon.name) and not is_bound_to_node(daemon)
        }
        sized = [daemon for daemon in spec.daemon if daemon.resources]
        with_resources, held = self._place_with_resources(sized, able, view, stops)
        where: dict[str, tuple[int, ...]] = {}
        here: dict[str, DaemonSpec] = {}
        outranked: set[str] = set()
        shortfalls: list[Shortfall] = []
        for daemon in spec.daemon:
            stop = stops.get(daemon.name, _NO_STOPS)
            ids = (
                with_resources[daemon.name] if daemon.resources else self.place(daemon, able[daemon.on], stop)
            )
            where[daemon.name] = ids
            if me in ids:
                here[daemon.name] = daemon
            elif daemon.on in own_selectors and me not in held.get(daemon.name, ()):
                outranked.add(daemon.name)
            wanted = wanted_count(daemon)
            if wanted is not None and len(ids) + stop.away < wanted:
                why = _first_held_reason(held.get(daemon.name, {}), able[daemon.on])
                shortfalls.append(Shortfall(daemon.name, wanted, len(ids), why))
        self._before = {}
        return Plan(here, frozenset(outranked), where, tuple(shortfalls), held)

    def _place_with_resources(
        self,
        daemons: Iterable[DaemonSpec],
        able: Mapping[str, _EligibleNodes],
        view: Iterable[Candidate],
        stops: Mapping[str, _Stops],
    ) -> tuple[dict[str, tuple[int, ...]], dict[str, dict[int, str]]]:
        """Places the daemons with resources; returns their nodes, and the nodes where they are held."""
        order = sorted(daemons, key=lambda daemon: (not is_bound_to_node(daemon), daemon.name))
        kept: dict[str, list[int]] = {}
        for candidate in view if order else ():
            for name in candidate.keeps:
                kept.setdefault(name, []).append(candidate.id)
        reservations = ResourceReservations()
        placed: dict[str, list[int]] = {}
        ending: list[tuple[DaemonSpec, Candidate]] = []
        for daemon in order:
            stop = stops.get(daemon.name, _NO_STOPS)
            among, count = able[daemon.on].by_id, stop.left_of(wanted_count(daemon))
            keepers = sorted({node for node in kept.get(daemon.name, ()) if node in among} | stop.here)
            if count is not None and len(keepers) > count:
                keepers = sorted(_in_rank(daemon.name, keepers), key=lambda node: node not in stop.here)
            found = placed[daemon.name] = _reserve_in_order(
                reservations, daemon, (among[node] for node in keepers), count
            )[0]
            ending += [(daemon, among[node]) for node in keepers if node not in found]
        for daemon, candidate in ending:  # they use their resources until they have ended
            _reserve_in_order(reservations, daemon, [candidate], None)
        held: dict[str, dict[int, str]] = {}
        ranked, self._ranked = self._ranked, {}
        for daemon in order:
            name, found = daemon.name, placed[daemon.name]
            count = stops.get(name, _NO_STOPS).left_of(wanted_count(daemon))
            nodes = able[daemon.on]
            if len(found) == (len(nodes.ids) if count is None else count):
                continue
            turn = nodes.ids
            if count is not None:
                free, known = ranked.get(name, (None, ()))
                turn = known if free == nodes.free else tuple(_in_rank(name, nodes.free))
                self._ranked[name] = nodes.free, turn
            others = (nodes.by_id[node] for node in turn if node not in found)
            more, full = _reserve_in_order(
                reservations, daemon, others, None if count is None else count - len(found)
            )
            found += more
            wanting = len(full) if count is None else count - len(found)
            if full and wanting:
                held[name] = dict(islice(full.items(), wanting))
        return {name: tuple(sorted(ids)) for name, ids in placed.items()}, held

    def place(self, spec: DaemonSpec, able: _EligibleNodes, stop: _Stops) -> tuple[int, ...]:
        """Places a daemon without resources."""
        count = stop.left_of(wanted_count(spec))
        if count is None:
            return able.ids
        by_rank: Collection[int] = ()
        if able.by_rank:
            by_rank = able.by_rank.intersection(self._choose(spec, able, stop, count, rank_alone=True))
        others = self._choose(spec, able, stop, count - len(by_rank))
        return tuple(sorted([*by_rank, *others]))

    def _choose(
        self, spec: DaemonSpec, able: _EligibleNodes, stop: _Stops, count: int, *, rank_alone: bool = False
    ) -> Collection[int]:
        """Returns `count` nodes for a daemon. The nodes where it is stopped come first, then cordoned nodes that run it
        already, then the others that run it, then the rest in rank. A cordoned node gets no new daemon. `rank_alone`:
        chooses among all nodes as 0.2.0 does; else nodes of that version are left out."""
        keepers = {c.id for c in able.cordoned if spec.name in c.keeps} | stop.here
        free, runners = able.free, frozenset[int]()
        if not rank_alone:
            keepers -= able.by_rank
            free = able.others_free
            runners = self._runners.get(spec.name, runners) & free
        if len(keepers) >= count:
            return heapq.nlargest(count, keepers, key=lambda n: (n in stop.here, _rank_hash(spec.name, n)))
        if stop.here:
            free, runners = free - stop.here, runners - stop.here
        if spec.adopts is not None:  # a unit or container runs only where it exists
            free = frozenset(node for node in free if spec.name in able.by_id[node].keeps)
            runners &= free
        left = count - len(keepers)
        if len(runners) >= left:
            return [*keepers, *heapq.nlargest(left, runners, key=lambda n: _rank_hash(spec.name, n))]
        if runners:
            free -= runners
        return [*keepers, *runners, *self._first(spec.name, free, left - len(runners))]

    def _first(self, name: str, free: frozenset[int], count: int) -> Iterable[int]:
        if count >= len(free):
            return free
        before = self._before.get(name)
        choice: Iterable[tuple[bytes, int]] | None = None
        if before is not None and before.count == count:
            gone, come = self._changes(before.free, free)
            if not any(node in gone for _, node in before.ranked):
                choice = [*before.ranked, *((_rank_hash(name, node), node) for node in come)]
        if choice is None:
            choice = ((_rank_hash(name, node), node) for node in free)
        first = _RankedNodes(free, count, tuple(heapq.nlargest(count, choice)))
        self._now[name] = first
        return [node for _, node in first.ranked]

    def _changes(self, before: frozenset[int], now: frozenset[int]) -> tuple[frozenset[int], frozenset[int]]:
        """Returns the removed and the added nodes; computed once for all daemons with the same selector."""
        pair = (id(before), id(now))
        if pair not in self._known_changes:
            self._known_changes[pair] = (before - now, now - before)
        return self._known_changes[pair]


def _reserve_in_order(
    reservations: ResourceReservations, daemon: DaemonSpec, turn: Iterable[Candidate], most: int | None
) -> tuple[list[int], dict[int, str]]:
    """Reserves a daemon on the first nodes with free resources, `most` at most; returns them, and why the others failed."""
    assert daemon.resources is not None
    found: list[int] = []
    full: dict[int, str] = {}
    for candidate in turn:
        if len(found) == most:
            break
        if why := reservations.reserve(candidate.id, candidate.capacity, daemon.resources):
            full[candidate.id] = why
        else:
            found.append(candidate.id)
    return found, full


def _first_held_reason(held: Mapping[int, str], able: _EligibleNodes) -> str:
    return next((f"{able.by_id[node].name} {why}" for node, why in held.items()), "")


def _in_rank(name: str, nodes: Iterable[int]) -> list[int]:
    return sorted(nodes, key=lambda node: _rank_hash(name, node), reverse=True)


def _rank_hash(name: str, node: int) -> bytes:
    """Returns the rank of a node for a daemon; the highest is first. Equal on every host."""
    return sha256(name.encode() + b"\0" + node.to_bytes(8, "big")).digest()


class Settling:
    """Delays giving up a daemon to a node that has only just appeared: that node may vanish again, or have another view.

    New daemons start at once, and every change without another node's influence applies at once: another spec, a drain,
    another tag. A daemon that others now rank higher for is kept until its new nodes have been the same for `settle_ms`."""

    def __init__(self, settle_ms: int = PLACEMENT_SETTLE_MS) -> None:
        self._settle_ms = settle_ms
        self._running: dict[str, DaemonSpec] = {}
        self._giving_up: dict[str, tuple[tuple[int, ...], int]] = {}
        """Daemon → its new nodes, and since when they have been the same."""

    @property
    def due_ms(self) -> int | None:
        """Time at which the next daemon is given up if nothing changes: call `step` again then, with the same clock."""
        return min((since + self._settle_ms for _, since in self._giving_up.values()), default=None)

    def step(self, spec: FleetSpec, plan: Plan, now_ms: int) -> dict[str, DaemonSpec]:
        """Returns the daemons to run here now, given the current plan. `now_ms`: a monotonic clock."""
        now_wanted = {daemon.name: daemon for daemon in spec.daemon} if plan.outranked else {}
        kept: dict[str, DaemonSpec] = {}
        giving_up: dict[str, tuple[tuple[int, ...], int]] = {}
        for name, daemon in self._running.items():
            if name not in plan.outranked or now_wanted.get(name) != daemon:
                continue
            winners = plan.placed[name]
            before = self._giving_up.get(name)
            since = before[1] if before is not None and before[0] == winners else now_ms
            if now_ms - since < self._settle_ms:
                kept[name] = daemon
                giving_up[name] = (winners, since)
        self._giving_up = giving_up
        self._running = {**plan.here, **kept}
        return dict(self._running)
