"""The mesh side of `qd deploy --read-only` and `--no-read-only`: checks, the forecast, and the drain."""

import contextlib
import logging
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace

from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from tui.deploy.forecasts.unwatched_forecast import (
    ALWAYS_UNWATCHED,
    MAYBE_UNWATCHED,
    adopted_only_on,
    forecast_gaps,
)
from tui.deploy.mesh.membership import MeshMembership, running_daemons
from tui.deploy.plan.planned_host import PlannedHost
from tui.deploy.ssh.ssh_login import HostError

logger = logging.getLogger(__name__)

DRAIN_TIMEOUT_MS = 300_000


async def plan_modes(plans: Sequence[PlannedHost], membership: MeshMembership) -> list[PlannedHost]:
    """Returns the plans with the effects of a switch to read-only mode. Fails and omits hosts that can't have their mode."""
    completed = []
    for plan in plans:
        host = plan.host
        if plan.is_read_only and host.place.user:
            fix = host.sudo_obstacle or "undeploy any per-user agent, and deploy without --user-service"
            host.task.fail(f"a read-only agent has to be a system service; {fix}")
        elif plan.changes_mode and host.installed["conversion_obstacle"]:
            host.task.fail(host.installed["conversion_obstacle"])
        elif plan.changes_mode and plan.is_read_only:
            completed.append(await _with_forecast(plan, plans, membership))
        else:
            completed.append(plan)
    return completed


async def _with_forecast(
    plan: PlannedHost, plans: Sequence[PlannedHost], membership: MeshMembership
) -> PlannedHost:
    client = await membership.find()
    if client is None or plan.host.node is None or plan.host.is_new:
        return replace(plan, unwatched=(MAYBE_UNWATCHED, *ALWAYS_UNWATCHED))
    converted = {each.host.node for each in plans if each.is_read_only and each.host.node}
    limits = None
    with log_and_ignore(logger, "reading what the host hides from its users", HostError):
        limits = await plan.host.order("user_limits")
    return replace(
        plan,
        unwatched=await forecast_gaps(client, plan.host.node, converted, membership.mesh, limits),
        adopted=await adopted_only_on(client, plan.host.node, converted, membership.mesh),
    )


@contextlib.asynccontextmanager
async def drained_for_conversion(plan: PlannedHost, membership: MeshMembership) -> AsyncIterator[None]:
    """Drains a host that becomes read-only for the duration of the block. Ends the drain even if the block fails.

    The drain is recorded on the host, so that the next deployment ends it if this one is interrupted.
    """
    host = plan.host
    node = host.node or ""
    needs_drain = await _needs_drain(plan, membership)
    logger.debug("%s: drain before the deployment=%s", host.name, needs_drain)
    if not needs_drain and not host.installed["drained"]:
        yield
        return
    try:
        if needs_drain:
            host.task.report("draining its daemons")
            await host.mark_drained(True)
            if remaining := await membership.drain(node, {node}, DRAIN_TIMEOUT_MS):
                host.task.step = "drain"
                advice = f"see `qd node {plan.settings.name}`"
                raise HostError(f"not drained: {remaining}; its mode is unchanged; {advice}")
        yield
    except HostError, QuarterdeckError:
        with log_and_ignore(logger, "ending the drain of a failed host", HostError, QuarterdeckError):
            await _resume(plan, node, membership)
        raise
    await _resume(plan, node, membership)


async def _needs_drain(plan: PlannedHost, membership: MeshMembership) -> bool:
    host = plan.host
    if not (plan.changes_mode and plan.is_read_only) or host.node is None:
        return False
    row = await membership.row(host.node)
    if row is None or not row.is_up:
        return False
    # An operator's own drain has to outlast the conversion.
    is_operators_drain = row.state == "draining" and not host.installed["drained"]
    return running_daemons(row) > 0 and not is_operators_drain


async def _resume(plan: PlannedHost, node: str, membership: MeshMembership) -> None:
    reason = await membership.resume(node)
    if reason:
        plan.host.task.report(f"is still drained: {reason}; run `qd resume {plan.settings.name}`")
    await plan.host.mark_drained(False)
