"""SSH console: starts the console, or a read-only `qd` command, for operators with a stock SSH client."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable
from pathlib import Path

from agent.context.node_context import NodeContext
from agent.core.restrictions import Effect, require_allowed
from agent.exec.ssh_console.console_process import ConsoleProcess, SessionInfo
from agent.process.home import Home
from agent.process.home.spawn import agent_environment
from discovery.errors import Refused
from discovery.links import StockSession, VisitHandler
from discovery.member import addr_text

SESSIONS_MAX = 8
"""Most sessions at a time. Each needs as much memory as a console."""
PROGRAM = "tui.cli.ssh_session"
NO_HOME = "/nonexistent"
"""Home directory of the console process. It does not exist, so the process finds no files there."""


class SshConsole:
    """SSH sessions of one node. `judge(visit)` returns the reason why the client's key has lost its access, or None."""

    def __init__(self, context: NodeContext, check_access: Callable[[StockSession], Refused | None]) -> None:
        self._context = context
        self._check_access = check_access
        self._sessions: set[ConsoleProcess] = set()

    def start_session(self, visit: StockSession) -> VisitHandler:
        """Starts to serve a session. Refused `busy` or `failed`, or by the node's restriction."""
        require_allowed(self._context.name, self._context.settings.restriction, Effect.OPEN_SSH)
        self._sessions = {session for session in self._sessions if session.running}
        if len(self._sessions) >= SESSIONS_MAX:
            reason = (
                f"{self._context.name} already has {len(self._sessions)} ssh sessions; try again when "
                f"one has ended"
            )
            raise Refused("busy", reason)
        home = self._context.home
        private = (home.config, home.state, *home.run_dirs, Path("~/.ssh").expanduser())
        info = SessionInfo(visit.command, tuple(map(str, private)))
        command = [sys.executable, "-P", "-m", PROGRAM]
        try:
            session = ConsoleProcess(
                visit, info, command, self._environment(visit), lambda: self._check_access(visit)
            )
        except OSError as error:
            raise Refused(
                "failed", f"the console can't start on {self._context.name}: {error.strerror}"
            ) from error
        self._sessions.add(session)
        client = {"addr": addr_text(visit.addr), "key": visit.login.fingerprint, "words": visit.command}
        self._context.events.emit("visitor.came", **client)
        return session

    async def close(self) -> None:
        """Ends all sessions, and tells their clients why."""
        name = self._context.name
        for session in self._sessions:
            session.end(Refused("stopping", f"the agent of {name} is stopping; reconnect when it is back"))
        await asyncio.gather(*(session.wait_finished() for session in self._sessions))

    def _environment(self, visit: StockSession) -> dict[str, str]:
        """Environment of the console process. Of the agent's own only the path of its code is included."""
        no_home = Path(NO_HOME)
        environment = {"LANG": "C.UTF-8", **visit.environment, "HOME": NO_HOME, "PATH": os.defpath}
        environment |= {"TERM": visit.terminal.kind if visit.terminal is not None else "dumb"}
        environment |= {"PYTHONDONTWRITEBYTECODE": "1", "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
        if visit.agent is not None:
            environment["SSH_AUTH_SOCK"] = visit.agent
        return agent_environment(Home(no_home, no_home, no_home, None), environment)
