"""`qd undeploy`: removes hosts from a mesh, and the agent from them."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import click

from tui.cli.common import must_confirm, run, scoped
from tui.cli.host_logins import hosts_argument, inspect_hosts, print_results
from tui.cli.targets import require_names
from tui.deploy.host_task import HostTask, add_running_hosts, host_tasks
from tui.exit_codes import FAILED, USAGE, Fail
from tui.ops.scope import Scope, say

if TYPE_CHECKING:
    from tui.deploy.membership import MeshMembership

DRAIN_MS = 300_000


@click.command()
@hosts_argument
@scoped(
    *("ssh_option", "sudo_password_file", "deadline", "dry_run", "yes"),
    reach=("home", "mesh", "operator_key", "json"),
    mesh="Remove only nodes of this mesh.",
    yes="Don't ask for confirmation, and continue even if files or logs will be lost. Without a terminal (cron, scripts) "
    "and with --json it never asks, but stops if something would be lost.",
    deadline="How long the daemons may take to stop or move. Otherwise nothing is removed. Default: 5m.",
)
def undeploy(scope: Scope, hosts: tuple[str, ...]) -> int:
    """Remove Quarterdeck from HOSTs: drain their nodes, then delete the service, its code, state and keys.

    Anyone with root on a host could have copied the mesh's key. If you don't trust the host, run `qd rotate-key
    --retire 1s` afterwards.

    \b
    Example:
      qd undeploy root@web-1
    """
    require_names("undeploy", hosts)
    return run(_undeploy(scope, hosts))


async def _undeploy(scope: Scope, hosts: Sequence[str]) -> int:
    from tui.deploy.membership import MeshMembership

    works = host_tasks(hosts)
    async with AsyncExitStack() as stack:
        await inspect_hosts(scope, works, stack, removes=True)
        there = [work for work in works if work.host is not None]
        of_mesh: dict[str, MeshMembership] = {}
        for work in there:
            mesh = _mesh_of(work)
            if mesh is None and not work.host.stand["there"]:  # type: ignore[union-attr]
                _report_nothing(scope, work, {(other.row["node"], _mesh_of(other)) for other in works})
            elif mesh is not None and scope.mesh not in (None, mesh):
                work.fail(f"is in mesh {mesh}, not in {scope.mesh}", USAGE)
            elif mesh is not None and mesh not in of_mesh:
                of_mesh[mesh] = MeshMembership(scope, mesh)
                stack.push_async_callback(of_mesh[mesh].close)
                await add_running_hosts(there, of_mesh[mesh])
        there = [work for work in there if work.row["result"] is None]
        leaving = {work.host.node for work in there if work.host and work.host.node}
        lost = [name for mesh in of_mesh.values() for name in await mesh.lost(leaving)]
        if lost:
            say(
                f"no other node can take over what only these hosts store. This will be lost: {', '.join(lost)}"
            )
        for work in there if scope.more["dry_run"] or must_confirm(scope.more["yes"], scope.json) else ():
            plan = (
                f"will drain {work.row['node'] or 'its node'}, then delete its service, code, state and keys"
            )
            work.tell(plan)
            if scope.more["dry_run"]:
                work.row |= {"dry_run": True, "plan": plan}
        if scope.more["dry_run"]:
            return print_results(scope, works)
        if there and must_confirm(scope.more["yes"], scope.json):
            if not click.confirm("continue?", err=True):
                raise Fail(FAILED, "undeploy: not confirmed; nothing was changed")
        elif lost and not scope.more["yes"]:
            raise Fail(
                FAILED,
                "undeploy: nothing was changed; save a copy with `qd get NAME`, then run it again with --yes",
            )
        stay = {name: await mesh.others_stay(leaving) for name, mesh in of_mesh.items()}
        await _take_all_out(scope, there, of_mesh, leaving)
        for mesh in sorted({_mesh_of(work) or "" for work in there if work.row["result"] == "done"} - {""}):
            if stay[mesh] or any(work.status for work in there if _mesh_of(work) == mesh):
                say(
                    f"if somebody copied the key of {mesh} from there, it still works; "
                    f"`qd rotate-key --retire 1s --mesh {mesh}` replaces it"
                )
            elif mesh in scope.home.meshes():
                say(f"mesh {mesh} has no host any more; its keys stay in {scope.home.mesh_dir(mesh)}")
    return print_results(scope, works)


async def _take_all_out(
    scope: Scope, there: Sequence[HostTask], of_mesh: Mapping[str, MeshMembership], leaving: Collection[str]
) -> None:
    """Drains all hosts, removes them, and has those that stay forget them. One of them may be the host that answers this
    command, so each step ends on all hosts before the next one begins."""
    for step in (_drain, _remove, _forget):
        await asyncio.gather(
            *(
                work.guarded(step(scope, work, of_mesh.get(_mesh_of(work) or ""), leaving))
                for work in there
                if not work.status
            )
        )


def _report_nothing(scope: Scope, work: HostTask, meant: Collection[tuple[str | None, str | None]]) -> None:
    """Reports that the login user has no agent on the host. Names another user's agent that runs there and how to
    reach it, unless another argument means that one (`meant`: node and mesh)."""
    from tui.deploy.deploy_host import agent_text

    assert work.host is not None
    user, host = work.host.facts["user"], work.row["host"]
    for agent in work.host.stand["others"]:
        if (agent["node"], agent["mesh"]) in meant or scope.mesh not in (None, agent["mesh"]):
            continue
        how = f"as {agent['user']}, started by hand; stop it there"
        if agent["deployed"]:
            how = f"as {agent['user']}, not as {user}; `qd undeploy {agent['user']}@{host}` removes it"
        work.step = "look"
        work.fail(f"{agent_text(agent)} runs there {how}")
        return
    work.end("unchanged")
    work.tell("Quarterdeck is not installed there" + (f" for user {user}" if work.host.place.user else ""))


async def _drain(
    scope: Scope, work: HostTask, membership: MeshMembership | None, leaving: Collection[str]
) -> None:
    host = work.host
    assert host is not None
    if membership is not None and host.node is not None:
        work.step = "drain"
        row = await membership.row(host.node)
        if row is not None and host.stand["row"] is not None:
            work.tell("draining")
            deadline_ms = scope.more["deadline"] or DRAIN_MS
            await host.leave(True)
            if left := await membership.drained(host.node, leaving, deadline_ms):
                why = (
                    f"not stopped or moved after {deadline_ms / 1000:g} s: {left}; nothing was "
                    "removed, and the node stays drained"
                )
                work.fail(
                    f"{why}. To remove it with all that is left, run `qd kill {work.row['node']}`, then undeploy again"
                )
                await host.leave(False)
        else:
            work.tell("its agent does not run, so files and logs that only this host stores were not moved")


async def _remove(
    scope: Scope, work: HostTask, membership: MeshMembership | None, leaving: Collection[str]
) -> None:
    assert work.host is not None
    work.step = "remove"
    await work.host.remove()
    if membership is not None and work.host.node is not None:
        await membership.gone(work.host.node)


async def _forget(
    scope: Scope, work: HostTask, membership: MeshMembership | None, leaving: Collection[str]
) -> None:
    assert work.host is not None
    if membership is not None and work.host.node is not None:
        work.step = "forget"
        if why := await membership.forget(work.host.node):
            name = work.row["node"]
            work.tell(f"{name} is still listed as away: {why}; run `qd forget {name}` later")
    work.end("done")


def _mesh_of(work: HostTask) -> str | None:
    return str(work.host.record["mesh"]) if work.host and work.host.record else None
