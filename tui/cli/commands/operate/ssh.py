"""`qd ssh`, `qd connect`: a shell on a node's host, directly or through the mesh."""

import asyncio
import logging
import os
import threading

import click

from agent.protocol.lists.nodes import ListedNode
from discovery.errors import LocalError, Refused, Unreachable
from tui.cli.common import cancel_tasks, complete_node_names, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope
lazy from discovery.links import Tunnel
lazy from tui.client.all_nodes import list_all_nodes
lazy from tui.client.client import Client
lazy from tui.client.shells.container_shell import exec_command
lazy from tui.client.shells.host_shell import SshRoute, find_route, open_sshd_tunnel, route_of_deploy
lazy from tui.keys.known_hosts import KnownHosts
lazy from tui.ops.containers import find_container
lazy from tui.ops.sender import TargetResolver

logger = logging.getLogger(__name__)

LINGER_S = 2.0
"""Time to wait for remaining output after standard input has ended."""
CHUNK_BYTES = 64 * 2**10
READ_AHEAD_CHUNKS = 4
"""Maximum number of input chunks that wait to be sent."""


class SshCommand(QdCommand):
    """A command that accepts options before and directly after NODE. All later arguments are the remote command."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.allow_interspersed_args = False
        node_index = self._count_option_args(args)
        before = args[:node_index]
        after = args[node_index + 1 :]
        count = 0 if "--" in before else self._count_option_args(after)
        if count > len(after):
            args = [*before, *after]  # The last option lacks its value, which click reports.
        elif count:
            # Move these options in front of NODE, where click stops parsing options.
            options = [arg for arg in after[:count] if arg != "--"]
            args = [*before, *options, "--", args[node_index], *after[count:]]
        return super().parse_args(ctx, args)

    def _count_option_args(self, args: list[str]) -> int:
        """Returns the number of leading arguments that are options, their values, or a final `--`.

        The number exceeds `len(args)` if the last option lacks its value.
        """
        takes_value: set[str] = set()
        for param in self.params:
            if isinstance(param, click.Option) and not param.is_flag:
                takes_value.update(param.opts)

        index = 0
        while index < len(args) and args[index].startswith("-"):
            index += 2 if args[index] in takes_value else 1
            if index > len(args) or args[index - 1] == "--":
                break
        return index


@click.command(cls=SshCommand)
@click.argument("node", metavar="[USER@]NODE[/CONTAINER]", shell_complete=complete_node_names)
@click.argument("words", nargs=-1, metavar="[CMD]...", type=click.UNPROCESSED)
@scoped("ssh_option")
def ssh(scope: Scope, node: str, words: tuple[str, ...]) -> int:
    """Use your ssh client to open a shell or run CMD on a host or in a container.

    USER: defaults to the user that `qd deploy` logged in as. If the host isn't directly reachable, the connection is
    relayed through the mesh. The host's key is checked against the one that its agent reports.

    CONTAINER: your login runs `docker exec` or `podman exec`, with sudo if necessary.

    \b
    Examples:
      qd ssh root@web-1
      qd ssh web-1/shop-db-1
    """
    destination, slash, container = node.partition("/")
    user, _, name = destination.rpartition("@")
    container = container.removeprefix("container:")
    if slash and not container:
        raise Fail(USAGE, f"ssh {node}: no container name; use NODE/CONTAINER, or NODE for the host")
    route, container, engine = run_async(_find_destination(scope, name, container))
    options = list(scope.options["ssh_option"])
    if container:
        if not words and os.isatty(0):
            options.append("RequestTTY=yes")
        words = (exec_command(container, engine, words),)
    command = route.command(user, options, words)
    try:
        os.execvp(command[0], command)
    except OSError as error:
        raise LocalError(f"ssh: {error.strerror}; apt install openssh-client") from error


async def _find_destination(scope: Scope, text: str, container: str) -> tuple[SshRoute, str, str | None]:
    """Returns (ssh route to the host, container's full name, container engine). Without a container: (route, "", None)."""
    try:
        async with scope.resolver() as resolver:
            client, row = await _find_node(resolver, text)
            route = await find_route(client, row, scope.home, scope.operator_key)
            engine = None
            if container:
                container, engine = await find_container(client, row.id, row.name, container)
            return route, container, engine
    except Unreachable:
        hosts = [
            host
            for host in KnownHosts(scope.home).all()
            if host.name == text and scope.mesh in (None, host.mesh)
        ]
        if len(hosts) != 1 or hosts[0].login is None:
            raise
        logger.debug("no agent responds; using the login that `qd deploy` saved")
        return route_of_deploy(text, hosts[0].login), container, None


async def _find_node(resolver: TargetResolver, text: str) -> tuple[Client, ListedNode]:
    """Returns (client, row) for the named node, even if its agent is offline, because sshd may still be running."""
    try:
        target = await resolver.via_own_mesh(await resolver.resolve(text))
        if target.row is None:
            return target.client, ListedNode.decode({"id": target.id, "name": target.name})
        return target.client, target.row
    except Refused as error:
        if error.code != "gone":
            raise
        client = await resolver.primary_client()
        matches = [row for row in await list_all_nodes(client) if text in (row.name, row.id, row.host)]
        if len(matches) != 1:
            raise
        return client.for_mesh(matches[0].mesh), matches[0]


@click.command(cls=QdCommand)
@click.argument("node", metavar="NODE", shell_complete=complete_node_names)
@scoped(reach=("home", "via", "mesh", "operator_key"))
def connect(scope: Scope, node: str) -> None:
    """Connect standard input and output to the sshd of NODE's host, for ssh's ProxyCommand.

    \b
    Example:
      ssh -o ProxyCommand='qd connect %h' root@web-1
    """
    run_async(_connect(scope, node))


async def _connect(scope: Scope, text: str) -> None:
    async with scope.resolver() as resolver:
        target = await resolver.via_own_mesh(await resolver.resolve(text))
        tunnel = await open_sshd_tunnel(target.client, target.id)
        try:
            await _forward_stdio(tunnel)
        except Unreachable as error:
            raise Unreachable(
                f"{target.name}: the connection was lost because a relaying agent stopped; connect again"
            ) from error


async def _forward_stdio(tunnel: Tunnel) -> None:
    """Copies standard input to the tunnel and the tunnel to standard output, until the other side ends."""
    loop = asyncio.get_running_loop()
    input_chunks: asyncio.Queue[bytes] = asyncio.Queue(READ_AHEAD_CHUNKS)

    def read() -> None:
        """Queues standard input until EOF. Runs in a daemon thread, because a blocking read can't be cancelled."""
        data = b"-"
        while data:
            try:
                data = os.read(0, CHUNK_BYTES)
            except OSError:
                data = b""
            asyncio.run_coroutine_threadsafe(input_chunks.put(data), loop).result()

    async def send() -> None:
        while data := await input_chunks.get():
            await tunnel.write(data)

    async def receive() -> None:
        while data := await tunnel.read():
            rest = memoryview(data)
            while rest:
                rest = rest[os.write(1, rest) :]

    threading.Thread(target=read, daemon=True).start()
    send_task = loop.create_task(send())
    receive_task = loop.create_task(receive())
    try:
        await asyncio.wait({send_task, receive_task}, return_when=asyncio.FIRST_COMPLETED)
        if not receive_task.done():
            await asyncio.wait({receive_task}, timeout=LINGER_S)
        if receive_task.done():
            receive_task.result()
    finally:
        tunnel.close()
        await cancel_tasks("forwarding the connection", send_task, receive_task)
