"""Merges what the agents of several meshes report about nodes, meshes and events. Pure.

Reports overlap, because an agent also reports on meshes other than its own. Data from an agent inside a mesh takes
precedence.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from agent.protocol.api.events import Event
from agent.protocol.api.lists import Row
from agent.protocol.api.meshes import MeshInfo
from agent.protocol.host_metrics import metric_fields
from discovery.lifecycle import State


@dataclass(frozen=True)
class MeshFailure:
    """The reason why this client has no data from a mesh."""

    access: Literal["connecting", "unreachable", "refused"]
    reason: str
    hosts: Sequence[Row] = ()
    """The last known rows of its hosts."""

    def host_rows(self) -> list[Row]:
        """Returns the last known rows of the unavailable mesh's hosts, with state and metrics set to unknown."""
        unknown = {
            "state": None,
            "cpu": None,
            "mem": None,
            "disk": None,
            "rtt_ms": None,
            "failures": None,
            "evidence": None,
            "deadline_ms": None,
            **metric_fields(),
            "expired": True,
            "away": False,
            "suspect": False,
            "causes": [],
            "daemons": {"running": None, "total": None},
            "access": self.access,
            "reason": "its mesh refuses your key" if self.access == "refused" else "its mesh is unreachable",
        }
        return [{**row, **unknown} for row in self.hosts]


def merge_node_rows(reports: Mapping[str, Sequence[Row]], failures: Mapping[str, MeshFailure]) -> list[Row]:
    """Merges the node rows from several meshes into one row per node. `reports` has the rows by responding mesh."""
    merged: dict[object, Row] = {}
    for source, rows in reports.items():
        for row in rows:
            if row.get("mesh") == source or row.get("mesh") not in reports:
                merged.setdefault(row.get("id"), row)
    for failure in failures.values():
        for row in failure.host_rows():
            merged.setdefault(row["id"], row)
    return list(merged.values())


def merge_mesh_rows(
    reports: Mapping[str, Sequence[MeshInfo]], failures: Mapping[str, MeshFailure]
) -> list[MeshInfo]:
    """Merges the lists of meshes from several agents into one row per mesh, in order of first appearance.

    `reports` has each agent's list under the name of that agent's mesh, with the client's primary mesh first.
    `failures` has the meshes from which the client has no data. A row is `expired` if the reporting agent has lost
    contact with that mesh.
    """
    merged: dict[str, MeshInfo] = {}
    own_rows: dict[str, MeshInfo] = {}
    lost_by: dict[str, set[str]] = {}  # for each mesh, the meshes that have lost contact with it
    for source, rows in reports.items():
        for row in rows:
            mesh = str(row.get("mesh"))
            if mesh == source:
                own_rows[mesh] = row
            if row.get("expired"):
                lost_by.setdefault(mesh, set()).add(source)
            # Keep the first row, unless only a later agent is still in contact with the mesh.
            if mesh not in merged or (merged[mesh].get("expired") and not row.get("expired")):
                merged[mesh] = row
    # Prefer each mesh's row about itself. Only the first mesh, which is skipped here, keeps its `home` flag.
    for mesh in list(own_rows)[1:]:
        impostors = own_rows[mesh].get("impostors") or merged[mesh].get("impostors") or []
        merged[mesh] = {**own_rows[mesh], "home": False, "impostors": impostors}
    _use_routes_of(next(iter(reports.values()), ()), merged)
    # These meshes respond to this client, although other meshes can't reach them.
    for mesh in own_rows.keys() & lost_by.keys():
        merged[mesh] = {**merged[mesh], "cut_from": sorted(lost_by[mesh])}
    for mesh, failure in failures.items():
        merged[mesh] = _failed_mesh_row(mesh, failure, merged.get(mesh))
    return list(merged.values())


def _route_to(row: MeshInfo) -> str | None:
    """Returns how the reporting agent reaches the mesh in `row`, such as `direct`; None if that is unknown.

    The row may lack a route if the two meshes refuse each other's logins, as after separate deploys. Such meshes still
    exchange status summaries, so the route of those summaries is returned.
    """
    has_refused_login = row.get("listed") is False
    if row.get("route") or not has_refused_login:
        return row.get("route")
    return "backbone" if row.get("backbone") == "nats" else "direct"


def _use_routes_of(primary_report: Sequence[MeshInfo], merged: dict[str, MeshInfo]) -> None:
    """Sets the route and round-trip time of each mesh in `merged` to those seen from the client's primary mesh.

    The other reports are of no use here: a mesh has no route to itself, and a third mesh's route starts at the wrong
    place.
    """
    reachable = {row.get("mesh"): row for row in primary_report if not row.get("expired")}
    for mesh, row in merged.items():
        seen = reachable.get(mesh)
        if seen is None:
            merged[mesh] = {**row, "route": None, "rtt_ms": None}
        else:
            merged[mesh] = {**row, "route": _route_to(seen), "rtt_ms": seen.get("rtt_ms")}


def _failed_mesh_row(mesh: str, failure: MeshFailure, from_directory: MeshInfo | None) -> MeshInfo:
    counts = {"total": len(failure.hosts), **{state.word: 0 for state in State}}
    blank: MeshInfo = {
        "mesh": mesh,
        "publisher": {"id": None, "name": None, "addr": None},
        "epoch": None,
        "version": None,
        "expires_in_ms": None,
        "cpu": None,
        "mem": None,
        "age_ms": None,
        "pub": None,
        "backbone": None,
        "route": None,
        "rtt_ms": None,
        "expired": False,
        "nodes": counts,
        "hosts": counts,
        "home": False,
        "impostors": [],
        "listed": False,
        "access": None,
        "reason": None,
    }
    row: MeshInfo = {**(from_directory or blank), "access": failure.access, "reason": failure.reason or None}
    had_hosts = bool(failure.hosts)
    if failure.access == "unreachable" and had_hosts and not row.get("expired"):
        # The directory may still get summaries of the mesh, perhaps from a console. Its hosts' states are still unknown.
        row |= {"expired": True, "nodes": counts, "hosts": counts}
        row |= {"age_ms": None, "expires_in_ms": None, "cpu": None, "mem": None}
    return row


def is_own_event(event: Event, source: str, connected: Sequence[str]) -> bool:
    """Returns True if an event from the mesh `source` belongs in the merged stream, and False for a duplicate.

    `connected` lists the meshes that report their own events. The first of them also supplies the `mesh.*` events, and
    the events of unconnected meshes.
    """
    mesh = event.get("mesh")
    if mesh in (source, None):
        return True
    is_about_directory = str(event.get("kind")).startswith("mesh.")
    return source == connected[0] and (is_about_directory or mesh not in connected)
