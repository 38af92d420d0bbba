"""Describes what depends on a node and which nodes can't reach each other, for the Map."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from agent.protocol.api.engine_snapshot import Key
from agent.protocol.api.node_page import NodePage
from agent.protocol.lists.list_spec import Listed
from agent.text.formatting import mappings
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.chains import ChainRow
from agent.views.lists.daemons import DaemonRow
from discovery.text import clean
from tui.model.ops.blast_radius import forecast

type Pages = Mapping[str, NodePage]
"""Page of each node, by node id."""
NAMES_MAX = 6


class PeerHealth(Listed, frozen=True, kw_only=True):
    """A peer's name and health, decoded from the `peers` of a node's page."""

    peer: Key = ""
    health: str = ""


def unreached_peers(rows: Mapping[str, NodeRow], pages: Pages) -> dict[str, list[str]]:
    """Returns, by node id, the names of the live peers that the node reports as unreachable."""
    live_nodes = {(row.mesh, row.name): row for row in rows.values() if row.present}
    peers_by_node: dict[str, list[str]] = {}
    for node, page in pages.items():
        row = rows.get(node)
        # Use only data that a running node supplied about itself. `told_by` names the supplier.
        if row is None or not row.present or clean(page.get("told_by")) != row.name:
            continue
        peers = map(PeerHealth.decode, mappings(page.get("peers")))
        unreachable = {str(peer.peer) for peer in peers if peer.health == "unreachable"}
        names = sorted(name for name in unreachable if (row.mesh, name) in live_nodes and name != row.name)
        if names:
            peers_by_node[node] = names
    return peers_by_node


def cut_off_nodes(
    rows: Mapping[str, NodeRow], unreached: Mapping[str, Sequence[str]]
) -> dict[str, list[str]]:
    """Returns, by node id, the names of the peers that the node can't reach or that can't reach the node."""
    ids = {(row.mesh, row.name): node for node, row in rows.items()}
    peers_by_node: dict[str, set[str]] = {}
    for node, names in unreached.items():
        row = rows[node]
        for name in names:
            peers_by_node.setdefault(node, set()).add(name)
            peers_by_node.setdefault(ids[row.mesh, name], set()).add(row.name)
    return {node: sorted(names) for node, names in peers_by_node.items()}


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
    """Describes what the fleet would lose without the node `row`, such as daemons, replicas or its last gateway.

    Also covers the node's task of publishing its mesh to other meshes. `me` is the id of the connected node. `after`
    maps each daemon to the daemons that it depends on.
    """
    local_daemons = {
        daemon.name: daemon for daemon in daemons if daemon.node_id == row.id and daemon.state == "running"
    }
    running = {row.id: sorted(name for name, daemon in local_daemons.items() if daemon.kind == "daemon")}
    known_running = running if daemons else {}
    effects = forecast(
        rows, [row.id], "kill", attached=me, now=now, meshes=meshes, daemons=known_running, holdings=holdings
    )
    sentences = [*effects.warnings, *(effects.side_effects if row.present else ())]
    for name in running[row.id]:
        dependents = sorted(
            other for other, needs in after.items() if name in needs and other in local_daemons
        )
        sentences.append(_daemon_sentence(name, row.id, daemons, dependents))
    return sentences


def _daemon_sentence(name: str, node_id: str, daemons: Sequence[DaemonRow], dependents: Sequence[str]) -> str:
    """Describes where else a daemon runs, and which daemons on its node depend on it."""
    instances = [daemon for daemon in daemons if daemon.name == name and daemon.state == "running"]
    other_nodes = sorted(daemon.node for daemon in instances if daemon.node_id != node_id)
    placement = f"also on {_name_list(other_nodes)}" if other_nodes else "runs on no other host"
    sentence = f"{name}: {placement}"
    if dependents:
        verb = "waits" if len(dependents) == 1 else "wait"
        sentence += f"; {_name_list(dependents)} here {verb} for it"
    return sentence


def _name_list(names: Sequence[str]) -> str:
    more = [f"{len(names) - NAMES_MAX} more"] if len(names) > NAMES_MAX else []
    return ", ".join([*names[:NAMES_MAX], *more])
