"""The procedure of `qd deploy`: the steps that take a planned host to a running node.

A host has a type for each stage, and each step takes one and returns the next: `HostTask`, `ConnectedHost`, `InspectedHost`,
`NamedHost`, `PlannedHost`, `RunningHost`. A host that fails has no next stage, and its `HostTask` says why.
"""

import asyncio
import base64
import logging
from collections.abc import Awaitable, Mapping, Sequence
from typing import NamedTuple

from discovery.errors import QuarterdeckError
from tui.deploy.admissions import Admissions
from tui.deploy.forecasts.old_hosts import is_too_old
from tui.deploy.hosts.inspected_host import InspectedHost
from tui.deploy.installer.host_facts import NodeRow
from tui.deploy.installer.installation import UP
from tui.deploy.mesh.membership import MeshMembership, running_daemons
from tui.deploy.mode_change import drained_for_conversion
from tui.deploy.plan.node_settings import forget_former, obstacle
from tui.deploy.plan.planned_host import PlannedHost
from tui.deploy.ssh.host_task import HostTask, gather_successful
from tui.deploy.ssh.ssh_login import HostError
from tui.exit_codes import USAGE, Fail
from tui.keys.known_hosts import KnownHosts
from tui.ops.scope import Scope
lazy from tui.ops.sender import OpSender

logger = logging.getLogger(__name__)


class RunningHost(NamedTuple):
    """A host whose agent runs as planned."""

    plan: PlannedHost
    row: NodeRow

    @property
    def task(self) -> HostTask:
        return self.plan.host.task

    @property
    def pub(self) -> bytes | None:
        pub = self.row.get("pub")
        return base64.b64decode(pub)[-32:] if pub else None

    @property
    def port(self) -> int:
        return int(str(self.row["addr"]).rpartition(":")[2])


type Prepared = PlannedHost | RunningHost
"""A host after the upload step: a PlannedHost still needs a start, and a RunningHost was already up to date."""


def target_mesh(scope: Scope, inspected: Sequence[InspectedHost]) -> str:
    """Returns the mesh to deploy to: `--mesh`, else the hosts' existing mesh, else the operator's only mesh."""
    recorded = {host.mesh for host in inspected if host.mesh}
    requested = [scope.mesh] if scope.mesh else []
    for known in (requested, sorted(recorded), scope.home.meshes()):
        if len(known) == 1:
            return str(known[0])
    raise Fail(USAGE, "deploy: no mesh given; specify one with --mesh, and it is created if it doesn't exist")


def preview(plan: PlannedHost) -> None:
    """Prints a host's plan and stores it in the result row, for `--dry-run`."""
    text = plan.plan_text()
    row = plan.unchanged_row()
    if row:
        changes = [plan.secrets_text()] if plan.changes_secrets else []
        if plan.tags.applied(row["tags"]) != row["tags"]:
            changes.append("tags will be updated")
        if plan.new_name:
            changes.append(plan.rename_text())
        text = "; ".join(changes) or "nothing to do"
    plan.host.task.row |= {"dry_run": True, "plan": text, "next_version": plan.bundle.number}
    plan.host.task.report(text)


async def install(plans: Sequence[PlannedHost], admissions: Admissions) -> list[RunningHost]:
    """Installs the planned versions, signs admissions and applies tags. Returns the successful hosts in plan order."""
    membership = admissions.membership
    old = [plan for plan in plans if is_too_old(plan.host)]
    others = [plan for plan in plans if not is_too_old(plan.host)]
    running = await _upgrade_together(old, admissions)
    failed = [plan.host.name for plan in old if plan.host.task.status]
    if failed:
        upgraded = {each.plan.host for each in running}
        for plan in plans:
            if not plan.host.task.status and plan.host not in upgraded:
                _skip(plan.host, failed[0])
    elif others:
        await membership.require_usable()
        running += await _install_one_by_one(others, admissions)
    running.sort(key=lambda each: plans.index(each.plan))
    if running:
        await admissions.settle({each.pub: each.plan for each in running if each.pub})
    return await gather_successful(
        each.task.guarded(_change_tags(each, membership)) for each in running if not each.task.status
    )


async def _upgrade_together(plans: Sequence[PlannedHost], admissions: Admissions) -> list[RunningHost]:
    """Upgrades all hosts at the same time, or none if one didn't get the new files. Returns the successful hosts."""
    prepared = await gather_successful(plan.host.task.guarded(_prepare(plan, admissions)) for plan in plans)
    if len(prepared) < len(plans):
        return []
    return await gather_successful(plan.host.task.guarded(_run(plan, admissions)) for plan in plans)


def _skip(host: InspectedHost, failed: str) -> None:
    still_runs = "" if host.is_new else f"; version {host.number} still runs"
    host.task.step = "start" if host.is_new else "upgrade"
    host.task.fail(f"not tried, because {failed} failed{still_runs}")


async def _install_one_by_one(plans: Sequence[PlannedHost], admissions: Admissions) -> list[RunningHost]:
    """Starts all new nodes concurrently, and upgrades existing nodes one at a time. Returns the successful hosts."""
    new = [plan for plan in plans if plan.host.is_new]
    existing = [plan for plan in plans if not plan.host.is_new]
    logger.debug("deploying %d new and %d existing nodes", len(new), len(existing))
    client = await admissions.membership.find()
    if client is not None:
        # Upgrade the node that this command is connected to last, except for those that may need an upgraded host.
        running = {row.id for row in await admissions.membership.rows() if row.is_up}
        existing.sort(
            key=lambda plan: (
                plan.changes_release and plan.host.node not in running,
                plan.host.node == client.id,
            )
        )
    preparations = {
        plan.host: asyncio.create_task(plan.host.task.guarded(_prepare(plan, admissions))) for plan in plans
    }
    try:
        # Sign before an upgrade restarts the connected node.
        await admissions.admit([plan for plan in plans if plan.joins and await preparations[plan.host]])
        started, upgraded = await asyncio.gather(
            gather_successful(
                plan.host.task.guarded(_run(plan, admissions)) for plan in new if not plan.host.task.status
            ),
            _rolling_upgrade({plan.host: preparations[plan.host] for plan in existing}, admissions),
        )
    finally:
        for task in preparations.values():
            task.cancel()
    return started + upgraded


async def _prepare(plan: PlannedHost, admissions: Admissions) -> Prepared:
    """Uploads Python and Quarterdeck and repairs keys, without a restart. An up-to-date host gets a self-test instead."""
    host = plan.host
    task = host.task
    bundle = plan.bundle
    membership = admissions.membership
    row = plan.unchanged_row()
    if row:
        task.report(f"already has version {bundle.number}")
        repaired = await _repair_keys(plan, admissions)
        running = await wait_until_in_mesh(plan, membership, row)
        task.step = "self-test"
        await host.self_test()
        task.end("done" if repaired else "unchanged", version=bundle.number, build=row["build"])
        return running
    task.step = "copy"
    if host.installed["version"] == bundle.version and host.installed["damaged"]:
        task.report(f"its copy of version {bundle.number} is damaged: {host.installed['damaged']}")
    if uploads := plan.copy_text():
        task.report(uploads)
    await host.upload_python(plan.python)
    # Check again, because a host without Python couldn't be fully inspected before.
    if reason := obstacle(host, membership.mesh):
        raise HostError(reason)
    await plan.put()
    await plan.check_bind()
    # A host whose deployment record is lost counts as new, but still has keys.
    if not host.is_new or membership.mesh in host.installed["meshes"]:
        await _repair_keys(plan, admissions)
    return plan


async def _repair_keys(plan: PlannedHost, admissions: Admissions) -> bool:
    """Replaces a host's missing or damaged mesh keys. Returns True if any key was replaced."""
    damaged = await plan.damaged_keys()
    if not damaged:
        return False
    task = plan.host.task
    mesh = plan.settings.mesh
    problem = f"{', '.join(damaged)}: missing or damaged"
    task.step = "join"
    if not await admissions.knows(plan):  # this may be another mesh of the same name
        raise HostError(
            f"{problem}, and no reachable node of {mesh} knows this host; run `qd undeploy {task.to}`, which deletes "
            "its state, and deploy it again"
        )
    task.report(f"{problem}; joining {mesh} again")
    await plan.join(await admissions.bundle(), damaged)
    return True


async def _rolling_upgrade(
    hosts: Mapping[InspectedHost, Awaitable[Prepared | None]], admissions: Admissions
) -> list[RunningHost]:
    """Upgrades nodes one at a time, each after the previous node is healthy. Skips all upgrades after a failure."""
    running = []
    first_failed = ""
    for host, prepared in hosts.items():
        stage = await prepared
        if host.task.status:
            stage = None
        elif isinstance(stage, PlannedHost) and first_failed:
            _skip(host, first_failed)
        elif isinstance(stage, PlannedHost):
            stage = await host.task.guarded(_run(stage, admissions))
        if isinstance(stage, RunningHost):
            running.append(stage)
        else:
            first_failed = first_failed or host.name
    return running


async def _run(plan: PlannedHost, admissions: Admissions) -> RunningHost:
    """Starts or upgrades a host's agent, and waits until the mesh sees the node with its daemons running again."""
    host = plan.host
    task = host.task
    name = plan.settings.name
    number = plan.bundle.number
    membership = admissions.membership
    task.step = "start" if host.is_new else "upgrade"
    before = None
    if host.node is not None and not host.is_new:
        before = await membership.row(host.node)
    await _refuse_clone(plan, membership)
    trusted = await admissions.trusted_access() if plan.changes_mode and not plan.is_read_only else ""
    async with drained_for_conversion(plan, membership):
        row = await plan.run(trusted)
        task.row |= {"version": number, "build": row["build"]}
        if plan.standing is None and not (before and before.is_up and row["others"]):
            row = await admissions.rejoin_after_upgrade(plan) or row
        is_limited = row.get("max_role") not in (None, "admin")
        # A read-only node, or one with a restricted max_role, runs no daemons, so none are expected back.
        daemons = 0 if is_limited or plan.is_read_only or before is None else running_daemons(before)
        running = await wait_until_in_mesh(plan, membership, row, daemons)
    if host.is_new:  # For an upgrade, the installer has already run the self-test, to be able to roll back.
        task.step = "self-test"
        await host.self_test()
    task.end("done")
    limit = f", with max_role {row['max_role']}" if is_limited else ""
    mode = ", read-only" if plan.is_read_only else ""
    task.report(f"alive in {membership.mesh} as {name}, version {number}{mode}{limit}")
    return running


async def _refuse_clone(plan: PlannedHost, membership: MeshMembership) -> None:
    """Raises HostError if the host was cloned from a node that is still running with the same key."""
    host = plan.host
    if host.original is None:
        return
    original = await membership.row(host.original)
    if original and original.is_up:
        raise HostError(
            f"is a copy of {original.name}, which runs at {original.addr} with the same key; give it a new key there "
            f"with `qd rekey {plan.settings.name}`, or remove it with `qd undeploy {host.task.to}`"
        )


async def wait_until_in_mesh(
    plan: PlannedHost, membership: MeshMembership, row: NodeRow, daemons: int = 0
) -> RunningHost:
    """Waits until the mesh sees the node with at least `daemons` running daemons. Raises HostError on timeout."""
    running = RunningHost(plan, row)
    running.task.step = "meet"
    known = await membership.add_running(plan.host, plan.settings.name, plan.settings.kind, row)
    await membership.remember(known)
    if await membership.wait_until_seen(known, daemons):
        await forget_former(plan, membership, known.id)
        return running
    # The wait timed out: either daemons are missing, or the node is unreachable.
    seen = await membership.row(known.id) if daemons else None
    if seen is not None and seen.state in UP and running_daemons(seen) < daemons:
        raise HostError(
            f"its agent runs, but only {running_daemons(seen)} of its {daemons} daemons came back; "
            f"see `qd node {known.name}`"
        )
    reason = f"no other node of {membership.mesh} can reach it; open port {running.port}, TCP and UDP"
    bind = plan.settings.bind or plan.host.installed["bind"]
    if bind not in (None, "::"):
        reason += f", and check that the other hosts reach it in {bind}"
    reason += "; " + firewall_advice(plan.host.facts.get("firewall", ""), running.port)
    raise HostError(f"its agent runs, but {membership.failure or reason}")


def firewall_advice(firewall: str, port: int) -> str:
    """Suggests the command that opens `port` in `ufw` or `firewalld`. `qd deploy` itself never changes a firewall.

    If neither was detected, the advice has both commands, since a firewall on another host may be blocking the port.
    """
    commands = {
        "ufw": f"ufw allow {port}",
        "firewalld": f"firewall-cmd --permanent --add-port={port}/tcp --add-port={port}/udp && firewall-cmd --reload",
    }
    if firewall in commands:
        return f"{firewall} is active there, so run as root: `{commands[firewall]}`"
    examples = " or ".join(f"`{command}`" for command in commands.values())
    return f"check your provider's firewall, and on the hosts use {examples}"


async def _change_tags(running: RunningHost, membership: MeshMembership) -> RunningHost:
    """Applies `--tag` and `--untag` to a running node, as `qd tag` does."""
    change = running.plan.tags
    row = running.row
    if change.applied(row["tags"]) == row["tags"]:
        return running

    running.task.step = "tag"
    sender = OpSender(await membership.client(), await membership.scope.signer())
    result = await sender.act("tag", row["id"], {"add": dict(change.add), "remove": list(change.remove)})
    if result["result"] != "done":
        raise QuarterdeckError(str(result["reason"] or result["result"]))
    KnownHosts(membership.scope.home).retag(row["id"], change.add, change.remove)
    running.task.end("done")
    running.task.report("tags updated")
    return running
