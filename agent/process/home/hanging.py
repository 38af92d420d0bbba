"""Nodes of a home whose process hangs: it runs, but answers nobody. Finds them and ends them."""

from __future__ import annotations

import contextlib
import os
import shlex
import socket
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

from agent.process.home.home import Home, RunEntry
from agent.process.home.spawn import open_log
from agent.process.process_id import stat_of
from discovery.errors import LocalError, Unreachable

if TYPE_CHECKING:
    import psutil

ANSWER_LIMIT_S = 5.0
"""An agent greets a new connection within this time, also on a busy host."""
END_LIMIT_S = 5.0
STOPPED = frozenset("Tt")
"""States of a process that was stopped by a signal or a debugger."""


class Hanging(Unreachable):
    """Raised when a node of this home hangs, so that its user can be asked."""

    def __init__(self, home: Home, entry: RunEntry) -> None:
        super().__init__(hanging_text(entry))
        self.home = home
        self.entry = entry


def is_hanging(entry: RunEntry, limit_s: float = ANSWER_LIMIT_S) -> bool:
    """Returns True if the node's process runs, but doesn't greet a new connection. Waits up to `limit_s`."""
    if is_stopped(entry) or not entry.alive():
        return entry.alive()
    try:
        with socket.create_connection(entry.host_port, limit_s) as connection:
            connection.recv(1)
    except TimeoutError:
        return True
    except OSError:
        return False
    return False


def is_stopped(entry: RunEntry) -> bool:
    """Returns True if the node's process was stopped, as by SIGSTOP or Ctrl+Z."""
    found = stat_of(entry.pid)
    return found is not None and found.state in STOPPED


def hanging_text(entry: RunEntry) -> str:
    """Returns the error text for a node that hangs, with the command that helps."""
    import psutil  # late: slow to import, and needed only when an agent hangs

    remedy = f"`qd spawn --mesh {entry.mesh} --name {entry.name}` kills and restarts it"
    if entry.ends_with_console:
        remedy = "close the console that started it"
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(entry.pid)
        if _is_managed(process, process.environ()):
            remedy = f"`kill -9 {entry.pid}` stops it, and its service restarts it"
    return f"{entry.name}: its process {entry.pid} is running but doesn't respond; {remedy}"


def end_and_start(
    entry: RunEntry, log: Path, *, goodbye_pipe: bool = False
) -> subprocess.Popen[bytes] | None:
    """Ends the process of a node that hangs, and starts the same command again. Its programs keep running meanwhile.

    Returns None where a service manager starts the agent again. LocalError if the process can't be ended, or
    belongs to a console. With `goodbye_pipe`, a node that had such a pipe gets a new one, and ends with the caller.
    """
    import psutil  # late: slow to import, and needed only when an agent hangs

    from agent.process.home.other_agents import is_agent

    if entry.ends_with_console:
        # Without its console's pipe, the new process would be a permanent node that accepts every command.
        raise LocalError(hanging_text(entry))
    try:
        process = psutil.Process(entry.pid)
        words, env, folder = process.cmdline(), process.environ(), process.cwd()
        if not entry.alive() or not is_agent(words):
            raise LocalError(f"{entry.name}: process {entry.pid} is no longer an agent; try again")
        managed = _is_managed(process, env)
        process.kill()
        process.wait(END_LIMIT_S)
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
    if managed:
        return None
    if words[-2:] == ["", ""]:  # the nursery pads the command line of a forked agent with empty arguments
        while not words[-1]:
            words.pop()
    if not goodbye_pipe:
        words = [word for word in words if word != "--stdin-goodbye"]
    try:
        with open_log(log) as out:
            return subprocess.Popen(
                words,
                stdin=subprocess.PIPE if goodbye_pipe else subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=out,
                env=env,
                cwd=folder,
                start_new_session=True,
            )
    except OSError as error:
        raise LocalError(
            f"{entry.name}: killed, but not restarted: {error.strerror}; start it with `{shlex.join(words)}`"
        ) from error


def _is_managed(process: psutil.Process, env: dict[str, str]) -> bool:
    """Returns True if systemd or the loop that `qd deploy` installs starts the agent again when it ends."""
    if "NOTIFY_SOCKET" in env:
        return True
    parent = process.parent()
    words = parent.cmdline() if parent is not None else []
    return words[:1] == ["/bin/sh"] and os.path.basename(words[-1]) == "keep"  # noqa: PTH119
