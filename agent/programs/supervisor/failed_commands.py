"""Stores the last output lines of failed `qd run` commands for a day, in files that only the agent can read."""

import contextlib
import logging
import os
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import msgspec

from agent.protocol.ops.message import is_op_id
from agent.protocol.rights import COMMAND_LOG_PREFIX
from agent.system.clocks.steady_clock import retention
from agent.system.files.disk_threads import write_later
from agent.system.files.small_files import write_file
from agent.text.masking import Source, mask
from discovery.error_log import log_and_ignore
from discovery.text import clean
from discovery.time_units import DAY_S

logger = logging.getLogger(__name__)

LOG_PREFIX = COMMAND_LOG_PREFIX
"""Prefix that turns a command's op id into a log name."""
FOLDER = "failed_commands"
RETENTION_S = DAY_S
COMMANDS_MAX = 100
LINES_MAX = 100
BYTES_MAX = 16 * 2**10
"""Maximum size of the stored output of one command."""


def save_output(node_folder: Path, op_id: str, output: bytes) -> None:
    """Saves the end of a failed command's output, with secrets masked.

    Disk errors are ignored, because the command is in the audit log anyway.
    """
    masked = mask(Source.FAILED_COMMAND, output.decode(errors="backslashreplace"))
    tail = masked.encode()[-BYTES_MAX:]
    lines = [
        clean(line.decode(errors="backslashreplace"), escape=True) for line in tail.splitlines()[-LINES_MAX:]
    ]
    if not lines:
        return
    with log_and_ignore(logger, "saving a failed command's output", OSError):
        folder = node_folder / FOLDER
        folder.mkdir(exist_ok=True, mode=0o700)
        write_file(folder / op_id, msgspec.json.encode(lines), durable=False)
    delete_old(node_folder)


def read_saved_output(node_folder: Path, op_id: str) -> Sequence[str]:
    """Returns the saved output lines of a failed command, or an empty list if they are missing or expired."""
    write_later(node_folder / FOLDER, partial(delete_old, node_folder))
    path = node_folder / FOLDER / op_id
    try:
        if not is_op_id(op_id) or time.time() - path.stat().st_mtime > RETENTION_S:
            return []
        return msgspec.json.decode(path.read_bytes(), type=list[str])
    except OSError, msgspec.MsgspecError:
        return []


def delete_old(node_folder: Path) -> None:
    """Deletes saved output that is older than a day, or beyond the newest COMMANDS_MAX commands."""
    # The folder doesn't exist until a command fails.
    with contextlib.suppress(OSError):
        files = sorted((entry.stat().st_mtime, entry.path) for entry in os.scandir(node_folder / FOLDER))
        for index, (written_s, path) in enumerate(files):
            if index < len(files) - COMMANDS_MAX or time.time() - written_s > retention(RETENTION_S):
                os.unlink(path)  # noqa: PTH108
