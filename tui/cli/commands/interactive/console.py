"""`qd` and `qd console`: connect to an agent or start a console node, and run the full-screen console."""

from __future__ import annotations  # noqa: TID251

import asyncio
import base64
import contextlib
import gc
import logging
import os
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import click
import msgspec

from agent.system.files.folder_owner import is_agent_user
from agent.system.home import write_private
from agent.system.runtime.log_setup import enable_verbose_log, is_verbose
from tui.cli.commands.interactive.console_loop import run_console
from tui.cli.commands.interactive.first_start import DEPLOY_HINT, first_start, meshes_to_join
from tui.cli.common import is_terminal, scoped
from tui.cli.help_layout import QdCommand
from tui.exit_codes import USAGE, Fail
from tui.ops.op_result import OpResult
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.lists.nodes import ListedNode
lazy from agent.protocol.settings.config import custom_commands, read_section
lazy from agent.system.home import Home
lazy from tui.cli.commands.interactive.plain import run_plain_console
lazy from tui.cli.commands.interactive.splash import Splash
lazy from tui.client.attach import attach
lazy from tui.client.client import Client
lazy from tui.client.dial.host_agent import can_access_host_agent
lazy from tui.client.local.console_source import ConsoleSource
lazy from tui.client.local.spawner import Spawner
lazy from tui.client.meshes.attach_meshes import as_multi_mesh
lazy from tui.client.meshes.mesh_dialer import MeshDialer
lazy from tui.client.session import Connect
lazy from tui.client.shells.host_shell import shell_command
lazy from tui.console.app import QuarterdeckApp
lazy from tui.console.options import ConsoleOptions
lazy from tui.keys.known_hosts import KnownHosts
lazy from tui.keys.signers import Signer, allowed_roles, find_signer
lazy from tui.ops.sender import OpSender
lazy from tui.ops.spec_files import drafts_folder

logger = logging.getLogger(__name__)

GC_THRESHOLDS = (2_000, 2, 20)
"""Garbage collection thresholds for the console. With those of other commands, a pass takes 0.1 s in a large fleet.

Only a full collection frees closed dialogs, so the last number limits the console's memory.
"""
GC_DELAY_S = 2.0
THREAD_SWITCH_S = 0.001
"""The GIL switch interval. A key press crosses two threads, which each wait this long repeatedly if the loop is busy."""


@click.command(cls=QdCommand)
@click.argument("view", nargs=-1)
@scoped("attach", "read_only", "plain")
def console(scope: Scope, view: tuple[str, ...]) -> int:
    """Open the console, on VIEW if you name one.

    VIEW: a view and its filters, as `qd view --help` explains. `qd VIEW` does the same.

    The console shows all meshes that it can reach. With --mesh it starts with one of them; Esc then shows the others.

    The console logs in to each mesh with your key. If you have only one mesh, the console also joins it as a node of
    kind console, which runs no daemons. With --attach or --via, the console connects to that agent instead of
    joining.

    \b
    Example:
      qd console fleet state:degraded sort:-cpu
    """
    locator = " ".join(view)
    if not scope.json and (scope.options["plain"] or os.environ.get("TERM") == "dumb"):
        return run_plain_console(scope, locator)
    if scope.json or not (is_terminal(sys.stdin) and is_terminal(sys.stdout)):
        alternative = f"`qd view {shlex.quote(locator)}`" if view else "`qd status`, `qd nodes` or `qd view`"
        if not (scope.via or scope.home.meshes() or KnownHosts(scope.home).meshes()):
            alternative += f"; there is no mesh yet, so first {DEPLOY_HINT}"
        raise Fail(USAGE, f"console: needs a terminal; without one use {alternative}")
    os.environ.setdefault("ESCDELAY", "25")
    # On a read-only host, root's `qd` has become the agent's user, and can't start a node.
    can_start_node = not is_agent_user(os.geteuid())
    if scope.options["attach"] is None and scope.via is None and can_start_node:
        return _run_on_local_meshes(scope, locator)
    return run_console(_run_attached(scope, locator))


def _run_on_local_meshes(scope: Scope, locator: str) -> int:
    """Opens the console on the meshes that this user has configured, and returns the exit status.

    If there are none, connects to the agent deployed on this host if possible, or else offers first-time setup.
    """

    async def main(source: ConsoleSource) -> int:
        try:
            return await run_app(scope, source.connect, locator)
        finally:
            await source.stop()

    known_meshes = sorted(KnownHosts(scope.home).meshes(), key=lambda mesh: mesh != scope.mesh)
    joined_meshes = [scope.mesh] if scope.mesh in known_meshes else meshes_to_join(scope.home, scope.mesh)
    if not joined_meshes and not known_meshes:
        if can_access_host_agent():
            logger.debug("this home has no mesh; attaching to the host's agent")
            return run_console(_run_attached(scope, locator))
        return first_start(scope.home, partial(_run_on_local_meshes, locator=""))
    source = ConsoleSource(scope.home, scope.operator_key, joined_meshes, known_meshes)
    if not source.has_meshes:
        return run_console(_run_attached(scope, locator))
    source.start()
    return run_console(main(source))


async def _run_attached(scope: Scope, locator: str) -> int:
    notices: list[str] = []
    try:
        # The splash screen would hide the passphrase prompt.
        with contextlib.nullcontext() if key_has_passphrase(scope.home, scope.operator_key) else Splash():
            return await _attach_and_run(scope, locator, notices.append)
    finally:
        for line in notices:
            print_notice(line)


async def _attach_and_run(scope: Scope, locator: str, on_notice: Callable[[str], None]) -> int:
    connect_to_agent = partial(
        attach, scope.home, scope.via, scope.mesh, scope.operator_key, host=scope.options["attach"]
    )
    initial_client: Client | None = await connect_to_agent(print_line=on_notice)

    async def connect() -> Client:
        nonlocal initial_client
        if initial_client is not None and not initial_client.closed:
            client = initial_client
            initial_client = None
            return client
        return await connect_to_agent(print_line=lambda line: None)

    return await run_app(scope, connect, locator)


async def run_app(
    scope: Scope,
    connect: Connect,
    locator: str,
    customize: Callable[[ConsoleOptions], ConsoleOptions] | None = None,
) -> int:
    """Runs the console until the user quits, and returns the exit status.

    The screen opens without waiting for a connection. `customize` can replace the options before the start.
    """
    settings = read_section("console", scope.home.config)
    signer = LazySigner(scope.home, scope.operator_key)
    await signer.unlock()

    with Splash(), _deferred_garbage_collection():
        options = ConsoleOptions(
            locator=locator,
            mesh=scope.mesh,
            read_only=scope.options["read_only"],
            theme=settings["theme"],
            glyphs=settings["glyphs"],
            bell=settings["bell"],
            keys=settings["keys"],
            bookmarks=scope.home.config / "bookmarks",
            last_used_file=scope.home.state / "looked.at",
            drafts=drafts_folder(scope.home),
            home=scope.home,
            commands=custom_commands(scope.home.config),
            find_signer=signer.find,
            rights=signer.rights,
            spawner=Spawner(scope.home),
            shell_command=partial(_shell_command, scope),
        )
        if customize is not None:
            options = customize(options)
        app = QuarterdeckApp(partial(_connect_across, scope, connect), signer.send, options)
        sys.setswitchinterval(THREAD_SWITCH_S)
        with _verbose_log_in_file(scope.home.state / "console.log"):
            status = await app.run_async()
        return status if isinstance(status, int) else app.return_code or 0


@contextlib.contextmanager
def _deferred_garbage_collection() -> Iterator[None]:
    """Skips garbage collection during startup, which creates little garbage but many objects to scan."""

    def resume() -> None:
        gc.freeze()  # modules and widgets live until the exit, so later collections needn't scan them
        gc.set_threshold(*GC_THRESHOLDS)
        gc.enable()

    gc.disable()
    timer = asyncio.get_running_loop().call_later(GC_DELAY_S, resume)
    try:
        yield
    finally:
        timer.cancel()
        gc.enable()


@contextlib.contextmanager
def _verbose_log_in_file(path: Path) -> Iterator[None]:
    """Redirects the log of `qd -v` to a file during the block, because the console draws its screen on stderr."""
    if not is_verbose():
        yield
        return
    write_private(path, b"")
    with path.open("a", encoding="utf-8") as file:
        enable_verbose_log(file)
        try:
            yield
        finally:
            enable_verbose_log(sys.stderr)
            logger.info("the console's log is in %s", path)


async def _connect_across(scope: Scope, connect: Connect) -> Client:
    """Returns the console's client, which also connects to each discovered mesh that accepts the operator's key."""
    client = as_multi_mesh(await connect(), MeshDialer(scope.home, scope.operator_key))
    client.follows_directory = True
    return client


async def _shell_command(scope: Scope, client: Client, row: ListedNode, argv: Sequence[str]) -> list[str]:

    return await shell_command(scope.home, scope.operator_key, client, row, argv)


class LazySigner(msgspec.Struct):
    """Loads the operator's key on first use, so that loading the key doesn't delay the console's start."""

    home: Home
    operator_key: Path | None
    _signer: Signer | None = None

    async def unlock(self) -> None:
        """Prompts for the key's passphrase, if it has one. Must run before the console takes over the terminal."""
        if key_has_passphrase(self.home, self.operator_key):
            await self.find()

    async def send(
        self,
        client: Client,
        verb: str,
        target: str,
        args: Mapping[str, object],
        on_stage: Callable[[str], None],
    ) -> OpResult:
        """Signs and sends an op, and waits for its final result."""
        return await OpSender(client, await self.find()).act(verb, target, args, on_stage=on_stage)

    async def rights(self, client: Client, target: str) -> tuple[str, str] | None:
        """Returns the key's (role on the target node, role in that node's mesh), or None if the roles are unknown."""
        return await allowed_roles(await self.find(), client, target)

    async def find(self) -> Signer:
        """Returns the signer, loading it on the first call. Raises QuarterdeckError if no key is available."""
        if self._signer is None:
            self._signer = await find_signer(self.home, self.operator_key)
        return self._signer


def key_has_passphrase(home: Home, operator_key: Path | None) -> bool:
    """Returns True if the operator's private key has a passphrase. Reads the file without loading the SSH library."""
    try:
        text = (operator_key or home.operator_key_file).read_bytes()
    except OSError:
        return False
    if b"ENCRYPTED" in text:
        return True
    # An OpenSSH key names its key derivation function in the header of the encoded body.
    body = b"".join(line for line in text.splitlines() if not line.startswith(b"-"))
    try:
        return b"bcrypt" in base64.b64decode(body)[:64]
    except ValueError:
        return False
