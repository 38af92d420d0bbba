"""`qd undeploy`: removes hosts from a mesh, and the agent from them."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import click

from tui.cli.commands.setup.host_logins import hosts_argument, inspect_hosts, print_results
from tui.cli.common import must_confirm, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.targets import require_names
from tui.deploy.host_task import HostTask, host_tasks
from tui.exit_codes import FAILED, USAGE, Fail
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes

if TYPE_CHECKING:
    from tui.deploy.inspected_host import InspectedHost
    from tui.deploy.membership import MeshMembership

DRAIN_MS = 300_000


@click.command(cls=QdCommand)
@hosts_argument
@scoped(
    *("ssh_option", "sudo_password_file", "deadline", "dry_run", "yes"),
    reach=("home", "mesh", "operator_key", "json"),
    mesh="Remove only nodes of this mesh.",
    yes="Don't ask for confirmation, and continue even if files or logs will be lost. Without a terminal (cron, scripts) "
    "and with --json it never asks, but stops if something would be lost.",
    deadline="How long the daemons may take to stop or move. If they take longer, nothing is removed. Default: 5m.",
)
def undeploy(scope: Scope, hosts: tuple[str, ...]) -> int:
    """Uninstall Quarterdeck from HOSTs: drain their nodes, then delete the service, its code, state and keys.

    HOST: as for ssh, or the name of a node that this machine has deployed.

    Anyone with root on a host could have copied the mesh's key. If you don't trust the host, run `qd forget HOST
    --stolen` instead.

    \b
    Example:
      qd undeploy root@web-1
    """
    require_names("undeploy", hosts)
    return run_async(_undeploy(scope, hosts))


async def _undeploy(scope: Scope, hosts: Sequence[str]) -> int:
    from tui.deploy.membership import MeshMembership

    tasks = [_by_node_name(scope, task) for task in host_tasks(hosts)]
    async with AsyncExitStack() as stack:
        there = await inspect_hosts(scope, tasks, stack, removes=True)
        of_mesh: dict[str, MeshMembership] = {}
        for host in there:
            mesh = host.mesh
            if mesh is None and not host.installed["there"]:
                _report_nothing(scope, host, {(other.task.row["node"], other.mesh) for other in there})
            elif mesh is not None and scope.mesh not in (None, mesh):
                host.task.fail(f"is in mesh {mesh}, not in {scope.mesh}", USAGE)
            elif mesh is not None and mesh not in of_mesh:
                of_mesh[mesh] = MeshMembership(scope, mesh)
                stack.push_async_callback(of_mesh[mesh].close)
                await of_mesh[mesh].add_running_hosts(there)
        there = [host for host in there if host.task.row["result"] is None]
        leaving = {host.node for host in there if host.node}
        lost = [name for mesh in of_mesh.values() for name in await mesh.chains_lost(leaving)]
        if lost:
            print_notice(
                f"no other node can take over what only these hosts store. This will be lost: {', '.join(lost)}"
            )
        for host in (
            there if scope.options["dry_run"] or must_confirm(scope.options["yes"], scope.json) else ()
        ):
            plan = f"will drain {host.task.row['node'] or 'its node'}, then delete its service, code, state and keys"
            host.task.report(plan)
            if scope.options["dry_run"]:
                host.task.row |= {"dry_run": True, "plan": plan}
        if scope.options["dry_run"]:
            return print_results(scope, tasks)
        if there and must_confirm(scope.options["yes"], scope.json):
            if not ask_yes("continue?"):
                raise Fail(FAILED, "undeploy: not confirmed; nothing was changed")
        elif lost and not scope.options["yes"]:
            raise Fail(
                FAILED,
                "undeploy: nothing was changed; save a copy with `qd get NAME`, then run it again with --yes",
            )
        stay = {name: await mesh.others_stay(leaving) for name, mesh in of_mesh.items()}
        await _take_all_out(scope, there, of_mesh, leaving)
        for name, membership in of_mesh.items():
            if stay[name]:
                await _warn_of_own_keys(scope, there, membership, leaving)
        for mesh in sorted({host.mesh or "" for host in there if host.task.row["result"] == "done"} - {""}):
            if stay[mesh] or any(host.task.status for host in there if host.mesh == mesh):
                print_notice(
                    f"if anyone copied the key of {mesh} from there, it still works; "
                    f"`qd rotate-key --retire 1s --mesh {mesh}` replaces it"
                )
                continue
            await _end_watches(of_mesh[mesh])
            if mesh in scope.home.meshes():
                print_notice(f"mesh {mesh} has no hosts left; its keys stay in {scope.home.mesh_dir(mesh)}")
    return print_results(scope, tasks)


async def _warn_of_own_keys(
    scope: Scope, there: Sequence[InspectedHost], membership: MeshMembership, leaving: Collection[str]
) -> None:
    """Names the own keys of the mesh's removed hosts that still have a role."""
    from tui.deploy.access_warnings import warn_of_leftover_key
    from tui.deploy.lost_access import own_key

    keys = await membership.operator_rows(with_hosts=True)
    for host in there:
        if host.mesh == membership.mesh and host.task.row["result"] == "done":
            fingerprint = own_key(host.installed["operators"])
            warn_of_leftover_key(scope, membership.mesh, host.name, fingerprint, keys, leaving)


async def _end_watches(membership: MeshMembership) -> None:
    failures = await membership.end_watches()
    for watcher, reason in sorted(failures.items()):
        print_notice(
            f"mesh {watcher} may still monitor {membership.mesh}: {reason}; "
            f"run `qd meshes forget {membership.mesh}` later"
        )


def _by_node_name(scope: Scope, task: HostTask) -> HostTask:
    """Returns the task with the login that deployed a node, if the name of that node was typed."""
    from tui.keys.known_hosts import KnownHosts

    known = [host for host in KnownHosts(scope.home).all() if scope.mesh in (None, host.mesh)]
    named = [host.login for host in known if host.login and host.name == task.to]
    if len(named) != 1 or any(host.login and host.login.to == task.to for host in known):
        return task
    task.report(f"was deployed as {named[0].to}")
    return HostTask(named[0].to, ssh_options=named[0].options)


async def _take_all_out(
    scope: Scope,
    there: Sequence[InspectedHost],
    of_mesh: Mapping[str, MeshMembership],
    leaving: Collection[str],
) -> None:
    """Drains all hosts, removes them, and has those that stay forget them. One of them may be the host that answers this
    command, so each step ends on all hosts before the next one begins."""
    for step in (_drain, _remove, _forget):
        await asyncio.gather(
            *(
                host.task.guarded(step(scope, host, of_mesh.get(host.mesh or ""), leaving))
                for host in there
                if not host.task.status
            )
        )


def _report_nothing(
    scope: Scope, host: InspectedHost, meant: Collection[tuple[str | None, str | None]]
) -> None:
    """Reports that the login user has no agent on the host. Names another user's agent that runs there and how to
    reach it, unless another argument means that one (`meant`: node and mesh)."""
    from tui.deploy.inspected_host import agent_text

    user = host.facts["user"]
    for agent in host.installed["others"]:
        if (agent["node"], agent["mesh"]) in meant or scope.mesh not in (None, agent["mesh"]):
            continue
        how = f"as {agent['user']}, started manually; stop it there"
        if agent["deployed"]:
            how = f"as {agent['user']}, not as {user}; `qd undeploy {agent['user']}@{host.name}` removes it"
        host.task.step = "look"
        host.task.fail(f"{agent_text(agent)} runs there {how}")
        return
    host.task.end("unchanged")
    host.task.report("Quarterdeck is not installed there" + (f" for user {user}" if host.place.user else ""))


async def _drain(
    scope: Scope, host: InspectedHost, membership: MeshMembership | None, leaving: Collection[str]
) -> None:
    if membership is not None and host.node is not None:
        host.task.step = "drain"
        row = await membership.row(host.node)
        if row is not None and host.installed["row"] is not None:
            host.task.report("draining")
            deadline_ms = scope.options["deadline"] or DRAIN_MS
            await host.leave(True)
            await membership.announce_end(host.node)
            if left := await membership.drain(host.node, leaving, deadline_ms):
                why = (
                    f"not stopped or moved after {deadline_ms / 1000:g} s: {left}; nothing was "
                    "removed, and the node stays drained"
                )
                host.task.fail(
                    f"{why}. To remove it anyway, run `qd kill {host.task.row['node']}`, then undeploy again"
                )
                await host.leave(False)
        else:
            host.task.report(
                "its agent is not running, so files and logs that only this host stores were not moved"
            )


async def _remove(
    scope: Scope, host: InspectedHost, membership: MeshMembership | None, leaving: Collection[str]
) -> None:
    host.task.step = "remove"
    await host.remove()
    if membership is not None and host.node is not None:
        await membership.remove_stored_host(host.node)


async def _forget(
    scope: Scope, host: InspectedHost, membership: MeshMembership | None, leaving: Collection[str]
) -> None:
    if membership is not None and host.node is not None:
        host.task.step = "forget"
        if why := await membership.forget(host.node):
            name = host.task.row["node"]
            host.task.report(f"{name} is still listed as away: {why}; run `qd forget {name}` later")
        # Again, because a host that responded in the meantime still listed the node.
        await membership.remove_stored_host(host.node)
    host.task.end("done")
