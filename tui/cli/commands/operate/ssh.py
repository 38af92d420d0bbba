"""`qd ssh`, `qd connect`: a shell on a node's host, directly or through the mesh."""

from __future__ import annotations

import asyncio
import os
import threading
from typing import TYPE_CHECKING

import click

from agent.core.lists.nodes import ListedNode, decode_node
from discovery.errors import LocalError, Refused, Unreachable
from tui.cli.common import cancel_tasks, complete_node_names, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from discovery.links import Tunnel
    from tui.client.client import Client
    from tui.client.host_shell import SshRoute
    from tui.ops.sender import TargetResolver

LINGER_S = 2.0
"""After the input has ended, output is awaited for this long."""
PIECE_BYTES = 64 * 2**10
AHEAD = 4
"""Chunks of input that are read before the first one is sent."""


class OptionsFirst(QdCommand):
    """Takes options before the first word or right behind it. From the second word on everything belongs to the remote
    command."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.allow_interspersed_args = False
        first = self._options(args)
        behind = args[first + 1 :]
        if "--" not in args[:first] and (count := self._options(behind)):
            options = [word for word in behind[:count] if word != "--"]
            args = [*args[:first], *options, "--", args[first], *behind[count:]]
        return super().parse_args(ctx, args)

    def _options(self, args: list[str]) -> int:
        """Returns the number of words that the leading options take, with `--`."""
        valued = {
            name for p in self.params if isinstance(p, click.Option) and not p.is_flag for name in p.opts
        }
        at = 0
        while at < len(args) and args[at].startswith("-"):
            at += 2 if args[at] in valued else 1
            if args[at - 1] == "--":
                break
        return min(at, len(args))


@click.command(cls=OptionsFirst)
@click.argument("node", metavar="[USER@]NODE[/CONTAINER]", shell_complete=complete_node_names)
@click.argument("words", nargs=-1, metavar="[CMD]...", type=click.UNPROCESSED)
@scoped("ssh_option")
def ssh(scope: Scope, node: str, words: tuple[str, ...]) -> int:
    """Open a shell on the host of NODE or in a container, or run CMD there, with your own ssh.

    USER: defaults to the user that `qd deploy` logged in as. If the host isn't directly reachable, the connection is
    relayed through the mesh. The host's key is checked against the one that its agent reports.

    CONTAINER: your login runs `docker exec` or `podman exec`, with sudo if necessary.

    \b
    Examples:
      qd ssh root@web-1
      qd ssh web-1/shop-db-1
    """
    from tui.client.container_shell import exec_command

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
    """Returns the ssh route to a node's host, and the full name and the engine of `container` if one is given."""
    from tui.client.host_shell import find_route, route_of_deploy
    from tui.keys.known_hosts import KnownHosts
    from tui.ops.containers import find_container
    from tui.ops.sender import TargetResolver

    try:
        async with TargetResolver(
            scope.home, scope.via, scope.mesh, scope.operator_key, print_notice
        ) as resolver:
            client, row = await _row(resolver, text)
            route = await find_route(client, row, scope.home, scope.operator_key)
            engine = None
            if container:
                container, engine = await find_container(client, row.id, row.name, container)
            return route, container, engine
    except Unreachable:
        named = [h for h in KnownHosts(scope.home).all() if h.name == text and scope.mesh in (None, h.mesh)]
        if len(named) != 1 or named[0].login is None:
            raise
        return route_of_deploy(text, named[0].login), container, None


async def _row(resolver: TargetResolver, text: str) -> tuple[Client, ListedNode]:
    """Returns the row of the node, even of a missing one: its host may be up."""
    from tui.client.all_nodes import list_all_nodes

    try:
        target = await resolver.near(await resolver.resolve(text))
        if target.row is None:
            return target.client, decode_node({"id": target.id, "name": target.name})
        return target.client, target.row
    except Refused as error:
        if error.code != "gone":
            raise
        client = await resolver.first()
        found = [row for row in await list_all_nodes(client) if text in (row.name, row.id, row.host)]
        if len(found) != 1:
            raise
        return client.for_mesh(found[0].mesh), found[0]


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
    from tui.client.host_shell import stream_to
    from tui.ops.sender import TargetResolver

    async with TargetResolver(
        scope.home, scope.via, scope.mesh, scope.operator_key, print_notice
    ) as resolver:
        target = await resolver.near(await resolver.resolve(text))
        tunnel = await stream_to(target.client, target.id)
        try:
            await _carry(tunnel)
        except Unreachable as error:
            raise Unreachable(
                f"{target.name}: the connection was lost because a relaying agent stopped; connect again"
            ) from error


async def _carry(tunnel: Tunnel) -> None:
    """Copies standard input to the tunnel and the tunnel to standard output, until the other side ends."""
    loop = asyncio.get_running_loop()
    typed: asyncio.Queue[bytes] = asyncio.Queue(AHEAD)

    def read() -> None:
        """In a thread that nobody waits for: a read of standard input ends when it wants to."""
        data = b"-"
        while data:
            try:
                data = os.read(0, PIECE_BYTES)
            except OSError:
                data = b""
            asyncio.run_coroutine_threadsafe(typed.put(data), loop).result()

    async def send() -> None:
        while data := await typed.get():
            await tunnel.write(data)

    async def receive() -> None:
        while data := await tunnel.read():
            rest = memoryview(data)
            while rest:
                rest = rest[os.write(1, rest) :]

    threading.Thread(target=read, daemon=True).start()
    sending, receiving = loop.create_task(send()), loop.create_task(receive())
    try:
        await asyncio.wait({sending, receiving}, return_when=asyncio.FIRST_COMPLETED)
        if not receiving.done():
            await asyncio.wait({receiving}, timeout=LINGER_S)
        if receiving.done():
            receiving.result()
    finally:
        tunnel.close()
        await cancel_tasks("forwarding the connection", sending, receiving)
