"""Forecasts what an op would do to the fleet, from the rows in view, before anything is sent.

The forecast contains only what follows from this view, and says how old the view is.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from agent.core import formatting
from agent.core.api.lists import Row
from agent.core.api.meshes import MeshInfo
from agent.core.ops.message import VERBS, role_suffices
from agent.core.rights import max_role_for
from agent.core.safe_text import clean
from agent.views.chains import ChainRow
from agent.views.glyphs import UNSEEN
from agent.views.meshes import MeshRow
from agent.views.node_row import NodeRow
from discovery.levels import STANDING_IN, supports
from discovery.wording import counted

LEASE_KINDS = ("gateway", "console")
"""Kinds of nodes that may hold a mesh's lease, in the order in which they take it."""
NAMES_MAX = 4
"""Number of daemons, chains or meshes that are named; the rest is counted."""
EFFECTS_MAX = 3
"""Number of different effects in a summary; the rest is counted."""
MAINTENANCE_STATES = frozenset({"entering_maintenance", "maintenance", "drain_failed"})
"""Maintenance states in which a node is out of use, or soon will be."""


@dataclass(frozen=True)
class Forecast:
    """Holds what the user sees before confirming an op. `lines`: (node name, effect), in the order of the targets."""

    title: str
    lines: tuple[tuple[str, str], ...]
    warnings: tuple[str, ...]
    danger: bool
    """True if a mesh loses its last gateway or console, its last node, or the last copy of a chain."""
    data_age_ms: float | None
    """Age of the oldest row that was used; None if one of them has no age."""
    count: int
    path_text: str = ""
    """Paths to targets in other meshes, as far as they are known."""
    order_text: str = ""
    """Order of the targets, and when the op stops, if they don't all get it at once."""
    shown_text: str = ""
    """Reason and planned end that the nodes will show."""
    summary: str = ""
    """Effect on all targets together; empty for a single one."""
    side_effects: tuple[str, ...] = ()
    """The parts of `lines` that are about leases, the work of others and copies."""
    changes_hosts: bool = True
    """False if the operation only changes alerts or jobs."""
    left_out: tuple[str, ...] = ()
    """Sentences about the hosts that a user might expect among the targets."""
    refusal: str = ""
    """The reason why the operation can no longer be sent; empty while it can."""

    @property
    def must_type_count(self) -> bool:
        """True if the user must type the number of targets to confirm, instead of only agreeing."""
        return self.danger or (self.changes_hosts and self.count > 1)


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
    """Forecasts the effect of `verb` on the nodes `ids`.

    `rows`: the whole view, as rows or as documents of `qd nodes`. `meshes`: known meshes, as rows or as
    documents of `qd meshes`. `daemons`: names of running daemons by node id, if known. `chains`: chains to
    drop, for drop_replicas. `holdings`: chains with their holders, if known.
    """
    view = [row if isinstance(row, NodeRow) else NodeRow(row, now) for row in rows]
    wanted = list(dict.fromkeys(ids))
    by_id = {row.id: row for row in view}
    targets = [by_id[node] for node in wanted if node in by_id]
    unknown = [node for node in wanted if node not in by_id]
    known_meshes = {
        mesh.name: mesh for mesh in (m if isinstance(m, MeshRow) else MeshRow(m, now) for m in meshes)
    }
    struck = {row.id for row in targets}
    leases: dict[str, str] = {}
    heirs: list[NodeRow | None] = []
    orphaned: list[str] = []
    for row in targets:
        mesh = known_meshes.get(row.mesh)
        if mesh is not None and not mesh.expired and mesh.publisher_id == row.id and row.present:
            heir = next_holder(view, row.mesh, struck)
            leases[row.id] = _lease(verb, heir)
            heirs += [heir] if verb in ("kill", "update") else []
            left = any(r.mesh == row.mesh and r.present and r.id not in struck for r in view)
            if verb in ("kill", "update") and heir is None and (left or verb == "update"):
                orphaned.append(row.mesh)
    under, lost, short = _underheld(targets, holdings) if verb == "kill" else ({}, [], 0)
    effects = {row.id: _effect(row, verb, daemons.get(row.id), chains) for row in targets}
    notes = {row.id: (_taken_out(row, verb, now), *under.get(row.id, ())) for row in targets}
    lines = [
        (row.name, "; ".join(filter(None, (leases.get(row.id), effects[row.id], *notes[row.id]))))
        for row in targets
    ]
    lines += [(node, "not in this view: its state is not known") for node in unknown]
    warnings: list[str] = []
    danger = False
    if verb in ("kill", "drain", "maintenance_enter"):
        losses = _losses(view, targets, verb)
        danger = verb != "drain" and bool(losses or orphaned)
        warnings += losses
    if lost:
        danger = True
        warnings.append(f"no other node has a copy of {_some(lost)}")
    for name in _together(orphaned):
        until = "" if verb == "kill" else " until it is back"
        warnings.append(f"no other node can publish {name}: other meshes won't see it{until}")
    if any(row.id == attached for row in targets) and verb in ("kill", "update"):
        after = "it will connect to another node" if verb == "kill" else "it reconnects after the restart"
        warnings.append(f"this console is connected to {by_id[attached].name}: {after}")
    old = [row.name for row in targets if row.is_stale(now)]
    if old:
        warnings.append(f"no recent data about {_some(old)}: the forecast may be wrong there")
    count = len(targets) + len(unknown)
    title = VERBS[verb].title.format(n=counted(count, "node"))
    summary = ""
    if count > 1:
        running = {row.id: _running(row, daemons.get(row.id)) for row in targets if _receives(row)}
        summary = "; ".join(
            filter(None, (_stopping(verb, running), _moving(heirs), _short(short)))
        ) or effect_counts(effects[row.id] for row in targets if row.id in running)
        if deaf := count - len(running):
            gone = f"{deaf} can't be reached: dead, leaving or in an unreachable mesh"
            summary = f"{summary}; {gone}" if summary else gone
    return Forecast(
        title, tuple(lines), tuple(warnings), danger, data_age_ms(targets, now), count,
        _reach(targets, known_meshes), summary=summary,
        side_effects=tuple(text for row in targets for text in (leases.get(row.id), *notes[row.id]) if text),
    )  # fmt: skip


def data_age_ms(rows: Iterable[NodeRow], now: float) -> float | None:
    """Returns the age of the oldest row, or None if a row has no age."""
    ages = [row.age_ms(now) for row in rows]
    known = [age for age in ages if age is not None]
    return max(known, default=None) if len(known) == len(ages) else None


def effect_counts(effects: Iterable[str]) -> str:
    """Returns the commonest effects with their number, such as `197 × takes nothing new`."""
    found = Counter(effects).most_common()
    phrases = [f"{times} × {effect}" for effect, times in found[:EFFECTS_MAX]]
    if rest := sum(times for _, times in found[EFFECTS_MAX:]):
        phrases.append(f"{rest} other")
    return "; ".join(phrases)


def _receives(row: NodeRow) -> bool:
    return row.state not in ("dead", UNSEEN, "leaving")


def _running(row: NodeRow, names: Sequence[str] | None) -> int:
    """Returns the number of daemons that run there, as far as it is known."""
    return len(names) if names is not None else row.daemons[0] if row.daemons else 0


def _stopping(verb: str, running: Mapping[str, int]) -> str:
    """Returns `143 daemons stop on 57 of 200 nodes`; empty for an op that stops none."""
    if not VERBS[verb].stops_daemons or not running:
        return ""
    count, nodes = sum(running.values()), sum(map(bool, running.values()))
    if not count:
        return "no daemon stops"
    what = "restart" if verb in ("update", "restart_daemons") else "stop"
    return f"{counted(count, 'daemon')} {what}{'s' * (count == 1)} on {nodes} of {len(running)} nodes"


def _moving(heirs: Sequence[NodeRow | None]) -> str:
    """Returns the number of leases that move, and of those that nobody takes."""
    silent = heirs.count(None)
    moves = len(heirs) - silent
    phrases = [f"{moves} mesh{' gets' if moves == 1 else 'es get'} another publisher"] if moves else []
    phrases += [f"no node publishes {silent} mesh{'es' * (silent != 1)} then"] if silent else []
    return ", ".join(phrases)


def _short(count: int) -> str:
    return f"{count} chain{' has' if count == 1 else 's have'} too few copies then" if count else ""


def _underheld(
    targets: Iterable[NodeRow], holdings: Iterable[ChainRow]
) -> tuple[dict[str, tuple[str, ...]], list[str], int]:
    """Returns the chains that lack replicas once all targets are gone.

    As (texts such as `orders 3 → 1 of 3 held` by target, names of chains without any replica, number of all
    these chains). Chains that the mesh keeps by itself are only counted.
    """
    found: dict[str, list[str]] = {}
    own: dict[str, int] = {}
    lost = []
    short = 0
    struck = {(row.mesh, row.name): row.id for row in targets if row.present}
    counting = {row.id for row in targets if row.state != "draining"}
    for chain in holdings:
        of = [struck[chain.mesh, name] for name in chain.holders if (chain.mesh, name) in struck]
        if not of or chain.held is None or chain.desired is None:
            continue
        if len(of) == len(chain.holders):
            lost += [] if chain.is_system else [chain.name]
        elif not (of := [node for node in of if node in counting]):
            continue
        after = max(0, int(chain.held) - len(counting.intersection(of)))
        if after >= chain.desired:
            continue
        short += 1
        if chain.is_system:
            own |= {node: own.get(node, 0) + 1 for node in of}
            continue
        for node in of:
            found.setdefault(node, []).append(
                f"{chain.name} {chain.held:.0f} → {after} of {chain.desired:.0f} held"
            )
    texts: dict[str, tuple[str, ...]] = {node: (_some(names),) for node, names in found.items()}
    for node, count in own.items():
        texts[node] = (
            *texts.get(node, ()),
            f"{counted(count, 'agent journal')} short of copies",
        )
    return texts, lost, short


def next_holder(view: Iterable[NodeRow], mesh: str, struck: Collection[str] = ()) -> NodeRow | None:
    """Returns the node that takes a mesh's lease next, as far as this view shows: gateways, then consoles,
    then others, by id."""
    candidates = [
        row
        for row in view
        if row.mesh == mesh
        and (row.kind in LEASE_KINDS or supports(row.data, STANDING_IN))
        and row.present
        and row.state != "updating"
        and row.id not in struck
    ]
    kinds = {kind: at for at, kind in enumerate(LEASE_KINDS)}
    return min(candidates, key=lambda row: (kinds.get(row.kind, len(kinds)), row.id), default=None)


def _lease(verb: str, heir: NodeRow | None) -> str:
    """Returns the effect on the lease of a target. A drain doesn't end it: the node goes on publishing."""
    if verb in ("kill", "update"):
        if heir is not None and heir.kind not in LEASE_KINDS:
            return "another node then publishes its mesh"
        return f"{heir.name} then publishes its mesh" if heir else "no node publishes its mesh then"
    return "keeps publishing its mesh" if verb in ("drain", "maintenance_enter") else ""


def _reach(targets: Iterable[NodeRow], meshes: Mapping[str, MeshRow]) -> str:
    """Returns the paths to other meshes: `beta direct, 18ms; gamma by relay, 42ms`."""
    away = dict.fromkeys(row.mesh for row in targets if row.is_remote)
    paths = [(name, meshes[name].path_text()) for name in away if name in meshes]
    return "; ".join(f"{name} {path}" for name, path in paths if path)


def _effect(row: NodeRow, verb: str, names: Sequence[str] | None, chains: Sequence[str]) -> str:
    """Returns the effect on one target. `names`: daemons that run there; None if only their number is known."""
    if row.state == "dead":
        return "is dead: can't receive the command"
    if row.state == UNSEEN:
        return "is in an unreachable mesh: may not receive the command"
    if row.state == "leaving":
        return "is already leaving"
    if (max_role := row.fields.max_role) and not role_suffices(max_role, max_role_for(verb)):
        return f'will refuse: has max_role = "{max_role}"'
    running = _running(row, names)
    named = f" ({_some(names)})" if names else ""
    daemons = f"{counted(running, 'daemon')} stop" + "s" * (running == 1) + named if running else ""
    if verb == "kill":
        return daemons or ("its agent exits; no daemons" if row.daemons else "its agent exits")
    if verb == "drain":
        if row.state == "draining":
            return "is already draining: gets the new deadline"
        return f"takes no new work; {daemons}" if daemons else "takes no new work"
    if verb == "update":
        if row.state == "updating":
            return "is already updating"
        new = (
            "restarts with the newer version installed"
            if row.runs_old_code
            else "restarts with the installed version"
        )
        if row.fields.fresh is True:
            new = "restarts; already runs the installed version"
        one = running == 1
        restart = "restarts" if one else "restart"
        return (
            f"{new}; {running} daemon{'s' * (not one)}{named} {restart}, except with restart_on_update = false"
            if running
            else new
        )
    if verb == "resume":
        if (row.fields.maintenance or "") in MAINTENANCE_STATES:
            return "is in maintenance: exit maintenance instead"
        return {"draining": "takes work again", "alive": "nothing to do: is alive"}.get(
            row.state, "takes work again"
        )
    if verb in ("maintenance_enter", "maintenance_exit"):
        return _maintenance(row, verb, daemons)
    return _quiet_effect(row, verb, running, named, chains)


def _maintenance(row: NodeRow, verb: str, daemons: str) -> str:
    """Returns the effect of entering or leaving maintenance, which depends on the node's present stage."""
    stands = row.fields.maintenance or ""
    if verb == "maintenance_enter":
        if stands == "maintenance":
            return "is already in maintenance"
        if stands == "entering_maintenance":
            return "is already entering maintenance: gets the new deadline"
        moved = "its copies move to other nodes"
        return f"takes no new work; {daemons}, {moved}" if daemons else f"takes no new work; {moved}"
    if stands in ("", "active"):
        return "nothing to do: is not in maintenance"
    if stands in ("exiting_maintenance", "recovery"):
        return "is already leaving maintenance"
    return "starts its daemons; active again after a recovery time"


def _taken_out(row: NodeRow, verb: str, now: float) -> str:
    """Returns who has taken the node out of service, for an op that would end or replace that; else empty."""
    planned = row.planned_text(now) if VERBS[verb].planned else ""
    how = "in maintenance" if row.maintenance else "drained" if row.state == "draining" else "cordoned"
    return f"{how} {planned}" if planned else ""


def _quiet_effect(row: NodeRow, verb: str, running: int, named: str, chains: Sequence[str]) -> str:
    """Returns the effect of an op that doesn't change the node's state."""
    cordoned = row.fields.cordoned
    if verb == "cordon":
        if cordoned:
            return "is already cordoned"
        stays = f"; its {counted(running, 'daemon')}{named} stay{'s' * (running == 1)}" if running else ""
        return f"takes no new work{stays}"
    if verb == "uncordon":
        if row.state == "draining":
            return "is draining: use resume, or exit maintenance"
        return "takes new work again" if cordoned else "nothing to do: is not cordoned"
    if verb == "restart_daemons":
        if not running:
            return "no daemon runs there" if row.daemons else "restarts all its daemons"
        each = "restarts" if running == 1 else "restart"
        return f"{counted(running, 'daemon')} {each}{named}"
    if verb == "tag":
        return "gets new tags; daemons whose placement depends on them may start, stop or move"
    if verb == "clear_avoid":
        return "clears its list of nodes to avoid"
    if verb == "drop_replicas":
        return f"deletes its copies of {_some(chains)}" if chains else "deletes the copies that you choose"
    if verb == "invalidate_placement":
        return "chooses new nodes for the copies of the chains that it leads"
    return ""


def _some(names: Sequence[str]) -> str:
    """Returns `web, cache, +3 more`."""
    more = [f"+{len(names) - NAMES_MAX} more"] if len(names) > NAMES_MAX else []
    return ", ".join([*map(clean, names[:NAMES_MAX]), *more])


def _losses(view: list[NodeRow], targets: list[NodeRow], verb: str) -> list[str]:
    """Returns warnings for meshes that lose their last gateway, console, or node."""
    whole: list[str] = []
    last: dict[str, list[str]] = {"gateway": [], "console": []}
    struck = {row.id for row in targets}
    for mesh in sorted({row.mesh for row in targets}):
        here = [
            row
            for row in view
            if row.mesh == mesh and row.present and (verb == "kill" or row.state != "draining")
        ]
        if not any(row.id in struck for row in here):
            continue
        if all(row.id in struck for row in here):
            whole.append(mesh)
            continue
        for kind, meshes in last.items():
            of = [row for row in here if row.kind == kind]
            if of and all(row.id in struck for row in of):
                meshes.append(mesh)
    end = "shuts down" if verb == "kill" else "takes no new work"
    found = [
        f"every node of {mesh}: {'the mesh' if mesh in whole else 'each'} {end}" for mesh in _together(whole)
    ]
    return found + [
        f"the last {kind} of {mesh}" for kind, meshes in last.items() for mesh in _together(meshes)
    ]


def _together(meshes: list[str]) -> list[str]:
    """Returns the meshes, or one text if there are many, so that the user sees all losses at a glance."""
    return meshes if len(meshes) < NAMES_MAX else [f"{len(meshes)} meshes ({_some(meshes)})"]


def age_text(data_age_ms: float | None) -> str:
    """Returns a sentence about the age of the forecast's data."""
    if data_age_ms is None:
        return "The age of this data is not known."
    if data_age_ms < 10_000:
        return f"Forecast from data {data_age_ms / 1000:.1f} s old."
    return f"Forecast from data {formatting.age(data_age_ms)} old."
