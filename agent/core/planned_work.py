"""Distinguishes planned work on a node from unexpected problems. Pure."""

from __future__ import annotations

from discovery.lifecycle import State
from discovery.member import Record

PLANNED_STAGES = frozenset({"entering_maintenance", "maintenance", "exiting_maintenance"})
"""Maintenance stages in which problems of the node are expected."""


def is_planned(record: Record, state: State, *, overdue: bool = False) -> bool:
    """Returns True if an operator is draining, maintaining or updating this node.

    Returns False for a failed drain, an update from which the node doesn't return, or work that is `overdue`: these need
    attention.
    """
    if record.maintenance == "drain_failed" or overdue:
        return False
    if record.state is State.UPDATING:
        return state is not State.DEAD
    return record.maintenance in PLANNED_STAGES or record.state is State.DRAINING
