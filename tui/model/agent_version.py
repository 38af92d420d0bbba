"""Recognizes nodes that run another version than this program."""

from discovery.versions import runs_this_version
lazy from agent.protocol.lists.nodes import ListedNode


def runs_other_version(node: ListedNode) -> bool:
    """Returns True if the node is known to run another Quarterdeck version. False for a row that has no version yet."""
    return node.level is not None and not runs_this_version(node.data)
