"""Says what changes when hosts lose the right to hold all secrets, and keeps the last copy of a secret."""

import logging
from collections.abc import Sequence
from dataclasses import replace

from agent.protocol.lists.listing import Query
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.secrets import SECRETS
from agent.secrets.secret_store import may_hold_secrets
from agent.spec.placement import Candidate
from agent.spec.secret_rights import loss_lines
from agent.spec.spec_file import FleetSpec
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from tui.deploy.admissions import Admissions
from tui.deploy.forecasts.unrouted_rules import SPEC_TIMEOUT_S
from tui.deploy.plan.planned_host import PlannedHost
from tui.ops.apply_spec import find_target, read_current

logger = logging.getLogger(__name__)

NO_OTHER_COPY = "no other running host holds the mesh's secrets"


async def forecast_secrets(
    plans: Sequence[PlannedHost], admissions: Admissions, *, is_requested: bool
) -> list[PlannedHost]:
    """Adds the effects to the plans of hosts that lose their secrets. `is_requested` is True with `--no-secrets`.

    If no other running host has the secrets, such a host keeps them by default, and fails with `--no-secrets`.
    """
    losing = {plan.host.node for plan in plans if plan.changes_secrets and not plan.secrets}
    if not losing:
        return list(plans)
    membership = admissions.membership
    gaining = {plan.host.node for plan in plans if plan.secrets}
    rows = [row for row in await membership.rows() if may_hold_secrets(row.kind, row.max_role or "admin")]
    holders = [row for row in rows if row.id not in losing and admissions.has_secrets(row.id)]
    names = None
    effects = ["which checks and secrets that affects is unknown, because no host supplied the spec"]
    with log_and_ignore(logger, "reading the secrets and the spec", QuarterdeckError):
        client = await membership.client()
        names = [row.name for row in (await client.fetch(SECRETS, Query(mesh=membership.mesh))).rows]
        current = await read_current(await find_target(client, rows, membership.mesh), SPEC_TIMEOUT_S)
        hosts = [_candidate(row, lacks_secrets=row not in holders and row.id not in gaining) for row in rows]
        losing_ids = {int(node, 16) for node in losing if node}
        effects = loss_lines(current.spec or FleetSpec(), names, hosts, losing_ids)
    is_last_copy = bool(names) and not any(row.is_up and row.is_host for row in holders)

    completed = []
    for plan in plans:
        if plan.host.node not in losing or plan.secrets:
            completed.append(plan)
        elif not is_last_copy:
            completed.append(replace(plan, secrets_effects=effects))
        elif is_requested:
            plan.host.task.fail(f"--no-secrets: {NO_OTHER_COPY}; start one, or remove the secrets first")
        else:
            plan.host.task.report(f"keeps its secrets for now, because {NO_OTHER_COPY}")
            completed.append(replace(plan, secrets=True, is_right_open=True))
    return completed


def _candidate(row: ListedNode, *, lacks_secrets: bool) -> Candidate:
    return Candidate(
        int(row.id, 16),
        row.name,
        row.kind,
        row.tags,
        workstation=bool(row.workstation),
        lacks_secrets=lacks_secrets,
    )
