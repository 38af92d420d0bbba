"""Joins what the agents of several meshes report about nodes, meshes and events. Pure.

Each agent also reports on other meshes, from its directory. A mesh's own report wins.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from agent.core.host_figures import figure_keys
from agent.core.lists.list_spec import Row
from discovery.lifecycle import State

UNKNOWN_WITHOUT_CONTACT = ("state", "cpu", "mem", "disk", "rtt_ms", "failures", "evidence", "deadline_ms")
MESH_KEYS = (
    "epoch",
    "version",
    "expires_in_ms",
    "cpu",
    "mem",
    "age_ms",
    "pub",
    "backbone",
    "route",
    "rtt_ms",
)


@dataclass(frozen=True)
class MeshFailure:
    """Says why this machine has no data from a mesh."""

    access: Literal["connecting", "unreachable", "refused"]
    reason: str
    hosts: Sequence[Row] = ()
    """The last known rows of its hosts."""

    def host_rows(self) -> list[Row]:
        """Returns the rows of its hosts, with unknown state and metrics."""
        unknown = {
            **dict.fromkeys(UNKNOWN_WITHOUT_CONTACT),
            **figure_keys(),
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
    """Returns each node once. `reports` has the rows from each mesh that answered."""
    merged: dict[object, Row] = {}
    for source, rows in reports.items():
        for row in rows:
            if row.get("mesh") == source or row.get("mesh") not in reports:
                merged.setdefault(row.get("id"), row)
    for failure in failures.values():
        for row in failure.host_rows():
            merged.setdefault(row["id"], row)
    return list(merged.values())


def merge_mesh_rows(reports: Mapping[str, Sequence[Row]], failures: Mapping[str, MeshFailure]) -> list[Row]:
    """Returns each mesh once, in the order of the first report."""
    merged: dict[str, Row] = {}
    own_rows: dict[str, Row] = {}
    for source, rows in reports.items():
        for row in rows:
            mesh = str(row.get("mesh"))
            if mesh == source:
                own_rows[mesh] = row
            if mesh not in merged or (merged[mesh].get("expired") and not row.get("expired")):
                merged[mesh] = row
    for mesh in list(own_rows)[1:]:
        impostors = own_rows[mesh].get("impostors") or merged[mesh].get("impostors") or []
        merged[mesh] = {**own_rows[mesh], "home": False, "impostors": impostors}
    for mesh, failure in failures.items():
        merged[mesh] = _failed_mesh_row(mesh, failure, merged.get(mesh))
    return list(merged.values())


def _failed_mesh_row(mesh: str, failure: MeshFailure, from_directory: Row | None) -> Row:
    counts = {"total": len(failure.hosts), **{state.word: 0 for state in State}}
    blank: Row = {
        "mesh": mesh,
        "publisher": dict.fromkeys(("id", "name", "addr")),
        **dict.fromkeys(MESH_KEYS),
        "expired": False,
        "nodes": counts,
        "hosts": counts,
        "home": False,
        "impostors": [],
        "listed": False,
    }
    row = {**(from_directory or blank), "access": failure.access, "reason": failure.reason or None}
    had_hosts = bool(failure.hosts)
    if failure.access == "unreachable" and had_hosts and not row.get("expired"):
        # The directory may still hear from the mesh, or from a console in it. Its hosts are unknown all the same.
        row |= {"expired": True, "nodes": counts, "hosts": counts}
        row |= dict.fromkeys(("age_ms", "expires_in_ms", "cpu", "mem"))
    return row


def is_own_event(event: Row, source: str, connected: Sequence[str]) -> bool:
    """Returns True if an event from the mesh `source` is kept. `connected` are the meshes that report their own events,
    the primary one first."""
    mesh = event.get("mesh")
    if mesh in (source, None):
        return True
    is_about_directory = str(event.get("kind")).startswith("mesh.")
    return source == connected[0] and (is_about_directory or mesh not in connected)
