"""Places daemons on nodes. Each node computes the placement itself, from the spec and its own view of the mesh.

A daemon stays on the nodes that already run it. Its open slots go to the nodes that rank highest by a hash of the
daemon's name and the node id (rendezvous hashing). So equal views give equal placements, a departed node's daemons
go to the next in rank, and a joining node takes no daemons from others. While views differ, a daemon may briefly run
on one node too many; `HandoverDelay` prevents it from running on too few.

A daemon with `resources` goes only to nodes with enough free capacity. Existing reservations (`keeps` in the member
record) come first, then daemons that are bound to a node, then all others, each group by name. Such a daemon
therefore moves only if its node leaves or is drained, if its entry changes, or if another daemon on its node needs
more. Reserving what the plan assigns doesn't change the plan, so the order in which reservations arrive doesn't
matter.

A daemon that an operator stopped on a node keeps its slot there, even while that node is absent.
"""

import heapq
from collections.abc import Collection, Iterable, Mapping
from hashlib import sha256
from itertools import islice

import msgspec

from agent.spec.resources import UNKNOWN, Capacity, ResourceReservations
from agent.spec.secret_rights import may_use_secrets
from agent.spec.selector import read_selector
from agent.spec.spec_file import DaemonSpec, FleetSpec
from discovery.wording import counted

NO_NODE = -1
"""The value of `me` for a plan that isn't computed for a particular node."""
PLACEMENT_SETTLE_MS = 3_000
RUNNABLE_STATES = frozenset({"joining", "alive", "degraded", "updating"})
RUNNABLE_MAINTENANCE = frozenset({"active", "exiting_maintenance", "recovery"})


class Candidate(msgspec.Struct, frozen=True):
    """The properties of a node that affect daemon placement."""

    id: int
    name: str
    kind: str
    tags: Mapping[str, str] = msgspec.field(default_factory=dict)
    eligible: bool = True
    cordoned: bool = False
    keeps: frozenset[str] = frozenset()
    """The daemons that the node has reserved in its member record.

    These are daemons with resources, adopted units and containers that exist there, and on a cordoned node all
    running daemons.
    """
    capacity: Capacity = UNKNOWN
    workstation: bool = False
    runs: frozenset[str] = frozenset()
    """The daemons with a `count` that run on the node and aren't in `keeps`."""
    lacks_secrets: bool = False
    """True if the node was admitted without the right `secrets`."""


def may_run(state: str, maintenance: str) -> bool:
    """Returns True if a node in these lifecycle and maintenance states may run daemons.

    That includes a node whose agent is being updated, because it will be back shortly.
    """
    return state in RUNNABLE_STATES and maintenance in RUNNABLE_MAINTENANCE


class Shortfall(msgspec.Struct, frozen=True):
    """Reports that a daemon's `count` exceeds the number of nodes that can run it."""

    daemon: str
    wanted: int
    placed: int
    reason: str = ""
    """Describes the resources that the next candidate node lacks. Empty if resources aren't the cause."""

    def __str__(self) -> str:
        nodes = "no node" if self.placed == 0 else counted(self.placed, "node")
        summary = f"{self.daemon}: {self.wanted} wanted, {nodes} can run it"
        return f"{summary}; {self.reason}" if self.reason else summary


class Plan(msgspec.Struct, frozen=True):
    """The placement of all daemons of a spec, as computed by one node."""

    here: Mapping[str, DaemonSpec]
    """Daemons that shall run on this node."""
    outranked: frozenset[str]
    """Daemons that match this node, but that other nodes run because they rank first."""
    placed: Mapping[str, tuple[int, ...]]
    """The ids of each daemon's nodes, by daemon name."""
    shortfalls: tuple[Shortfall, ...]
    held: Mapping[str, Mapping[int, str]] = msgspec.field(default_factory=dict)
    """The lack of resources that keeps a daemon from starting, by daemon name and node id.

    For a daemon with a `count`, only the highest-ranking nodes are listed, one for each unfilled slot.
    """


class _EligibleNodes(msgspec.Struct, frozen=True):
    """The eligible nodes that match one selector."""

    ids: tuple[int, ...]
    """The node ids, sorted."""
    by_id: Mapping[int, Candidate]
    """The nodes by id, in ascending order."""
    free: frozenset[int]
    """Ids of the nodes that are not cordoned."""
    cordoned: tuple[Candidate, ...]

    @classmethod
    def select(cls, daemon: DaemonSpec, candidates: Iterable[Candidate]) -> _EligibleNodes:
        """Collects the candidates that may run daemons, match the daemon's selector and may hold its secrets."""
        selector = read_selector(daemon.on)
        matching = (node for node in candidates if node.eligible and selector.matches(node))
        nodes = sorted((node for node in matching if may_use_secrets(daemon, node)), key=lambda node: node.id)
        return cls(
            ids=tuple(node.id for node in nodes),
            by_id={node.id: node for node in nodes},
            free=frozenset(node.id for node in nodes if not node.cordoned),
            cordoned=tuple(node for node in nodes if node.cordoned),
        )


class _Stops(msgspec.Struct, frozen=True):
    """The nodes on which an operator has stopped one daemon.

    Stopped instances still count towards the daemon's `count`, so no replacement is started on another node.
    """

    here: frozenset[int] = frozenset()
    """Ids of the nodes with a stopped instance that could run the daemon now."""
    away: int = 0
    """The number of nodes with a stopped instance that are absent or can't run daemons now."""

    @classmethod
    def of(
        cls, daemon: DaemonSpec, view: Iterable[Candidate], eligible: _EligibleNodes, nodes: Collection[int]
    ) -> _Stops:
        """Splits the `nodes` on which a daemon is stopped into available and unavailable nodes.

        Nodes that no longer match the daemon's selector are ignored, so their instances can be placed elsewhere.
        """
        selector = read_selector(daemon.on)
        stopped = (c for c in view if c.id in nodes)
        unmatched = {c.id for c in stopped if not (selector.matches(c) and may_use_secrets(daemon, c))}
        here = frozenset(node for node in nodes if node in eligible.by_id)
        return cls(here, len(set(nodes) - here - unmatched))

    def available_slots(self, count: int | None) -> int | None:
        """Returns how many of a daemon's `count` instances can be placed on the available nodes.

        Instances that were stopped on a node that is now unavailable are subtracted. A `count` of None means "run on
        all matching nodes", and is returned unchanged.
        """
        return None if count is None else max(0, count - self.away)


_NO_STOPS = _Stops()


class _RankedNodes(msgspec.Struct, frozen=True):
    """A cached result: the `count` nodes with the highest hash rank for one daemon, among the uncordoned nodes `free`."""

    free: frozenset[int]
    count: int
    ranked: tuple[tuple[bytes, int], ...]


def placed(spec: DaemonSpec, candidates: Iterable[Candidate]) -> list[int]:
    """Returns the sorted ids of the nodes that should run a daemon."""
    return list(plan(FleetSpec(daemon=[spec]), NO_NODE, candidates).placed[spec.name])


def plan(
    spec: FleetSpec, me: int, candidates: Iterable[Candidate], stopped: Mapping[str, Collection[int]] = {}
) -> Plan:
    """Computes the placement of a spec's daemons, for the node with the id `me`.

    `candidates` are all known nodes; `me` gets no daemons unless it is among them. `stopped` maps a daemon's name to
    the ids of the nodes, present or absent, on which an operator has stopped it.
    """
    return Planner().plan(spec, me, candidates, stopped)


def wanted_count(spec: DaemonSpec) -> int | None:
    """Returns the number of nodes that should run a daemon, or None for all matching nodes."""
    return None if spec.all else spec.count or 1


def is_bound_to_node(spec: DaemonSpec) -> bool:
    """Returns True if a daemon can't fail over, because it runs on all matching nodes or on one named node."""
    return spec.all or read_selector(spec.on).names_one_node


class Planner:
    """Computes placements incrementally, by caching node ranks between calls.

    The result equals that of `plan`. A new node costs one hash per daemon. A departed node costs one hash per
    remaining node for each daemon that it ran.
    """

    def __init__(self) -> None:
        self._previous_top: dict[str, _RankedNodes] = {}
        self._current_top: dict[str, _RankedNodes] = {}
        self._rankings: dict[str, tuple[frozenset[int], tuple[int, ...]]] = {}
        """(candidate ids, the same ids in rank order) for each daemon with resources that has unfilled slots."""
        self._runners: dict[str, frozenset[int]] = {}
        """The ids of the nodes that currently run each daemon."""
        self._set_differences: dict[tuple[int, int], tuple[frozenset[int], frozenset[int]]] = {}
        """Cached (removed, added) differences between two sets of nodes, by the `id()` of both sets."""

    def plan(
        self,
        spec: FleetSpec,
        me: int,
        candidates: Iterable[Candidate],
        stopped: Mapping[str, Collection[int]] = {},
    ) -> Plan:
        """Computes the placement of a spec's daemons. Takes the same arguments as the function `plan`."""
        self._previous_top = self._current_top
        self._current_top = {}
        self._set_differences = {}
        view = list(candidates)
        self._runners = _running_nodes(view)

        eligible: dict[str, _EligibleNodes] = {}
        by_selection: dict[tuple[str, bool], _EligibleNodes] = {}
        stops: dict[str, _Stops] = {}
        for daemon in spec.daemon:
            selection = daemon.on, bool(daemon.secrets)
            if selection not in by_selection:
                by_selection[selection] = _EligibleNodes.select(daemon, view)
            eligible[daemon.name] = by_selection[selection]
            if stopped.get(daemon.name) and not is_bound_to_node(daemon):
                stops[daemon.name] = _Stops.of(daemon, view, eligible[daemon.name], stopped[daemon.name])

        placement = self._place_all(spec, me, eligible, view, stops)
        self._previous_top = {}
        return placement

    def _place_all(
        self,
        spec: FleetSpec,
        me: int,
        eligible: Mapping[str, _EligibleNodes],
        view: Iterable[Candidate],
        stops: Mapping[str, _Stops],
    ) -> Plan:
        """Places every daemon of the spec. `eligible` and `stops` are keyed by daemon name."""
        with_resources, held = self._place_with_resources(spec.daemon, eligible, view, stops)

        placement: dict[str, tuple[int, ...]] = {}
        here: dict[str, DaemonSpec] = {}
        outranked: set[str] = set()
        shortfalls: list[Shortfall] = []
        for daemon in spec.daemon:
            stop = stops.get(daemon.name, _NO_STOPS)
            nodes = eligible[daemon.name]
            ids = with_resources[daemon.name] if daemon.resources else self._place(daemon, nodes, stop)
            placement[daemon.name] = ids
            if me in ids:
                here[daemon.name] = daemon
            elif me in nodes.by_id and me not in held.get(daemon.name, ()):
                outranked.add(daemon.name)

            wanted = wanted_count(daemon)
            if wanted is not None and len(ids) + stop.away < wanted:
                lacks = held.get(daemon.name, {})
                reason = next((f"{nodes.by_id[node].name} {lack}" for node, lack in lacks.items()), "")
                shortfalls.append(Shortfall(daemon.name, wanted, len(ids), reason))
        return Plan(here, frozenset(outranked), placement, tuple(shortfalls), held)

    def _place_with_resources(
        self,
        daemons: Iterable[DaemonSpec],
        eligible: Mapping[str, _EligibleNodes],
        view: Iterable[Candidate],
        stops: Mapping[str, _Stops],
    ) -> tuple[dict[str, tuple[int, ...]], dict[str, dict[int, str]]]:
        """Chooses nodes for the daemons that reserve CPU or memory.

        Returns (placed, held), both by daemon name. `placed` has the ids of the chosen nodes. For a daemon that got too
        few nodes, `held` describes the resources that are lacking, by node id.
        """
        order = [daemon for daemon in daemons if daemon.resources]
        order.sort(key=lambda daemon: (not is_bound_to_node(daemon), daemon.name))
        reservations = ResourceReservations()
        placement = _renew_reservations(reservations, order, eligible, view, stops) if order else {}
        held = self._fill_open_slots(reservations, order, eligible, stops, placement)
        return {name: tuple(sorted(ids)) for name, ids in placement.items()}, held

    def _fill_open_slots(
        self,
        reservations: ResourceReservations,
        daemons: Iterable[DaemonSpec],
        eligible: Mapping[str, _EligibleNodes],
        stops: Mapping[str, _Stops],
        placement: dict[str, list[int]],
    ) -> dict[str, dict[int, str]]:
        """Extends `placement` for each daemon that needs more nodes, using nodes with enough free CPU and memory.

        Returns {daemon name: {node id: what the node lacks}} for the daemons that still have too few nodes.
        """
        held: dict[str, dict[int, str]] = {}
        previous_rankings = self._rankings
        self._rankings = {}
        for daemon in daemons:
            chosen = placement[daemon.name]
            nodes = eligible[daemon.name]
            count = stops.get(daemon.name, _NO_STOPS).available_slots(wanted_count(daemon))
            slots = len(nodes.ids) if count is None else count
            if len(chosen) == slots:
                continue

            ranking = nodes.ids  # The order is irrelevant for a daemon that runs on all nodes.
            if count is not None:
                previous_free, ranking = previous_rankings.get(daemon.name, (None, ()))
                if previous_free != nodes.free:
                    ranking = tuple(_sort_by_rank(daemon.name, nodes.free))
                self._rankings[daemon.name] = nodes.free, ranking

            others = (nodes.by_id[node] for node in ranking if node not in chosen)
            added, rejections = _reserve_in_order(reservations, daemon, others, slots - len(chosen))
            chosen += added
            unfilled = slots - len(chosen)
            if rejections and unfilled:
                held[daemon.name] = dict(islice(rejections.items(), unfilled))
        return held

    def _place(self, spec: DaemonSpec, eligible: _EligibleNodes, stop: _Stops) -> tuple[int, ...]:
        """Returns the sorted ids of the nodes that should run a daemon that reserves no CPU or memory."""
        count = stop.available_slots(wanted_count(spec))
        if count is None:
            return eligible.ids
        return tuple(sorted(self._choose(spec, eligible, stop, count)))

    def _choose(
        self, spec: DaemonSpec, eligible: _EligibleNodes, stop: _Stops, count: int
    ) -> Collection[int]:
        """Chooses up to `count` nodes for a daemon.

        Nodes where an operator stopped the daemon come first, so that it isn't started elsewhere instead. Then come
        cordoned nodes that run it, other nodes that run it, and the remaining uncordoned nodes by hash rank.
        """
        pinned = {c.id for c in eligible.cordoned if spec.name in c.keeps} | stop.here
        free = eligible.free
        runners = free & self._runners.get(spec.name, frozenset())
        if len(pinned) >= count:
            return heapq.nlargest(count, pinned, key=lambda n: (n in stop.here, _rank_hash(spec.name, n)))

        if stop.here:
            free -= stop.here
            runners -= stop.here
        if spec.adopts is not None:  # a unit or container runs only where it exists
            free = frozenset(node for node in free if spec.name in eligible.by_id[node].keeps)
            runners &= free
        open_slots = count - len(pinned)
        if len(runners) >= open_slots:
            return [*pinned, *heapq.nlargest(open_slots, runners, key=lambda n: _rank_hash(spec.name, n))]
        if runners:
            free -= runners
        return [*pinned, *runners, *self._top_ranked(spec.name, free, open_slots - len(runners))]

    def _top_ranked(self, name: str, free: frozenset[int], count: int) -> Iterable[int]:
        """Returns the `count` highest-ranking nodes among `free` for a daemon."""
        if count >= len(free):
            return free
        before = self._previous_top.get(name)
        contenders: Iterable[tuple[bytes, int]] | None = None
        if before is not None and before.count == count:
            removed, added = self._changes(before.free, free)
            # While the previous winners are all available, only an added node can displace one of them.
            if not any(node in removed for _, node in before.ranked):
                contenders = [*before.ranked, *((_rank_hash(name, node), node) for node in added)]
        if contenders is None:
            contenders = ((_rank_hash(name, node), node) for node in free)
        top = _RankedNodes(free, count, tuple(heapq.nlargest(count, contenders)))
        self._current_top[name] = top
        return [node for _, node in top.ranked]

    def _changes(self, before: frozenset[int], now: frozenset[int]) -> tuple[frozenset[int], frozenset[int]]:
        """Compares two sets of node ids, and returns (removed ids, added ids).

        The result is cached, because all daemons with the same selector compare the same two sets.
        """
        pair = (id(before), id(now))
        if pair not in self._set_differences:
            self._set_differences[pair] = (before - now, now - before)
        return self._set_differences[pair]


def _running_nodes(view: Iterable[Candidate]) -> dict[str, frozenset[int]]:
    """Returns the ids of the nodes that run each daemon."""
    runners: dict[str, set[int]] = {}
    for candidate in view:
        for name in candidate.runs:
            runners.setdefault(name, set()).add(candidate.id)
    return {name: frozenset(nodes) for name, nodes in runners.items()}


def _renew_reservations(
    reservations: ResourceReservations,
    daemons: Iterable[DaemonSpec],
    eligible: Mapping[str, _EligibleNodes],
    view: Iterable[Candidate],
    stops: Mapping[str, _Stops],
) -> dict[str, list[int]]:
    """Reserves each daemon's CPU and memory again on its current nodes, so that it doesn't have to move.

    That includes the nodes on which an operator has stopped it. Returns the ids of the nodes on which each daemon
    stays, by daemon name.
    """
    reserved_on: dict[str, list[int]] = {}
    for candidate in view:
        for name in candidate.keeps:
            reserved_on.setdefault(name, []).append(candidate.id)

    placement: dict[str, list[int]] = {}
    evicted: list[tuple[DaemonSpec, Candidate]] = []
    for daemon in daemons:
        stop = stops.get(daemon.name, _NO_STOPS)
        by_id = eligible[daemon.name].by_id
        count = stop.available_slots(wanted_count(daemon))
        holders = sorted({node for node in reserved_on.get(daemon.name, ()) if node in by_id} | stop.here)
        if count is not None and len(holders) > count:
            # There are more holders than slots. Stopped instances keep theirs, and the rank decides the rest.
            holders = sorted(_sort_by_rank(daemon.name, holders), key=lambda node: node not in stop.here)
        chosen, _ = _reserve_in_order(reservations, daemon, (by_id[node] for node in holders), count)
        placement[daemon.name] = chosen
        evicted += [(daemon, by_id[node]) for node in holders if node not in chosen]

    # An evicted instance uses its resources until it has exited.
    for daemon, candidate in evicted:
        _reserve_in_order(reservations, daemon, [candidate], None)
    return placement


def _reserve_in_order(
    reservations: ResourceReservations, daemon: DaemonSpec, candidates: Iterable[Candidate], limit: int | None
) -> tuple[list[int], dict[int, str]]:
    """Reserves a daemon's resources on the first `limit` candidates that have enough free capacity.

    Returns (ids of the chosen nodes, the reason for each rejected node).
    """
    assert daemon.resources is not None
    chosen: list[int] = []
    rejections: dict[int, str] = {}
    for candidate in candidates:
        if len(chosen) == limit:
            break
        reason = reservations.reserve(candidate.id, candidate.capacity, daemon.resources)
        if reason:
            rejections[candidate.id] = reason
        else:
            chosen.append(candidate.id)
    return chosen, rejections


def _sort_by_rank(name: str, nodes: Iterable[int]) -> list[int]:
    return sorted(nodes, key=lambda node: _rank_hash(name, node), reverse=True)


def _rank_hash(name: str, node: int) -> bytes:
    """Returns the hash that ranks a node for running a daemon. The highest wins, and every host computes the same value."""
    return sha256(name.encode() + b"\0" + node.to_bytes(8, "big")).digest()


class HandoverDelay:
    """Keeps a daemon running on this node for a while after the placement has moved it to a newly seen node.

    The new node may vanish again or compute a different placement, which would leave too few instances. So the local
    instance stops only once the chosen nodes have been unchanged for `settle_ms`. New daemons, and changes caused by a
    spec, a drain or a tag, take effect immediately.
    """

    def __init__(self, settle_ms: int = PLACEMENT_SETTLE_MS) -> None:
        self._settle_ms = settle_ms
        self._running: dict[str, DaemonSpec] = {}
        self._handovers: dict[str, tuple[tuple[int, ...], int]] = {}
        """(ids of the new nodes, time of their last change) for each daemon that is being handed over."""

    @property
    def due_ms(self) -> int | None:
        """The time of the next handover, at which `step` must be called again. None if no handover is pending."""
        return min((since_ms + self._settle_ms for _, since_ms in self._handovers.values()), default=None)

    def step(self, spec: FleetSpec, plan: Plan, now_ms: int) -> dict[str, DaemonSpec]:
        """Returns the daemons that this node should run now. `now_ms` comes from a monotonic clock."""
        now_wanted = {daemon.name: daemon for daemon in spec.daemon} if plan.outranked else {}
        retained: dict[str, DaemonSpec] = {}
        handovers: dict[str, tuple[tuple[int, ...], int]] = {}
        for name, daemon in self._running.items():
            if name not in plan.outranked or now_wanted.get(name) != daemon:
                continue
            winners = plan.placed[name]
            previous_winners, since_ms = self._handovers.get(name, (winners, now_ms))
            if previous_winners != winners:
                since_ms = now_ms
            if now_ms - since_ms < self._settle_ms:
                retained[name] = daemon
                handovers[name] = (winners, since_ms)
        self._handovers = handovers
        self._running = {**plan.here, **retained}
        return dict(self._running)
