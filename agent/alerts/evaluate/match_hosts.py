"""Finds the hosts that a match belongs to, for the `on` of routes and maintenance windows. Pure."""

from collections.abc import Mapping
from typing import Any

from agent.alerts.evaluate.view_rows import ViewRows
from agent.protocol.lists.checks import CHECKS
from agent.protocol.lists.problem import Problem
from agent.spec.placement import Candidate
from agent.spec.selector import SelectableNode
from agent.views.fleet.node_row import NodeRow


def selectable(row: NodeRow) -> SelectableNode:
    """Converts a node's row into the object that host selectors, such as a route's `on`, are matched against."""
    return Candidate(
        id=int(row.id, 16),
        name=row.name,
        kind=row.kind,
        tags=row.tags,
        workstation=bool(row.fields.workstation),
    )


def host_ids_of(match: Problem, views: Mapping[str, ViewRows[Any]]) -> set[str]:
    """Returns the ids of the hosts that a problem concerns."""
    hosts = _named_hosts(match)
    if match.check and match.is_blind_spot and not hosts and CHECKS.name in views:
        # The row of an unwatched check names no host, but the check's own row does.
        for row in views[CHECKS.name].rows.values():
            if row.name == match.check:
                hosts |= _named_hosts(row.problems[0])
    return hosts


def _named_hosts(match: Problem) -> set[str]:
    # `needs` adds the hosts that probe their own loopback address, and `missing` the host of a lost daemon.
    probed = (port.partition(":")[0] for port in match.needs)
    return {node_id for node_id in (match.node_id, *match.hosts, *match.missing, *probed) if node_id}
