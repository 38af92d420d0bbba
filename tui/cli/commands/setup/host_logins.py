"""Logs in at the hosts of one `qd deploy` or `qd undeploy`, and prints their results."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import click

from tui.cli.common import print_json, print_text
from tui.deploy.host_task import HostTask, gather_successful
from tui.exit_codes import OK, error_line
from tui.ops.scope import Scope

if TYPE_CHECKING:
    from tui.deploy.inspected_host import InspectedHost

DETOUR_S = 45
"""Time for `qd connect`, which may need an ssh login of its own."""
hosts_argument = click.argument("hosts", nargs=-1, required=True, metavar="[USER@]HOST...")


async def inspect_hosts(
    scope: Scope, tasks: Sequence[HostTask], stack: AsyncExitStack, *, removes: bool = False
) -> list[InspectedHost]:
    """Logs in at all hosts at the same time, gets sudo's password for those that need it, and inspects them. Returns those
    that haven't failed."""
    from tui.cli.commands.setup.sudo_password import SudoPasswords
    from tui.deploy.connected_host import ConnectedHost, probe_host
    from tui.deploy.inspected_host import InspectedHost
    from tui.deploy.service_choice import Request
    from tui.deploy.ssh_login import login

    passwords = SudoPasswords(scope.options["sudo_password_file"])
    meshes = [scope.mesh] if scope.mesh else scope.home.meshes()
    request = Request(meshes, removes, bool(scope.options.get("user_service")), passwords.available)
    turn = asyncio.Lock()

    async def log_in(task: HostTask) -> ConnectedHost:
        detour = () if removes else _detour(scope, task.row["host"])  # it would end with the agent
        ssh = await stack.enter_async_context(
            login(task.to, (*scope.options["ssh_option"], *task.ssh_options), task.report, turn, detour)
        )
        return await probe_host(task, ssh, request)

    met = await gather_successful(task.guarded(log_in(task)) for task in tasks)
    await passwords.unlock([host for host in met if host.needs_password])
    return await gather_successful(
        host.task.guarded(InspectedHost.inspect(host)) for host in met if not host.task.status
    )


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


def print_results(scope: Scope, tasks: Sequence[HostTask]) -> int:
    if scope.json:
        print_json([task.row for task in tasks])
    else:
        for task in tasks:
            if task.status:
                text = f"{task.row['host']}: {task.row['step']}: {task.row['reason']}"
                click.echo(error_line(text, task.status, "deploy"), err=True)
            elif task.row["result"]:
                row = task.row
                took_s = row["took_ms"] / 1000
                print_text(
                    f"{row['host']}  {row['node'] or '–'}  {row['result']}  {row['version'] or '–'}  {took_s:.1f} s"
                )
    return max((task.status for task in tasks), default=OK)
