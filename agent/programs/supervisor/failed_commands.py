"""The last lines that failed commands of `qd run` printed. Their host keeps them for a day, readable for its agent alone."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import msgspec

from agent.core.ops.message import is_op_id
from agent.core.rights import COMMAND_LOG_PREFIX
from agent.host.log_query import escape_controls
from agent.process.host_text import host_text
from agent.process.masking import Source, mask
from agent.process.system.disk_threads import write_later
from agent.process.system.small_files import write_file

LOG_PREFIX = COMMAND_LOG_PREFIX
"""Stands before the id of a command where the name of a log is expected."""
FOLDER = "failed_commands"
KEPT_S = 24 * 3600
COMMANDS_MAX = 100
LINES_MAX, BYTES_MAX = 100, 16 * 2**10
"""Limits for the output that is kept of one command."""


def keep_lines(node_folder: Path, op_id: str, output: bytes) -> None:
    """Keeps the end of what a command has printed. An OSError is ignored: the command is on record all the same."""
    masked = mask(Source.FAILED_COMMAND, host_text(output))
    tail = masked.encode()[-BYTES_MAX:]
    lines = [escape_controls(host_text(line)) for line in tail.splitlines()[-LINES_MAX:]]
    if not lines:
        return
    with contextlib.suppress(OSError):
        folder = node_folder / FOLDER
        folder.mkdir(exist_ok=True, mode=0o700)
        write_file(folder / op_id, msgspec.json.encode(lines), durable=False)
    delete_old(node_folder)


def kept_lines(node_folder: Path, op_id: str) -> Sequence[str]:
    """Returns the lines of a command; empty if none are kept."""
    write_later(node_folder / FOLDER, partial(delete_old, node_folder))
    path = node_folder / FOLDER / op_id
    try:
        if not is_op_id(op_id) or time.time() - path.stat().st_mtime > KEPT_S:
            return []
        return msgspec.json.decode(path.read_bytes(), type=list[str])
    except (OSError, msgspec.MsgspecError):
        return []


def delete_old(node_folder: Path) -> None:
    """Deletes what is older than a day, and all but the newest commands."""
    with contextlib.suppress(OSError):
        files = sorted((entry.stat().st_mtime, entry.path) for entry in os.scandir(node_folder / FOLDER))
        for at, (written_s, path) in enumerate(files):
            if at < len(files) - COMMANDS_MAX or time.time() - written_s > KEPT_S:
                os.unlink(path)  # noqa: PTH108
