"""Delivers reports from `qd heartbeat` to the agent on the same host.

Each agent whose spec has a heartbeat has a folder with a socket and a spool directory. A report is written to the
spool, and then sent to the socket. The spool works while the agent is down, and the socket works while the disk is
full. An agent listens on the socket before it reads the spool, so no report is missed.
"""

import contextlib
import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.system.clocks.host_time import LATEST_MS
from agent.system.home.home import Home
from agent.system.home.host_home import has_shared_folder
from agent.system.install.systemd_unit import HOME

SYSTEM_FOLDER = Path("/var/spool/quarterdeck")
"""Base of the system-wide agent's heartbeat folder. It is outside the agent's home, which is private."""
SOCKET = "socket"
SPOOL = "reports"
IN_USE = "in-use"
"""Name of a marker file that the agent creates. A folder without it was created while the agent was down."""
REPORT_MAX_BYTES = 64 * 1024
LINES_MAX = 20
LINE_MAX_CHARS = 200

type UnixMs = Annotated[int, Meta(ge=0, le=LATEST_MS)]


class Report(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A message that a monitored job has started or ended. Later versions of the agent must be able to read it."""

    name: str
    started_at_ms: UnixMs
    ended_at_ms: UnixMs | None = None
    took_ms: UnixMs | None = None
    """Duration of the run. None for a success that was reported without running a command."""
    status: Annotated[int, Meta(ge=-255, le=255)] = 0
    """The exit status, or minus the number of the signal."""
    lines: tuple[str, ...] = ()
    unended_ms: UnixMs | None = None
    """Unix start time of an earlier run of the job that is still in progress."""

    @property
    def file_name(self) -> str:
        """The name of this report's file in the spool folder, such as `backup.1000.success`.

        A new report overwrites an older one, so the spool holds at most one start, success and failure per job and
        user.
        """
        if self.ended_at_ms is None:
            kind = "start"
        else:
            kind = "failure" if self.status else "success"
        return f"{self.name}.{os.geteuid()}.{kind}"


class ReportResponse(msgspec.Struct, frozen=True):
    """The agent's response to a report: an error code and message, which are empty if the report was accepted."""

    code: str = ""
    sentence: str = ""


def last_lines(output: bytes) -> tuple[str, ...]:
    """Returns the last non-blank lines of a monitored command's output.

    Text before a carriage return is dropped, since a terminal would overwrite it. Long lines aren't shortened here: the
    agent masks secrets later, and wouldn't recognise a secret that was cut in half.
    """
    stripped = (line.rstrip() for line in reversed(output.split(b"\n")))
    newest_first = islice(filter(None, stripped), LINES_MAX)
    lines = [line.rpartition(b"\r")[2] for line in newest_first]
    return tuple(line.decode(errors="backslashreplace") for line in reversed(lines))


def heartbeat_folder(home: Home, node_folder: Path) -> Path:
    """Returns the folder with the heartbeat socket and spool of the node whose state is in `node_folder`."""
    if str(home.root) == HOME and has_shared_folder(SYSTEM_FOLDER, node_folder.stat().st_uid):
        return SYSTEM_FOLDER / node_folder.parent.name / node_folder.name
    return node_folder / "heartbeats"


@contextlib.contextmanager
def socket_path(folder: Path) -> Iterator[str]:
    """Yields a short path to the folder's socket, because Unix socket paths are limited to 107 bytes."""
    descriptor = os.open(folder, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}/{SOCKET}"
    finally:
        os.close(descriptor)
