"""Logs in to the hosts of `qd deploy` and `qd undeploy`, and prints the result for each host."""

import asyncio
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack

import click

from tui.cli.common import is_terminal, print_json, print_text
from tui.cli.text_table import table
from tui.deploy.ssh.host_task import HostTask, gather_successful
from tui.exit_codes import OK, error_line
from tui.ops.scope import Scope
lazy from tui.cli.commands.setup.sudo_password import SudoPasswords
lazy from tui.client.shells.host_shell import mesh_tunnel_options
lazy from tui.deploy.hosts.connected_host import ConnectedHost, probe_host
lazy from tui.deploy.hosts.inspected_host import InspectedHost
lazy from tui.deploy.hosts.service_choice import Request
lazy from tui.deploy.ssh.ssh_login import login
lazy from tui.keys.known_hosts import KnownHosts

PROXY_TIMEOUT_S = 45
"""Connect timeout of ssh through `qd connect`, which may need an ssh login of its own."""
hosts_argument = click.argument("hosts", nargs=-1, required=True, metavar="[USER@]HOST...")


async def inspect_hosts(
    scope: Scope, tasks: Sequence[HostTask], stack: AsyncExitStack, *, removes: bool = False
) -> list[InspectedHost]:
    """Logs in to all hosts in parallel, obtains sudo passwords where necessary, and inspects the hosts.

    Returns the hosts that succeeded; failures are recorded in their tasks. `removes` is True for `qd undeploy`.
    """
    passwords = SudoPasswords(scope.options["sudo_password_file"])
    meshes = [scope.mesh] if scope.mesh else scope.home.meshes()
    request = Request(
        meshes,
        removes,
        bool(scope.options.get("user_service")),
        passwords.available,
        is_dry_run=scope.options["dry_run"],
    )
    prompt_lock = asyncio.Lock()

    async def log_in(task: HostTask) -> ConnectedHost:
        # A connection through the mesh would break when the host's agent is removed.
        proxy_options = () if removes else _proxy_options(scope, task.row["host"])
        ssh_options = (*scope.options["ssh_option"], *task.ssh_options)
        ssh = await stack.enter_async_context(
            login(task.to, ssh_options, task.report, prompt_lock, proxy_options)
        )
        return await probe_host(task, ssh, request)

    connected = await gather_successful(task.guarded(log_in(task)) for task in tasks)
    await passwords.unlock([host for host in connected if host.needs_password])
    return await gather_successful(
        host.task.guarded(InspectedHost.inspect(host)) for host in connected if not host.task.status
    )


def _proxy_options(scope: Scope, host_argument: str) -> tuple[str, ...]:
    """Returns ssh options that relay the login through the mesh, in case the host is behind NAT.

    Returns no options unless the argument names exactly one known host, whose mesh has another host to relay.
    """
    known_hosts = [
        host for host in KnownHosts(scope.home).all() if host.listed and scope.mesh in (None, host.mesh)
    ]
    matches = [
        host for host in known_hosts if host_argument == (host.login.host if host.login else host.name)
    ]
    if len(matches) != 1:
        return ()
    (target,) = matches
    if sum(host.mesh == target.mesh for host in known_hosts) < 2:
        return ()
    proxy = mesh_tunnel_options(target.id, ("--mesh", target.mesh), scope.home, scope.operator_key)
    return (*proxy, f"ConnectTimeout={PROXY_TIMEOUT_S}")


def print_results(scope: Scope, tasks: Sequence[HostTask]) -> int:
    """Prints the result for each host, and returns the exit status."""
    if scope.json:
        print_json([task.row for task in tasks])
    else:
        _print_table([task for task in tasks if task.row["result"] and not task.status])
        for task in tasks:
            if task.status:
                text = f"{task.row['host']}: {task.row['step']}: {task.row['reason']}"
                click.echo(error_line(text, task.status, "deploy"), err=True)
    return max((task.status for task in tasks), default=OK)


def _print_table(tasks: Sequence[HostTask]) -> None:
    """Prints a line per host. Only a terminal gets headings and alignment, because scripts may read the lines."""
    lines = []
    for task in tasks:
        row = task.row
        took = f"{row['took_ms'] / 1000:.1f} s"
        lines.append((row["host"], row["node"] or "–", row["result"], row["version"] or "–", took))
    if lines and is_terminal(sys.stdout):
        print_text(table(("HOST", "NODE", "RESULT", "VERSION", "TOOK>"), lines))
    else:
        for cells in lines:
            print_text("  ".join(cells))
