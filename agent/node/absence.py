"""Time for which a node may be gone before the other nodes count it as dead. Its goodbye carries this time."""

from __future__ import annotations

from collections.abc import Mapping

from agent.chain.admin.admin_state import Planned
from agent.core.settings.config import Settings
from agent.mesh.inventory.inventory_entry import UNTRACKED_KIND
from agent.programs.reconciler.node_lifecycle import NodeLifecycle

REBOOT_S = 600
"""Seconds for which a host may be away that a job reboots."""


def allowed_absence_s(settings: Settings) -> int:
    """Returns the seconds for which a node with these settings may be gone; 0 if nobody misses it."""
    if settings.kind == UNTRACKED_KIND or settings.workstation:
        return 0
    return round(settings.back_within_s or 0)


def absence_after_goodbye_s(
    settings: Settings,
    life: NodeLifecycle,
    planned: Mapping[str, Planned],
    now_ms: int,
    *,
    killed: bool,
    rebooting: bool = False,
) -> int:
    """Returns the same for a node that leaves now. Nobody misses a node that an operator killed, or one that is drained or
    in maintenance, until the planned end of that. `planned`: see `Desired`. `rebooting`: a job reboots the host now."""
    allowed_s = allowed_absence_s(settings)
    begun = {"drain": life.drain is not None, "maintenance": life.maintenance.draining}
    if killed or not allowed_s:
        return 0
    if rebooting:
        return REBOOT_S
    for name in (name for name, holds in begun.items() if holds):
        until_ms = planned[name].as_of(now_ms).until_ms if name in planned else None
        if until_ms is None:
            return 0
        allowed_s = max(allowed_s, round((until_ms - now_ms) / 1000))
    return allowed_s
