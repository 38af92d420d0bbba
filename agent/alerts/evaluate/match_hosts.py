"""Finds the hosts that a match belongs to, for the `on` of routes and maintenance windows. Pure."""

from __future__ import annotations

from agent.core.lists.problem import Problem
from agent.spec.placement import Candidate
from agent.spec.selector import Matched
from agent.views.node_row import NodeRow


def selectable(row: NodeRow) -> Matched:
    """Returns a node's row in the form that selectors read."""
    return Candidate(
        id=int(row.id, 16),
        name=row.name,
        kind=row.kind,
        tags=row.tags,
        workstation=row.data.get("workstation") is True,
    )


def host_ids_of(match: Problem) -> set[str]:
    # `needs` adds the hosts that probe their own loopback address, and `missing` the host of a lost daemon.
    probed = (port.partition(":")[0] for port in match.needs)
    return {node_id for node_id in (match.node_id, *match.hosts, *match.missing, *probed) if node_id}
