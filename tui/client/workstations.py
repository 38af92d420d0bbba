"""Recognizes workstations, the operators' own machines.

Commands that change hosts select a workstation only by its name, never by a filter.
"""

lazy from agent.protocol.lists.nodes import ListedNode


def may_be_workstation(row: ListedNode) -> bool:
    """Returns True for a workstation, and for a newly started local node that hasn't reported yet whether it is one."""
    return row.workstation is True or row.source == "spawned"
