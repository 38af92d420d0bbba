"""Converts `host.state`, the snapshot against which an agent detects changes to its host."""

from typing import Any


def upgrade_host_state(state: dict[str, Any]) -> None:
    """Removes the parts of a host inventory saved by 0.3.0 that would wrongly be reported as changes.

    That version stored one rpm version for each name, stored no ctime, and followed no symlink. Resetting `seen_ms` makes
    the next scan use the current files as its baseline. The changes that were already found are in the journal.
    """
    if "open_lines" in state:  # since 0.4.0
        return
    state["folders"] = {}
    state["seen_ms"] = 0
    state["packages"].pop("rpm", None)
