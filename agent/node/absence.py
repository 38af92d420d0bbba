"""Computes how long a node may be offline before other nodes count it as dead.

The node publishes this grace period in its member record, and updates it when it leaves the mesh.
"""

from collections.abc import Mapping

from agent.chain.admin.admin_state import Planned
from agent.chain.admin.planned_mutes import mute_left_ms
from agent.jobs.job_state import allowed_away_ms
from agent.mesh.inventory.inventory_entry import UNTRACKED_KIND
from agent.programs.reconciler.node_lifecycle import NodeLifecycle
from agent.protocol.settings.config import Settings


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

    A node that an operator killed isn't expected back. A drain or maintenance extends the time until the node's alerts
    are unmuted. `planned` has such work by op name. `rebooting` means that a job is rebooting the host.
    """
    allowed_s = allowed_absence_s(settings)
    if killed or not allowed_s:
        return 0
    if rebooting:
        return allowed_away_ms(settings.back_within) // 1000
    is_out_of_service = lifecycle.drain is not None or lifecycle.maintenance.draining
    muted_ms = mute_left_ms(planned, now_ms) if is_out_of_service else None
    return max(allowed_s, round((muted_ms or 0) / 1000))
