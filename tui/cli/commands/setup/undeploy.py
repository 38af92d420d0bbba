"""`qd undeploy`: removes hosts from their mesh, and uninstalls their agents."""

from __future__ import annotations  # noqa: TID251

import asyncio
import logging
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass

import click

from agent.system.files.folder_owner import AGENT_USER
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from tui.cli.commands.setup.host_logins import hosts_argument, inspect_hosts, print_results
from tui.cli.common import needs_confirmation, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.targets import require_names
from tui.deploy.ssh.host_task import HostTask, host_tasks
from tui.exit_codes import FAILED, USAGE, Fail
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes, dialogue
lazy from tui.deploy.admissions import Admissions
lazy from tui.deploy.forecasts.access_warnings import warn_of_leftover_key
lazy from tui.deploy.forecasts.lost_access import own_key
lazy from tui.deploy.hosts.inspected_host import InspectedHost, agent_text
lazy from tui.deploy.mesh.membership import MeshMembership
lazy from tui.keys.known_hosts import KnownHosts

logger = logging.getLogger(__name__)

DEFAULT_DRAIN_MS = 300_000


@click.command(cls=QdCommand)
@hosts_argument
@scoped(
    *("ssh_option", "sudo_password_file", "deadline", "dry_run", "yes"),
    reach=("home", "mesh", "operator_key", "json"),
    mesh="Remove only nodes of this mesh.",
    yes="Don't ask for confirmation, and continue even if the last copy of a stored file or chain will be lost. "
    "Without this flag, a non-interactive run stops if something would be lost.",
    deadline="How long the daemons may take to stop or move. If they take longer, nothing is removed. Default: 5m.",
)
def undeploy(scope: Scope, hosts: tuple[str, ...]) -> int:
    """Uninstall Quarterdeck from HOSTs: drain their nodes, then delete the service, its code, state and keys.

    HOST: as for ssh, or the name of a node that this machine has deployed.

    This ends their membership, so a copy of their keys is useless. If you don't trust a host, run `qd forget HOST
    --stolen` instead, which also revokes its operator key.

    \b
    Example:
      qd undeploy root@web-1
    """
    require_names("undeploy", hosts)
    return run_async(_undeploy(scope, hosts))


async def _undeploy(scope: Scope, host_arguments: Sequence[str]) -> int:
    tasks = [_with_saved_login(scope, task) for task in host_tasks(host_arguments)]
    async with AsyncExitStack() as stack:
        inspected = await inspect_hosts(scope, tasks, stack, removes=True)
        memberships = await _open_memberships(scope, inspected, stack)
        hosts = [host for host in inspected if host.task.row["result"] is None]
        removal = Removal(scope, hosts, memberships, {host.node for host in hosts if host.node})
        await removal.review()
        if not scope.options["dry_run"]:
            for task in tasks:
                task.began = time.monotonic()  # without the wait for the answers
            await removal.run()
    return print_results(scope, tasks)


async def _open_memberships(
    scope: Scope, hosts: Sequence[InspectedHost], stack: AsyncExitStack
) -> dict[str, MeshMembership]:
    """Returns a `MeshMembership` for each mesh that the hosts belong to, by mesh name.

    Also reports the final result of each host that has nothing to uninstall, or isn't in the mesh that --mesh names.
    """
    memberships: dict[str, MeshMembership] = {}
    for host in hosts:
        mesh = host.mesh
        if mesh is None:
            if not host.installed["there"]:
                _report_not_installed(scope, host, {(other.task.row["node"], other.mesh) for other in hosts})
        elif scope.mesh not in (None, mesh):
            host.task.fail(f"is in mesh {mesh}, not in {scope.mesh}", USAGE)
        elif mesh not in memberships:
            memberships[mesh] = MeshMembership(scope, mesh)
            stack.push_async_callback(memberships[mesh].close)
            await memberships[mesh].add_running_hosts(hosts)
    return memberships


def _with_saved_login(scope: Scope, task: HostTask) -> HostTask:
    """Returns `task`, or a task with the ssh login that `qd deploy` saved if the user gave a node's name as the host."""
    known_hosts = [host for host in KnownHosts(scope.home).all() if scope.mesh in (None, host.mesh)]
    logins = [host.login for host in known_hosts if host.login and host.name == task.to]
    if len(logins) != 1 or any(host.login and host.login.to == task.to for host in known_hosts):
        return task
    task.report(f"was deployed as {logins[0].to}")
    return HostTask(logins[0].to, ssh_options=logins[0].options)


def _report_not_installed(
    scope: Scope, host: InspectedHost, selected: Collection[tuple[str | None, str | None]]
) -> None:
    """Reports that there is nothing to uninstall on a host, because the ssh user has no agent there.

    If another user's agent runs there, marks the host as failed, with advice on removing that agent. Agents in
    `selected`, the (node, mesh) pairs that this command already removes, are ignored.
    """
    user = host.facts["user"]
    for agent in host.installed["others"]:
        if (agent["node"], agent["mesh"]) in selected or scope.mesh not in (None, agent["mesh"]):
            continue
        advice = f"as {agent['user']}, started manually; stop it there"
        if agent["deployed"]:
            login = "root" if agent["user"] == AGENT_USER else agent["user"]
            advice = f"as {agent['user']}, not as {user}; `qd undeploy {login}@{host.name}` removes it"
        host.task.step = "look"
        host.task.fail(f"{agent_text(agent)} runs there {advice}")
        return
    host.task.end("unchanged")
    host.task.report("Quarterdeck is not installed there" + (f" for user {user}" if host.place.user else ""))


@dataclass(frozen=True)
class Removal:
    """Drains and uninstalls the hosts of one `qd undeploy`, and removes their nodes from their meshes."""

    scope: Scope
    hosts: Sequence[InspectedHost]
    memberships: Mapping[str, MeshMembership]
    """The meshes of the hosts, by name."""
    leaving: Collection[str]
    """The ids of the hosts' nodes."""

    async def review(self) -> None:
        """Warns of data that would be lost, and shows the plan in a dry run or before the question.

        Raises Fail if the user declines, or if data would be lost and there is neither a prompt nor --yes.
        """
        lost: list[str] = []
        for membership in self.memberships.values():
            lost += await membership.chains_lost(self.leaving)
        if lost:
            print_notice(
                f"no other node can take over what only these hosts store. This will be lost: {', '.join(lost)}"
            )
        if self.scope.options["dry_run"]:
            for host in self.hosts:
                host.task.report(_plan_text(host))
                host.task.row |= {"dry_run": True, "plan": _plan_text(host)}
        elif needs_confirmation(self.scope) and self.hosts:
            with dialogue():
                for host in self.hosts:
                    host.task.report(_plan_text(host))
            if not ask_yes("continue?"):
                raise Fail(FAILED, "undeploy: not confirmed; nothing was changed")
        elif lost and not self.scope.options["yes"]:
            advice = "save a copy with `qd get NAME`, then run it again with --yes"
            raise Fail(FAILED, f"undeploy: nothing was changed; {advice}")

    async def run(self) -> None:
        """Drains the hosts, uninstalls their agents, and ends the membership of their nodes."""
        # Query this before the removal, while the meshes still have an agent that responds.
        has_other_hosts = {
            mesh: await membership.others_stay(self.leaving) for mesh, membership in self.memberships.items()
        }
        # This command may be connected to one of the hosts, so each step finishes on all hosts before the next begins.
        for step in (self._drain, self._uninstall, self._forget):
            remaining = [host for host in self.hosts if not host.task.status]
            await asyncio.gather(*(host.task.guarded(step(host)) for host in remaining))

        for mesh, membership in self.memberships.items():
            await self._sign_removal(membership, others_stay=has_other_hosts[mesh])
            if has_other_hosts[mesh]:
                await self._warn_of_own_keys(membership)
        for mesh in sorted(self.memberships):
            has_failed_host = any(host.task.status for host in self.hosts if host.mesh == mesh)
            if self._removed_from(mesh) and not has_other_hosts[mesh] and not has_failed_host:
                await self._end_monitoring(mesh)

    def _removed_from(self, mesh: str) -> list[InspectedHost]:
        return [host for host in self.hosts if host.mesh == mesh and host.task.row["result"] == "done"]

    async def _drain(self, host: InspectedHost) -> None:
        membership = self.memberships.get(host.mesh or "")
        if membership is None or host.node is None:
            return
        host.task.step = "drain"
        row = await membership.row(host.node)
        if row is None or host.installed["row"] is None:
            host.task.report(
                "its agent is not running, so files and logs that only this host stores were not moved"
            )
            return

        host.task.report("draining")
        deadline_ms = self.scope.options["deadline"] or DEFAULT_DRAIN_MS
        await host.leave(True)
        await membership.announce_end(host.node)
        remaining = await membership.drain(host.node, self.leaving, deadline_ms)
        if remaining:
            host.task.fail(
                f"not stopped or moved after {deadline_ms / 1000:g} s: {remaining}; nothing was removed, and the node "
                f"stays drained. To remove it anyway, run `qd kill {host.task.row['node']}`, then undeploy again"
            )
            await host.leave(False)

    async def _uninstall(self, host: InspectedHost) -> None:
        host.task.step = "remove"
        await host.remove()
        membership = self.memberships.get(host.mesh or "")
        if membership is not None and host.node is not None:
            await membership.remove_stored_host(host.node)

    async def _forget(self, host: InspectedHost) -> None:
        """Removes the host's node from the lists of the remaining hosts."""
        membership = self.memberships.get(host.mesh or "")
        if membership is not None and host.node is not None:
            host.task.step = "forget"
            reason = await membership.forget(host.node)
            if reason:
                name = host.task.row["node"]
                host.task.report(f"{name} is still listed as away: {reason}; run `qd forget {name}` later")
            # Remove the stored host again, because a response from another host may have added it back.
            await membership.remove_stored_host(host.node)
        host.task.end("done")

    async def _sign_removal(self, membership: MeshMembership, *, others_stay: bool) -> None:
        """Ends the uninstalled nodes' membership with a signed record. Fails their hosts if the mesh doesn't store it."""
        done = self._removed_from(membership.mesh)
        if not done:
            return
        # The original of a clone still runs with the same key.
        running = set()
        with log_and_ignore(logger, "listing the nodes", QuarterdeckError):
            running = {row.id for row in await membership.rows() if row.is_up}
        removed = {host: host.node for host in done if host.node and host.node not in running}
        if not removed:
            return
        problems = await Admissions(membership).remove(set(removed.values()), others_stay=others_stay)
        for host in removed if problems else ():
            host.task.step = "forget"
            host.task.fail(f"uninstalled, but a copy of its node key may still work: {'; '.join(problems)}")

    async def _warn_of_own_keys(self, membership: MeshMembership) -> None:
        """Warns of each removed host whose local operator key still has a role in the mesh."""
        keys = await membership.operator_rows(with_hosts=True)
        for host in self._removed_from(membership.mesh):
            fingerprint = own_key(host.installed["operators"])
            warn_of_leftover_key(self.scope, membership.mesh, host.name, fingerprint, keys, self.leaving)

    async def _end_monitoring(self, mesh: str) -> None:
        logger.debug("mesh %s has no hosts left; ending its monitoring by other meshes", mesh)
        failures = await self.memberships[mesh].end_watches()
        for watcher, reason in sorted(failures.items()):
            print_notice(
                f"mesh {watcher} may still monitor {mesh}: {reason}; run `qd meshes forget {mesh}` later"
            )
        if mesh in self.scope.home.meshes():
            print_notice(f"mesh {mesh} has no hosts left; its keys stay in {self.scope.home.mesh_dir(mesh)}")


def _plan_text(host: InspectedHost) -> str:
    return f"will drain {host.task.row['node'] or 'its node'}, then delete its service, code, state and keys"
