"""Colours and formats the values that several views show: loads, counts and pending reboots."""

from agent.text import formatting
from agent.views.drawing.spans import Line

WARM_LOAD = 0.8
"""Utilisation, from 0 to 1, at which a value gets the warning colour."""
HOT_LOAD = 0.9
"""Utilisation, from 0 to 1, at which a value gets the problem colour."""


def load_role(value: float | None, normal_role: str = "text") -> str:
    """Returns the colour role for a utilisation from 0 to 1. Values below `WARM_LOAD` get `normal_role`."""
    if value is None:
        return "soft"
    if value >= HOT_LOAD:
        return "load-high"
    return "load-warm" if value >= WARM_LOAD else normal_role


def count_line(count: float | None, role: str = "text") -> Line:
    """Returns the cell for a count, or a dash if it is unknown. `role` colours a count other than 0."""
    if count is None:
        return [(formatting.UNKNOWN, "soft")]
    return [(f"{count:.0f}", role if count else "text")]


def reboot_line(is_needed: bool | None) -> Line:
    """Returns the cell that shows whether a host needs a reboot."""
    if is_needed is None:
        return [(formatting.UNKNOWN, "soft")]
    return [("needed", "degraded") if is_needed else ("no", "text")]
