"""Logs in at the hosts of one `qd deploy` or `qd undeploy`, and prints their results."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import click

from tui.cli.common import document, out
from tui.deploy.host_task import HostTask
from tui.exit_codes import OK, error_line
from tui.ops.scope import Scope

if TYPE_CHECKING:
    from tui.deploy.deploy_host import DeployHost

DETOUR_S = 45
"""Time for `qd connect`, which may need an ssh login of its own."""
hosts_argument = click.argument("hosts", nargs=-1, required=True, metavar="[USER@]HOST...")


async def inspect_hosts(
    scope: Scope, works: Sequence[HostTask], stack: AsyncExitStack, *, removes: bool = False
) -> None:
    """Logs in at all hosts at the same time, gets sudo's password for those that need it, and inspects them. A host that
    has failed has no `host`."""
    from tui.cli.sudo_password import SudoPasswords
    from tui.deploy.deploy_host import DeployHost
    from tui.deploy.service_choice import Request
    from tui.deploy.ssh_login import login

    passwords = SudoPasswords(scope.more["sudo_password_file"])
    meshes = [scope.mesh] if scope.mesh else scope.home.meshes()
    request = Request(meshes, removes, bool(scope.more.get("user_service")), passwords.available)
    turn = asyncio.Lock()

    async def meet(work: HostTask) -> None:
        detour = () if removes else _detour(scope, work.row["host"])  # it would end with the agent
        ssh = await stack.enter_async_context(
            login(work.to, scope.more["ssh_option"], work.tell, turn, detour)
        )
        work.step = "look"
        work.host = await DeployHost.met(work.row["host"], ssh, request)

    async def inspect(work: HostTask, host: DeployHost) -> None:
        await host.inspect()
        work.row |= {"version": host.number, "node": (host.record or {}).get("name")}

    await asyncio.gather(*(work.guarded(meet(work)) for work in works))
    await passwords.unlock([work for work in works if work.host and work.host.needs_password])
    await asyncio.gather(
        *(work.guarded(inspect(work, work.host)) for work in works if work.host and not work.status)
    )
    for work in works:
        if work.status:
            work.host = None


def _detour(scope: Scope, typed: str) -> tuple[str, ...]:
    """Returns the ssh options that lead to a member behind NAT through the other hosts; none for any other host."""
    from tui.client.host_shell import through_mesh
    from tui.keys.known_hosts import KnownHosts

    known = [host for host in KnownHosts(scope.home).all() if host.listed and scope.mesh in (None, host.mesh)]
    meant = [host for host in known if typed == (host.login.host if host.login else host.name)]
    if len(meant) != 1 or sum(host.mesh == meant[0].mesh for host in known) < 2:
        return ()
    proxy = through_mesh(meant[0].id, ("--mesh", meant[0].mesh), scope.home, scope.operator_key)
    return (*proxy, f"ConnectTimeout={DETOUR_S}")


def print_results(scope: Scope, works: Sequence[HostTask]) -> int:
    if scope.json:
        document([work.row for work in works])
    else:
        for work in works:
            if work.status:
                text = f"{work.row['host']}: {work.row['step']}: {work.row['reason']}"
                click.echo(error_line(text, work.status, "deploy"), err=True)
            elif work.row["result"]:
                row = work.row
                took_s = row["took_ms"] / 1000
                out(
                    f"{row['host']}  {row['node'] or '–'}  {row['result']}  {row['version'] or '–'}  {took_s:.1f} s"
                )
    return max((work.status for work in works), default=OK)
