"""Distinguishes planned work on a node from unexpected problems. Pure."""

from discovery.lifecycle import State
from discovery.member import Record
from discovery.time_units import HOUR_MS

PLANNED_STAGES = frozenset({"entering_maintenance", "maintenance", "exiting_maintenance"})
"""Maintenance stages in which problems of the node are expected."""
DEFAULT_MUTE_MS = HOUR_MS
"""Time for which planned work without a planned end mutes a node's alerts."""


def is_planned(record: Record, state: State) -> bool:
    """Returns True if an operator is draining, maintaining or updating this node, and that is going to plan.

    Returns False if the work needs attention: the drain has failed, or the node has died during its update.
    """
    if record.maintenance == "drain_failed":
        return False
    if record.state is State.UPDATING:
        return state is not State.DEAD
    return record.maintenance in PLANNED_STAGES or record.state is State.DRAINING
