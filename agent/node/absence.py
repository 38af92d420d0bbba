"""Computes how long a node may be offline before other nodes count it as dead.

The node publishes this grace period in its member record, and updates it when it leaves the mesh.
"""

from __future__ import annotations

from collections.abc import Mapping

from agent.chain.admin.admin_state import Planned
from agent.core.settings.config import Settings
from agent.mesh.inventory.inventory_entry import UNTRACKED_KIND
from agent.programs.reconciler.node_lifecycle import NodeLifecycle

REBOOT_S = 600
"""Grace period for a host that a job reboots."""


def allowed_absence_s(settings: Settings) -> int:
    """Returns how many seconds a node may be offline, or 0 if its absence is never a problem."""
    if settings.kind == UNTRACKED_KIND or settings.workstation:
        return 0
    return round(settings.back_within_s or 0)


def absence_after_goodbye_s(
    settings: Settings,
    lifecycle: NodeLifecycle,
    planned: Mapping[str, Planned],
    now_ms: int,
    *,
    killed: bool,
    rebooting: bool = False,
) -> int:
    """Returns how many seconds a node that shuts down now may stay offline, or 0 if its absence is never a problem.

    A node that an operator killed isn't expected back. A drain or maintenance extends the time to its scheduled end,
    which `planned` has by op name. `rebooting` means that a job is rebooting the host.
    """
    allowed_s = allowed_absence_s(settings)
    out_of_service = {"drain": lifecycle.drain is not None, "maintenance": lifecycle.maintenance.draining}
    if killed or not allowed_s:
        return 0
    if rebooting:
        return REBOOT_S
    for name, is_active in out_of_service.items():
        if not is_active:
            continue
        until_ms = planned[name].as_of(now_ms).until_ms if name in planned else None
        if until_ms is None:  # the work has no scheduled end
            return 0
        allowed_s = max(allowed_s, round((until_ms - now_ms) / 1000))
    return allowed_s
