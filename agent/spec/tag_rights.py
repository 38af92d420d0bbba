"""Finds the spec entries that would start to apply to a node if its tags changed. Such a change needs an admin. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from agent.spec.selector import SelectableNode, read_selector
from agent.spec.spec_file import FleetSpec


def newly_matching_entries(spec: FleetSpec, before: SelectableNode, after: SelectableNode) -> list[str]:
    """Describes the privileged spec entries that match a node `after` a tag change, but not `before` it.

    An entry is privileged if it runs programs or uses secrets on the node. A description reads like `daemon web`.
    """
    entries = []
    for entry, on in _privileged_entries(spec):
        selector = read_selector(on)
        if selector.matches(after) and not selector.matches(before):
            entries.append(entry)
    return entries


def _privileged_entries(spec: FleetSpec) -> Iterator[tuple[str, str]]:
    """Yields (description, node selector) for each spec entry that runs programs or uses secrets on nodes."""
    for daemon in spec.daemon:
        yield f"daemon {daemon.name}", daemon.on
    for check in spec.check:
        # A disabled check counts too, because the admin who enables it again doesn't expect new hosts.
        if check.command or check.secrets:
            yield f"check {check.name}", check.on
    for window in spec.patch:
        yield f"patch window {window.name}", window.on
