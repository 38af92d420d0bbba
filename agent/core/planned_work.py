"""Distinguishes planned work on a node from unexpected problems. Pure."""

from __future__ import annotations

from discovery.lifecycle import State
from discovery.member import Record

PLANNED_STAGES = frozenset({"entering_maintenance", "maintenance", "exiting_maintenance"})
"""Maintenance stages in which problems of the node are expected."""


def is_planned(record: Record, state: State, *, overdue: bool = False) -> bool:
    """Returns True if an operator is draining, maintaining or updating this node, and that is going to plan.

    Returns False if the work needs attention: the drain has failed, the node has died during its update, or the work is
    `overdue`.
    """
    if record.maintenance == "drain_failed" or overdue:
        return False
    if record.state is State.UPDATING:
        return state is not State.DEAD
    return record.maintenance in PLANNED_STAGES or record.state is State.DRAINING
