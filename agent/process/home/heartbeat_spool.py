"""Carries reports from `qd heartbeat` to the agent of its host.

Each agent whose spec has a heartbeat keeps a folder with a socket and a spool. A report is first written to the spool, and
then sent to the socket: the file waits for an agent that is away, and the socket works while the disk is full. An agent
listens before it reads the spool, so no report falls between the two.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.process.home.home import Home
from agent.process.host_text import host_text
from agent.process.host_time import LATEST_MS
from agent.process.systemd_unit import HOME

SYSTEM_FOLDER = Path("/var/spool/quarterdeck")
"""Parent of the folder of the system's agent. It is outside that agent's home, which only root can enter."""
SOCKET, SPOOL = "socket", "reports"
IN_USE = "in-use"
"""File that the agent makes. A folder without it was made for a report while the agent was away."""
REPORT_MAX_BYTES = 64 * 1024
LINES_MAX = 20
LINE_MAX_CHARS = 200

UnixMs = Annotated[int, Meta(ge=0, le=LATEST_MS)]


class Report(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The start of a run, or its end. A `qd` of one version may leave it for an agent of the next."""

    name: str
    started_at_ms: UnixMs
    ended_at_ms: UnixMs | None = None
    took_ms: UnixMs | None = None
    """None for a success that was reported without a command."""
    status: Annotated[int, Meta(ge=-255, le=255)] = 0
    """The exit status, or minus the number of the signal."""
    lines: tuple[str, ...] = ()
    unended_ms: UnixMs | None = None
    """The start of an earlier run that still goes on."""

    @property
    def file_name(self) -> str:
        """Name of its file: the spool has one start, success and failure of each user, however long an agent is away."""
        kind = "start" if self.ended_at_ms is None else "failure" if self.status else "success"
        return f"{self.name}.{os.geteuid()}.{kind}"


class Answer(msgspec.Struct, frozen=True):
    """The code and the sentence of a refusal; empty for a report that is taken."""

    code: str = ""
    sentence: str = ""


def last_lines(output: bytes) -> tuple[str, ...]:
    """Returns the last lines that have text. Of a line that a progress bar has overwritten, the last form counts.

    The lines keep their length: only the agent knows the secrets, and it can't recognise half of one."""
    newest_first = islice(filter(None, map(bytes.rstrip, reversed(output.split(b"\n")))), LINES_MAX)
    lines = [line.rpartition(b"\r")[2] for line in newest_first]
    return tuple(host_text(line) for line in reversed(lines))


def heartbeat_folder(home: Home, node_folder: Path) -> Path:
    """Returns the folder of the node that has its state in `node_folder`."""
    if str(home.root) == HOME and node_folder.stat().st_uid == 0:
        return SYSTEM_FOLDER / node_folder.parent.name / node_folder.name
    return node_folder / "heartbeats"


@contextlib.contextmanager
def socket_path(folder: Path) -> Iterator[str]:
    """Yields a path of the folder's socket that is short enough for the kernel, which takes 107 bytes."""
    descriptor = os.open(folder, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}/{SOCKET}"
    finally:
        os.close(descriptor)
