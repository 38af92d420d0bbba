"""SSH console: starts the console, or a read-only `qd` command, for operators with a stock SSH client."""

import asyncio
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path

from agent.context.node_context import NodeContext
from agent.exec.ssh_console.console_process import ConsoleProcess, SessionInfo
from agent.protocol.restrictions import Effect, require_allowed
from agent.system.home import Home
from agent.system.home.spawn import agent_environment
from discovery.errors import Refused
from discovery.links import SessionHandler, StockSession
from discovery.member import addr_text

logger = logging.getLogger(__name__)


SESSIONS_MAX = 8
"""Maximum number of concurrent sessions. Each needs as much memory as a console."""
PROGRAM = "tui.cli.ssh_session"
NO_HOME = "/nonexistent"
"""Home directory of the console process. It does not exist, so the process finds no files there."""


class SshConsole:
    """Manages one node's SSH console sessions.

    `check_access` returns a refusal if a session's key has lost access, or else None.
    """

    def __init__(self, context: NodeContext, check_access: Callable[[StockSession], Refused | None]) -> None:
        self._context = context
        self._check_access = check_access
        self._processes: set[ConsoleProcess] = set()

    def start_session(self, session: StockSession) -> SessionHandler:
        """Starts the console process for an SSH session.

        Raises Refused if too many sessions are open (`busy`), the process can't start (`failed`), or this node doesn't
        permit SSH sessions.
        """
        require_allowed(self._context.name, self._context.settings.restriction, Effect.OPEN_SSH)
        self._processes = {process for process in self._processes if process.running}
        if len(self._processes) >= SESSIONS_MAX:
            logger.debug("refusing an ssh console session: %s are open", len(self._processes))
            reason = (
                f"{self._context.name} already has {len(self._processes)} ssh sessions; try again when "
                f"one has ended"
            )
            raise Refused("busy", reason)
        home = self._context.home
        private_folders = (home.config, home.state, *home.run_dirs, Path("~/.ssh").expanduser())
        info = SessionInfo(session.command, tuple(map(str, private_folders)))
        argv = [sys.executable, "-P", "-m", PROGRAM]
        try:
            process = ConsoleProcess(
                session, info, argv, self._environment(session), lambda: self._check_access(session)
            )
        except OSError as error:
            raise Refused(
                "failed", f"the console can't start on {self._context.name}: {error.strerror}"
            ) from error
        self._processes.add(process)
        client = {"addr": addr_text(session.addr), "key": session.login.fingerprint, "words": session.command}
        self._context.events.emit("visitor.came", **client)
        return process

    async def close(self) -> None:
        """Ends all sessions, with a message to each client that the agent is stopping."""
        name = self._context.name
        for process in self._processes:
            process.end(Refused("stopping", f"the agent of {name} is stopping; reconnect when it is back"))
        await asyncio.gather(*(process.wait_finished() for process in self._processes))

    def _environment(self, session: StockSession) -> dict[str, str]:
        """Returns the console process's environment, which inherits only the agent's module search path."""
        no_home = Path(NO_HOME)
        environment = {"LANG": "C.UTF-8", **session.environment, "HOME": NO_HOME, "PATH": os.defpath}
        environment |= {"TERM": session.terminal.kind if session.terminal is not None else "dumb"}
        environment |= {"PYTHONDONTWRITEBYTECODE": "1", "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
        if session.agent is not None:
            environment["SSH_AUTH_SOCK"] = session.agent
        return agent_environment(Home(no_home, no_home, no_home, None), environment)
