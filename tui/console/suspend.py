"""Gives the terminal to another program, such as a shell on a node's host, and restores the console afterwards.

The console keeps receiving fleet updates meanwhile.
"""

import asyncio
import contextlib
import logging
import os
import shlex
import signal
import termios
from collections.abc import Callable, Sequence

from textual.app import App, SuspendNotSupported
lazy import psutil

from agent.system.install.systemd_unit import NAME as UNIT
from agent.views.fleet.fleet_state import FleetChange
from agent.views.fleet.node_row import NodeRow
from discovery.error_log import log_and_continue, log_error
from discovery.errors import QuarterdeckError
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.messages import FleetChanged
from tui.console.overlays import Overlays
from tui.console.terminal.shutdown import exit_on_signal
lazy from tui.client.shells.container_shell import exec_command
lazy from tui.client.shells.foreground import run_in_terminal

logger = logging.getLogger(__name__)


SSH_FAILED = 255
"""ssh's exit status when ssh itself has failed."""
START = "sh -c " + shlex.quote(
    f"if [ -e /etc/systemd/system/{UNIT} ]; then "
    f'if [ "$(id -u)" = 0 ]; then systemctl start {UNIT}; else sudo systemctl start {UNIT}; fi; '
    f"else systemctl --user start {UNIT}; fi"
)
"""Starts the agent of a host that `qd deploy` has set up. The login shell may be fish or csh, which can't read this."""


def has_job_control() -> bool:
    """Returns True if an ancestor of this process is a shell that takes the terminal back when the process stops."""
    for parent in psutil.Process().parents():
        with contextlib.suppress(ProcessLookupError):
            if os.getpgid(parent.pid) != os.getpgrp():
                return os.getsid(parent.pid) == os.getsid(0)
    return False


class Suspend:
    """Suspends the screen while another program uses the terminal."""

    def __init__(self, ctx: ConsoleContext, app: App[int], overlays: Overlays) -> None:
        self.ctx = ctx
        self._app = app
        self._overlays = overlays
        self._task: asyncio.Task[None] | None = None

    def container_shell(self, host: NodeRow, container: str, engine: str | None) -> None:
        """Opens a shell in a container, through the operator's ssh login on its host."""
        try:
            self.shell([host], [exec_command(container, engine)], container)
        except QuarterdeckError as error:
            self.ctx.show_status(clean(str(error)), "error")

    def shell(self, rows: Sequence[NodeRow], argv: Sequence[str] = (), container: str = "") -> None:
        """Connects to each node's host in turn with the operator's ssh, to run `argv` or an interactive shell."""
        ctx = self.ctx
        if not rows:
            ctx.show_status("no shell: this row is on no host")
        elif ctx.options.shell_command is None:
            ctx.show_status("no shell in a console over ssh: use one on your own machine", "error")
        elif ctx.session.client is None:
            ctx.show_status("no agent connected: the host can't be reached now", "error")
        elif self._task is None or self._task.done():
            ctx.show_status(f"connecting to {', '.join(row.name for row in rows)}…")
            self._task = asyncio.create_task(self._connect_to_each(rows, argv, container))

    async def _connect_to_each(self, rows: Sequence[NodeRow], argv: Sequence[str], container: str) -> None:
        """Connects to the hosts in turn, then reports all results."""
        results: list[tuple[str, str]] = []
        for row in rows:
            result = await self._connect(row, argv, container)
            if result is None:
                return
            results.append(result)
        role = "error" if any(role == "error" for _, role in results) else "text"
        self.ctx.show_status("; ".join(text for text, _ in results), role)

    async def _connect(self, row: NodeRow, argv: Sequence[str], container: str) -> tuple[str, str] | None:
        """Runs ssh for one host. Returns (status message, text style), or None if the terminal is unavailable."""
        ctx = self.ctx
        assert ctx.options.shell_command is not None
        try:
            command = await ctx.options.shell_command(ctx.session.connected, row.fields, argv)
        except QuarterdeckError as error:
            return f"{row.name}: {clean(str(error))}", "error"
        except Exception as error:  # a bug here must not close the console
            log_error(logger, "preparing a shell", error)
            return f"{row.name}: {clean(f'{type(error).__name__}: {error}')}", "error"
        if not self._overlays.may_open(f"connection to {row.name} found"):
            return None
        status = await self.lend(command)
        if status is None:
            return None
        if status == SSH_FAILED:
            return f"{row.name}: ssh exited with an error: {ctx.key_of('shell')} tries again", "error"
        name = f"{row.name}/{container}" if container else row.name
        message = f"back from {name}"
        if status:
            message += f", exit status {status}"
        if status and container:  # the console has covered the engine's error message
            message += f"; if no shell opened, `qd ssh {name}` shows why"
        return message, "text"

    def pause(self) -> None:
        """Stops the console and its process group, and returns to the shell (Ctrl+Z)."""
        if not has_job_control():
            self.ctx.show_status("this console was not started from a shell: it can't be suspended")
            return
        with self._app.suspend():
            os.killpg(os.getpgrp(), signal.SIGTSTP)
        self.ctx.post(FleetChanged(FleetChange(full=True)))

    async def lend(self, command: Sequence[str]) -> int | None:
        """Hands the terminal to a program, and returns its exit status; None if the program couldn't be run."""
        try:
            return await self.run_suspended(lambda: run_in_terminal(command))
        except QuarterdeckError as error:
            self.ctx.show_status(clean(str(error)), "error")
            return None

    async def run_suspended[Result](self, function: Callable[[], Result]) -> Result | None:
        """Calls `function` in a thread while the screen is suspended. Returns None if the terminal is unavailable."""
        try:
            with self._app.suspend():
                # Textual doesn't resume if the block raises, so the result is read after the block.
                call = asyncio.create_task(asyncio.to_thread(function))
                await asyncio.wait([call])
            return call.result()
        except SuspendNotSupported:
            self.ctx.show_status("this terminal can't run another program", "error")
        except (termios.error, OSError) as error:
            # The hang-up went to the foreground program instead of the console.
            logger.debug("the terminal closed while suspended: %s", error)
            exit_on_signal(self._app, signal.SIGHUP)
        finally:
            with log_and_continue(logger, "redrawing the console"):
                self.ctx.post(FleetChanged(FleetChange(full=True)))
        return None
