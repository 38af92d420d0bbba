"""Describes what depends on a node and which nodes can't reach each other, for the Map."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from agent.core.api.node_page import NodePage
from agent.core.formatting import mappings
from agent.core.safe_text import clean
from agent.views.chains import ChainRow
from agent.views.daemons import DaemonRow
from agent.views.meshes import MeshRow
from agent.views.node_row import NodeRow
from tui.model.ops.blast_radius import forecast

Pages = Mapping[str, NodePage]
"""Page of each node, by node id."""
NAMES_MAX = 6


def unreached_peers(rows: Mapping[str, NodeRow], pages: Pages) -> dict[str, list[str]]:
    """Returns the names of living peers that a node says it can't reach, by node id."""
    living = {(row.mesh, row.name): row for row in rows.values() if row.present}
    found: dict[str, list[str]] = {}
    for node, page in pages.items():
        row = rows.get(node)
        if row is None or not row.present or clean(page.get("told_by")) != row.name:
            continue
        silent = {
            clean(peer.get("peer"))
            for peer in mappings(page.get("peers"))
            if peer.get("health") == "unreachable"
        }
        names = sorted(name for name in silent if (row.mesh, name) in living and name != row.name)
        if names:
            found[node] = names
    return found


def cut_off_nodes(rows: Mapping[str, NodeRow], missed: Mapping[str, Sequence[str]]) -> dict[str, list[str]]:
    """Returns the peers in both directions: those that a node can't reach, and those that can't reach it."""
    ids = {(row.mesh, row.name): node for node, row in rows.items()}
    found: dict[str, set[str]] = {}
    for node, names in missed.items():
        row = rows[node]
        for name in names:
            found.setdefault(node, set()).add(name)
            found.setdefault(ids[row.mesh, name], set()).add(row.name)
    return {node: sorted(names) for node, names in found.items()}


def dependent_texts(
    row: NodeRow,
    rows: Iterable[NodeRow],
    *,
    me: str,
    now: float,
    meshes: Iterable[MeshRow] = (),
    daemons: Sequence[DaemonRow] = (),
    holdings: Iterable[ChainRow] = (),
    after: Mapping[str, Collection[str]] = {},
) -> list[str]:
    """Returns a sentence for each thing that would be missing without this node.

    These are its lease, the last node of a kind, daemons that run nowhere else, and chains that lack
    replicas. `after`: daemons that each daemon waits for.
    """
    here = {
        daemon.name: daemon for daemon in daemons if daemon.node_id == row.id and daemon.state == "running"
    }
    running = {row.id: sorted(name for name, daemon in here.items() if daemon.kind == "daemon")}
    effects = forecast(
        rows,
        [row.id],
        "kill",
        attached=me,
        now=now,
        meshes=meshes,
        daemons=running if daemons else {},
        holdings=holdings,
    )
    sentences = [*effects.warnings, *(effects.side_effects if row.present else ())]
    for name in running[row.id]:
        others = sorted(
            daemon.node
            for daemon in daemons
            if daemon.name == name and daemon.node_id != row.id and daemon.state == "running"
        )
        waiting = sorted(other for other, needs in after.items() if name in needs and other in here)
        where = f"also on {_name_list(others)}" if others else "runs on no other node"
        sentence = f"{name}: {where}"
        if waiting:
            verb = "waits" if len(waiting) == 1 else "wait"
            sentence += f"; {_name_list(waiting)} here {verb} for it"
        sentences.append(sentence)
    return sentences


def _name_list(names: Sequence[str]) -> str:
    more = [f"{len(names) - NAMES_MAX} more"] if len(names) > NAMES_MAX else []
    return ", ".join([*names[:NAMES_MAX], *more])
