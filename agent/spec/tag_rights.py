"""Finds the spec entries that would start to apply to a node if its tags changed. Such a change needs an admin. Pure."""

from agent.spec.selector import SelectableNode, read_selector
from agent.spec.spec_file import FleetSpec


def newly_matching_entries(spec: FleetSpec, before: SelectableNode, after: SelectableNode) -> list[str]:
    """Describes the privileged spec entries that match a node `after` a tag change, but not `before` it.

    An entry is privileged if it runs programs or uses secrets on the node. A description reads like `daemon web`.
    """
    selectors = [(f"daemon {daemon.name}", daemon.on) for daemon in spec.daemon]
    # A disabled check counts too, because the admin who enables it again doesn't expect new hosts.
    selectors += [(f"check {check.name}", check.on) for check in spec.check if check.command or check.secrets]
    selectors += [(f"patch window {window.name}", window.on) for window in spec.patch]
    entries = []
    for entry, on in selectors:
        selector = read_selector(on)
        if selector.matches(after) and not selector.matches(before):
            entries.append(entry)
    return entries
