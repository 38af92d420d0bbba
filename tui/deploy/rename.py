"""Renames a deployed host in place, as the last step of `qd deploy --name`. Its key, and so its history, stay."""

import logging
import re
from dataclasses import replace

from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError, Refused
from tui.deploy.admissions import Admissions
from tui.deploy.forecasts.unrouted_rules import SPEC_TIMEOUT_S
from tui.deploy.mesh.membership import MeshMembership
from tui.deploy.plan.planned_host import PlannedHost
from tui.deploy.procedure import RunningHost, wait_until_in_mesh
from tui.deploy.ssh.ssh_login import HostError
from tui.ops.apply_spec import find_target, read_current

logger = logging.getLogger(__name__)


async def warn_of_old_name(plan: PlannedHost, membership: MeshMembership) -> None:
    """Warns of the lines in the spec that use the name of a host which is about to be renamed."""
    name = re.compile(rf"(?<![\w.-]){re.escape(plan.settings.name)}(?![\w.-])")
    with log_and_ignore(logger, "reading the spec", QuarterdeckError):
        target = await find_target(await membership.client(), await membership.rows(), membership.mesh)
        text = (await read_current(target, SPEC_TIMEOUT_S)).text or ""
        lines = dict.fromkeys(
            f"`{line.strip()}`" for line in text.splitlines() if name.search(line) and "://" not in line
        )
        if lines:
            plan.host.task.report(
                f"the spec has its old name in {', '.join(lines)}; after the rename, change that with `qd edit`"
            )


async def rename(running: RunningHost, admissions: Admissions) -> RunningHost:
    """Restarts the agent under its new name, and signs an admission for it. The old name stays if either step fails."""
    old = running.plan
    if not old.new_name:
        return running
    new = replace(old, settings=replace(old.settings, name=old.new_name))
    membership = admissions.membership
    running.task.step = "rename"
    # The other hosts won't listen to the renamed node until they have its admission.
    await membership.prefer_others(running.row["id"])
    # The admission renames whichever node has this key, and a host can report any key.
    listed = await membership.row(running.row["id"])
    is_same_node = listed and listed.name == old.settings.name and listed.addr == running.row["addr"]
    if running.pub is None or not is_same_node:
        raise HostError(
            f"the mesh knows {old.settings.name} at another address; if this is a copy, run `qd rekey` there"
        )

    row = await new.rename()
    await membership.add_running(new.host, new.settings.name, new.settings.kind, row)
    try:
        await admissions.admit_new_name(new, running.pub)
    except Refused, LocalError:
        # After any other error, the admission may be stored. Another deploy completes it.
        await old.rename()
        raise
    await new.join(await admissions.bundle(), node=row["id"])
    renamed = await wait_until_in_mesh(new, membership, row)
    running.task.end("done", node=new.settings.name)
    running.task.report(f"renamed from {old.settings.name} to {new.settings.name}")
    return renamed
