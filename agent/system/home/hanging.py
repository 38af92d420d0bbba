"""Detects and restarts local nodes whose process is running but doesn't respond."""

import logging
import os
import shlex
import socket
import subprocess
from pathlib import Path

lazy import psutil

from agent.system.home.home import Home, RunEntry
from agent.system.home.spawn import open_log
from agent.system.processes.process_id import stat_of
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Unreachable
lazy from agent.system.home.other_agents import is_agent

logger = logging.getLogger(__name__)

BANNER_TIMEOUT_S = 5.0
"""Time within which an agent sends its SSH banner on a new connection, even on a busy host."""
KILL_TIMEOUT_S = 5.0
STOPPED = frozenset("Tt")
"""States of a process that was stopped by a signal or a debugger."""


class Hanging(Unreachable):
    """Raised when a local node is unresponsive. The caller can then offer to restart the node."""

    def __init__(self, home: Home, entry: RunEntry) -> None:
        super().__init__(hanging_text(entry))
        self.home = home
        self.entry = entry


def is_hanging(entry: RunEntry, timeout_s: float = BANNER_TIMEOUT_S) -> bool:
    """Returns True if the node's process exists, but is stopped or sends no SSH banner within `timeout_s`."""
    if is_stopped(entry) or not entry.alive():
        return entry.alive()
    try:
        with socket.create_connection(entry.host_port, timeout_s) as connection:
            connection.recv(1)
    except TimeoutError:
        logger.debug("node %s sent no banner in time", entry.name)
        return True
    except OSError as error:
        logger.debug("can't connect to node %s: %s", entry.name, type(error).__name__)
        return False
    return False


def is_stopped(entry: RunEntry) -> bool:
    """Returns True if the node's process was stopped, as by SIGSTOP or Ctrl+Z."""
    stat = stat_of(entry.pid)
    return stat is not None and stat.state in STOPPED


def hanging_text(entry: RunEntry) -> str:
    """Returns the error message for an unresponsive node, including how to restart it."""
    remedy = f"`qd spawn --mesh {entry.mesh} --name {entry.name}` kills and restarts it"
    if entry.ends_with_console:
        remedy = "close the console that started it"
    with log_and_ignore(logger, "inspecting an unresponsive agent", psutil.Error):
        process = psutil.Process(entry.pid)
        if _is_managed(process, process.environ()):
            remedy = f"`kill -9 {entry.pid}` stops it, and its service restarts it"
    return f"{entry.name}: its process {entry.pid} is running but doesn't respond; {remedy}"


def kill_and_restart(
    entry: RunEntry, log: Path, *, goodbye_pipe: bool = False
) -> subprocess.Popen[bytes] | None:
    """Kills an unresponsive node, and starts it again with the same command line. Its daemons keep running.

    Returns the new process, or None if a service manager will restart the agent. With `goodbye_pipe`, a node that ran
    with `--stdin-goodbye` gets a new stdin pipe, and so exits with the caller. Raises LocalError if the process can't
    be killed or belongs to a console.
    """
    if entry.ends_with_console:
        # Without its console's pipe, the new process would be a permanent node that accepts every command.
        raise LocalError(hanging_text(entry))
    try:
        process = psutil.Process(entry.pid)
        argv = process.cmdline()
        env = process.environ()
        folder = process.cwd()
        if not entry.alive() or not is_agent(argv):
            raise LocalError(f"{entry.name}: process {entry.pid} is no longer an agent; try again")
        is_managed = _is_managed(process, env)
        process.kill()
        process.wait(KILL_TIMEOUT_S)
    except psutil.AccessDenied as error:
        raise LocalError(
            f"{entry.name}: process {entry.pid} belongs to another user; run `sudo kill -9 {entry.pid}`"
        ) from error
    except psutil.TimeoutExpired as error:
        raise LocalError(
            f"{entry.name}: process {entry.pid} can't be killed: it is blocked on disk or network I/O; "
            "restart the host"
        ) from error
    except psutil.NoSuchProcess as error:
        raise LocalError(f"{entry.name}: process {entry.pid} has exited; try again") from error
    if is_managed:
        logger.debug("killed node %s, which its service manager will restart", entry.name)
        return None

    if not goodbye_pipe:
        argv = [argument for argument in argv if argument != "--stdin-goodbye"]
    try:
        with open_log(log) as out:
            return subprocess.Popen(
                argv,
                stdin=subprocess.PIPE if goodbye_pipe else subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=out,
                env=env,
                cwd=folder,
                start_new_session=True,
            )
    except OSError as error:
        raise LocalError(
            f"{entry.name}: killed, but not restarted: {error.strerror}; start it with `{shlex.join(argv)}`"
        ) from error


def _is_managed(process: psutil.Process, env: dict[str, str]) -> bool:
    """Returns True if systemd, or the shell loop that `qd deploy` installs, restarts the agent when it exits."""
    if "NOTIFY_SOCKET" in env:
        return True
    parent = process.parent()
    argv = parent.cmdline() if parent is not None else []
    return argv[:1] == ["/bin/sh"] and os.path.basename(argv[-1]) == "keep"  # noqa: PTH119
