"""Forecasts what an op would do to the fleet, from the rows in view, before anything is sent.

The forecast contains only what follows from this view, and says how old the view is.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from agent.protocol.api.lists import Row
from agent.protocol.api.meshes import MeshInfo
from agent.protocol.ops.message import VERBS
from agent.text import formatting
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.chains import ChainRow
from discovery.wording import counted
from tui.model.ops.node_effects import (
    NAMES_MAX,
    UNREACHABLE_EFFECTS,
    daemon_phrase,
    name_list,
    node_effect,
    planned_work_note,
    running_daemon_count,
)

LEASE_KINDS = ("gateway", "console")
"""Kinds of nodes that may hold a mesh's lease, in the order in which they take it."""
AGENT_STOPPING_VERBS = ("kill", "update")
"""Ops that end the agent's process, and with it any lease that the node holds."""
EFFECTS_MAX = 3
"""Maximum number of different effects that a summary lists."""
FRESH_MS = 15_000
"""Age below which a confirmation doesn't mention the age of its data."""


@dataclass(frozen=True)
class Forecast:
    """The predicted effects of an op, which the user sees before confirming it."""

    title: str
    lines: tuple[tuple[str, str], ...]
    """(node name, effect) for each target, in order."""
    warnings: tuple[str, ...]
    danger: bool
    """True if a mesh loses its last gateway or console, its last node, or the last copy of a chain."""
    data_age_ms: float | None
    """Age of the oldest row that was used; None if one of them has no age."""
    count: int
    path_text: str = ""
    """Paths to targets in other meshes, as far as they are known."""
    order_text: str = ""
    """For a rolling op, the order of the targets and the condition that stops it."""
    shown_text: str = ""
    """Reason and planned end that the nodes will show."""
    mute_text: str = ""
    """For a drain or maintenance, how long the nodes' alerts will be muted."""
    summary: str = ""
    """Effect on all targets together; empty for a single one."""
    side_effects: tuple[str, ...] = ()
    """The parts of `lines` about leases, replicas, and other operators' planned work."""
    changes_hosts: bool = True
    """False if the operation only changes alerts or jobs."""
    left_out: tuple[str, ...] = ()
    """Sentences that explain why hosts that the user might expect aren't among the targets."""
    refusal: str = ""
    """The reason why the operation can no longer be sent; empty while it can."""

    @property
    def must_type_count(self) -> bool:
        """True if the user must type the number of targets to confirm, instead of only agreeing."""
        return self.danger or (self.changes_hosts and self.count > 1)


class _ReplicaLosses(NamedTuple):
    """The replicas that replicated logs (chains) would lose if all of an operation's target nodes shut down."""

    notes: dict[str, list[str]]
    """Texts such as `orders 3 → 1 of 3 held`, by target id."""
    lost_chains: list[str]
    """Names of the chains that lose their last replica, except for the agents' own journals."""
    under_replicated_count: int


def forecast(
    rows: Iterable[NodeRow | Row],
    ids: Collection[str],
    verb: str,
    *,
    attached: str = "",
    now: float = 0.0,
    meshes: Iterable[MeshRow | MeshInfo] = (),
    daemons: Mapping[str, Sequence[str]] = {},
    chains: Sequence[str] = (),
    holdings: Iterable[ChainRow] = (),
) -> Forecast:
    """Forecasts the effect of the operation `verb`, such as `drain`, on the nodes `ids`.

    `rows` and `meshes` are all known nodes and meshes, decoded or in wire form. `attached` is the id of the node that
    the console is connected to. `daemons` has the names of running daemons by node id, and `holdings` lists the
    replicated logs with the nodes that store them; both are optional. `chains` names the replicated logs whose copies
    `drop_replicas` deletes.
    """
    view = [row if isinstance(row, NodeRow) else NodeRow(row, now) for row in rows]
    targets, unknown_ids = _find_targets(view, ids)
    meshes_by_name = _index_meshes(meshes, now)
    count = len(targets) + len(unknown_ids)

    successors = _lease_successors(view, targets, meshes_by_name)
    replicas = _replica_losses(targets, holdings if verb == "kill" else ())
    effects = {row.id: node_effect(row, verb, daemons.get(row.id), chains) for row in targets}

    lines = []
    side_effects: list[str] = []
    for row in targets:
        lease = _lease_effect(verb, successors[row.id]) if row.id in successors else ""
        notes = [planned_work_note(row, verb, now), *replicas.notes.get(row.id, ())]
        lines.append((row.name, "; ".join(filter(None, (lease, effects[row.id], *notes)))))
        side_effects += filter(None, (lease, *notes))
    lines += [(node_id, "not in this view: its state is not known") for node_id in unknown_ids]

    losses = _mesh_loss_warnings(view, targets, verb)
    if replicas.lost_chains:
        losses.append(f"no other host has a copy of {name_list(replicas.lost_chains)}")
    losses += _publisher_warnings(view, targets, verb, successors)

    summary = ""
    if count > 1:
        mesh_effects = [_lease_summary(verb, successors), _replica_summary(replicas.under_replicated_count)]
        summary = _summary(verb, targets, count, daemons, effects, mesh_effects)
    return Forecast(
        title=VERBS[verb].title.format(n=counted(count, "host")),
        lines=tuple(lines),
        warnings=(*losses, *_console_warnings(targets, verb, attached, now)),
        danger=bool(losses) and verb in ("kill", "maintenance_enter"),
        data_age_ms=data_age_ms(targets, now),
        count=count,
        path_text=_routes_text(targets, meshes_by_name),
        summary=summary,
        side_effects=tuple(side_effects),
    )


def _find_targets(view: Iterable[NodeRow], ids: Collection[str]) -> tuple[list[NodeRow], list[str]]:
    """Returns (rows of the targets, ids that aren't in the view), both without duplicates."""
    by_id = {row.id: row for row in view}
    unique_ids = dict.fromkeys(ids)
    targets = [by_id[node_id] for node_id in unique_ids if node_id in by_id]
    return targets, [node_id for node_id in unique_ids if node_id not in by_id]


def _index_meshes(meshes: Iterable[MeshRow | MeshInfo], now: float) -> dict[str, MeshRow]:
    rows = (mesh if isinstance(mesh, MeshRow) else MeshRow(mesh, now) for mesh in meshes)
    return {mesh.name: mesh for mesh in rows}


def _lease_successors(
    view: Sequence[NodeRow], targets: Sequence[NodeRow], meshes: Mapping[str, MeshRow]
) -> dict[str, NodeRow | None]:
    """Maps the id of each target that publishes its mesh to other meshes to the node that would take over.

    The value is None if no other node can take over.
    """
    target_ids = {row.id for row in targets}
    successors = {}
    for row in targets:
        mesh = meshes.get(row.mesh)
        holds_lease = mesh is not None and not mesh.expired and mesh.publisher_id == row.id
        if holds_lease and row.present:
            successors[row.id] = next_holder(view, row.mesh, target_ids)
    return successors


def _publisher_warnings(
    view: Sequence[NodeRow], targets: Sequence[NodeRow], verb: str, successors: Mapping[str, NodeRow | None]
) -> list[str]:
    """Returns a warning for each mesh that the operation leaves without a node to publish it to other meshes."""
    if verb not in AGENT_STOPPING_VERBS:
        return []
    target_ids = {row.id for row in targets}
    surviving_meshes = {row.mesh for row in view if row.present and row.id not in target_ids}
    unpublished = [row.mesh for row in targets if row.id in successors and successors[row.id] is None]
    if verb == "kill":
        # A mesh that shuts down completely has a warning of its own.
        unpublished = [mesh for mesh in unpublished if mesh in surviving_meshes]
    until = "" if verb == "kill" else " until it is back"
    return [
        f"no other host can publish {name}: other meshes won't see it{until}"
        for name in _collapse_meshes(unpublished)
    ]


def _console_warnings(targets: Sequence[NodeRow], verb: str, attached: str, now: float) -> list[str]:
    """Returns warnings if the operation disconnects this console, or if the console's data about a target is stale."""
    warnings = []
    for row in targets:
        if row.id == attached and verb in AGENT_STOPPING_VERBS:
            recovery = (
                "it will connect to another host" if verb == "kill" else "it reconnects after the restart"
            )
            warnings.append(f"this console is connected to {row.name}: {recovery}")
    stale_names = [row.name for row in targets if row.is_stale(now)]
    if stale_names:
        warnings.append(f"no recent data about {name_list(stale_names)}: the forecast may be wrong there")
    return warnings


def _summary(
    verb: str,
    targets: Sequence[NodeRow],
    count: int,
    daemons: Mapping[str, Sequence[str]],
    effects: Mapping[str, str],
    mesh_effects: Sequence[str],
) -> str:
    """Describes an operation's combined effect on several targets. `count` includes targets unknown to the console."""
    reachable = [row for row in targets if row.state not in UNREACHABLE_EFFECTS]
    daemon_counts = [running_daemon_count(row, daemons.get(row.id)) for row in reachable]
    phrases = [_daemon_summary(verb, daemon_counts), *mesh_effects]
    if not any(phrases):
        phrases = [effect_counts(effects[row.id] for row in reachable)]
    if count > len(reachable):
        phrases.append(f"{count - len(reachable)} can't be reached: dead, leaving or in an unreachable mesh")
    return "; ".join(filter(None, phrases))


def data_age_ms(rows: Iterable[NodeRow], now: float) -> float | None:
    """Returns the age of the oldest row, or None if a row has no age."""
    ages = [row.age_ms(now) for row in rows]
    known = [age for age in ages if age is not None]
    return max(known, default=None) if len(known) == len(ages) else None


def effect_counts(effects: Iterable[str]) -> str:
    """Summarises the effects of an operation on its targets, listing the most common ones as `on COUNT: EFFECT`."""
    counts = Counter(effects).most_common()
    if len(counts) == 1:
        return f"Effect on each: {counts[0][0]}"
    phrases = [f"on {times}: {effect}" for effect, times in counts[:EFFECTS_MAX]]
    rest = sum(times for _, times in counts[EFFECTS_MAX:])
    if rest:
        phrases.append(f"{rest} other")
    return f"Effect {'; '.join(phrases)}" if phrases else ""


def _daemon_summary(verb: str, daemon_counts: Sequence[int]) -> str:
    """Returns a text such as `143 daemons stop on 57 of 200 nodes`; empty if the verb never stops daemons."""
    if not VERBS[verb].stops_daemons or not daemon_counts:
        return ""
    total = sum(daemon_counts)
    if not total:
        return "no daemon stops"
    affected_nodes = sum(map(bool, daemon_counts))
    action = "restart" if verb in ("update", "restart_daemons") else "stop"
    return f"{daemon_phrase(total, action)} on {affected_nodes} of {len(daemon_counts)} hosts"


def _lease_summary(verb: str, successors: Mapping[str, NodeRow | None]) -> str:
    """Describes the effect of stopping publishers, such as `1 mesh gets another publisher`.

    A publisher is the node that reports its mesh's state to the other meshes.
    """
    if verb not in AGENT_STOPPING_VERBS:
        return ""
    unpublished = sum(successor is None for successor in successors.values())
    failovers = len(successors) - unpublished
    phrases = []
    if failovers:
        phrases.append(f"{failovers} {'mesh gets' if failovers == 1 else 'meshes get'} another publisher")
    if unpublished:
        phrases.append(f"no host publishes {unpublished} {'mesh' if unpublished == 1 else 'meshes'} then")
    return ", ".join(phrases)


def _replica_summary(chain_count: int) -> str:
    if not chain_count:
        return ""
    return f"{counted(chain_count, 'chain')} {'has' if chain_count == 1 else 'have'} too few copies then"


def _replica_losses(targets: Sequence[NodeRow], holdings: Iterable[ChainRow]) -> _ReplicaLosses:
    """Finds the replicated logs (chains) that have too few replicas, or none, once all targets have shut down.

    Each row of `holdings` describes one log: the nodes that store it (`holders`), and its actual (`held`) and `desired`
    replica counts.
    """
    by_name = {(row.mesh, row.name): row for row in targets if row.present}
    shortfalls: dict[str, list[tuple[ChainRow, int]]] = {}
    lost_chains = []
    under_replicated_count = 0
    for chain in holdings:
        holders = [by_name[chain.mesh, name] for name in chain.holders if (chain.mesh, name) in by_name]
        if not holders or chain.held is None or chain.desired is None:
            continue  # no target has a replica, or the replica counts are unknown

        is_lost = len(holders) == len(chain.holders)
        # Only the loss of a user's data gets a warning. The agents' own journals are counted in the notes.
        if is_lost and not chain.is_system:
            lost_chains.append(chain.name)

        # The replica on a draining node isn't counted in `held`. It only matters if no other replica remains.
        active_holders = [row for row in holders if row.state != "draining"]
        remaining = max(0, int(chain.held) - len({row.id for row in active_holders}))
        affected = holders if is_lost else active_holders
        if affected and remaining < chain.desired:
            under_replicated_count += 1
            for row in affected:
                shortfalls.setdefault(row.id, []).append((chain, remaining))

    notes = {node_id: _shortfall_notes(chains) for node_id, chains in shortfalls.items()}
    return _ReplicaLosses(notes, lost_chains, under_replicated_count)


def _shortfall_notes(shortfalls: Sequence[tuple[ChainRow, int]]) -> list[str]:
    """Describes replicated logs that would have too few replicas, given (log, remaining replicas) pairs.

    An example is `orders 3 → 1 of 3 held`. The agents' own journals are only counted.
    """
    texts = []
    journals = set()
    for chain, remaining in shortfalls:
        if chain.is_system:
            journals.add(chain.id)
        else:
            texts.append(f"{chain.name} {chain.held:.0f} → {remaining} of {chain.desired:.0f} held")
    notes = [name_list(texts)] if texts else []
    if journals:
        notes.append(f"{counted(len(journals), 'agent journal')} short of copies")
    return notes


def next_holder(view: Iterable[NodeRow], mesh: str, excluded_ids: Collection[str] = ()) -> NodeRow | None:
    """Predicts which node would take over publishing `mesh` to other meshes; None if no node can.

    Gateways come first, then consoles. The lowest id breaks ties.
    """
    candidates = [
        row
        for row in view
        if row.mesh == mesh and row.present and row.state != "updating" and row.id not in excluded_ids
    ]
    ranks = {kind: rank for rank, kind in enumerate(LEASE_KINDS)}
    return min(candidates, key=lambda row: (ranks.get(row.kind, len(ranks)), row.id), default=None)


def _lease_effect(verb: str, successor: NodeRow | None) -> str:
    """Says which node publishes a mesh to other meshes after `verb` is applied to its current publisher.

    `successor` takes over if the agent stops. A drained node keeps publishing.
    """
    if verb in AGENT_STOPPING_VERBS:
        if successor is not None and successor.kind not in LEASE_KINDS:
            return "another host then publishes its mesh"
        return f"{successor.name} then publishes its mesh" if successor else "no host publishes its mesh then"
    return "keeps publishing its mesh" if verb in ("drain", "maintenance_enter") else ""


def _routes_text(targets: Iterable[NodeRow], meshes: Mapping[str, MeshRow]) -> str:
    """Describes the network routes to the targets' remote meshes: `beta direct, 18ms; gamma by relay, 42ms`."""
    remote_meshes = dict.fromkeys(row.mesh for row in targets if row.is_remote)
    paths = [(name, meshes[name].path_text()) for name in remote_meshes if name in meshes]
    return "; ".join(f"{name} {path}" for name, path in paths if path)


def _mesh_loss_warnings(view: Sequence[NodeRow], targets: Sequence[NodeRow], verb: str) -> list[str]:
    """Returns warnings for meshes that lose their last gateway, console, or node."""
    if verb not in ("kill", "drain", "maintenance_enter"):
        return []
    target_ids = {row.id for row in targets}
    # A draining node already takes no new work, so it only matters for a shutdown.
    in_service = [row for row in view if row.present and (verb == "kill" or row.state != "draining")]

    warnings = []
    whole_meshes = _fully_targeted_meshes(in_service, target_ids)
    effect = "shuts down" if verb == "kill" else "takes no new work"
    for name in _collapse_meshes(sorted(whole_meshes)):
        # `name` is either one mesh's name, or a phrase that stands for many meshes.
        subject = "the mesh" if name in whole_meshes else "each"
        warnings.append(f"every host of {name}: {subject} {effect}")
    # Of the other meshes, find those that lose all their gateways or all their consoles.
    for kind in LEASE_KINDS:
        meshes = _fully_targeted_meshes([row for row in in_service if row.kind == kind], target_ids)
        warnings += [f"the last {kind} of {name}" for name in _collapse_meshes(sorted(meshes - whole_meshes))]
    return warnings


def _fully_targeted_meshes(rows: Sequence[NodeRow], target_ids: Collection[str]) -> set[str]:
    """Returns the meshes in which every node of `rows` is a target of the operation."""
    return {row.mesh for row in rows} - {row.mesh for row in rows if row.id not in target_ids}


def _collapse_meshes(meshes: list[str]) -> list[str]:
    """Returns the mesh names unchanged if there are few, or else one item such as `9 meshes (…)`, to keep warnings short."""
    return meshes if len(meshes) < NAMES_MAX else [f"{len(meshes)} meshes ({name_list(meshes)})"]


def age_text(data_age_ms: float | None) -> str:
    """Returns a sentence about the age of the forecast's data, or an empty string if the data is fresh."""
    if data_age_ms is None:
        return "The age of this data is not known."
    return f"This data is {formatting.age(data_age_ms)} old." if data_age_ms >= FRESH_MS else ""
