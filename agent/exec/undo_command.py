"""Runs the command that undoes an unconfirmed change. Also undoes expired changes if the agent fails to start."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import itertools
import logging
import secrets
from collections.abc import Iterable, Mapping
from pathlib import Path

from agent.exec.change_store import Change, ChangeStore
from agent.exec.remote_command import CommandExit, CommandRecord, RemoteCommand
from agent.process.event_log import wall_ms
from agent.process.masking import Source, mask_last_line, without_first_line
from agent.process.system.deadline import Clocks
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)


UNDO_WAIT_S = 60.0
"""Maximum wait for one undo before the next starts. A hanging undo must not keep operators locked out."""
OUTPUT_CHARS = 200
TAIL_BYTES = 16 * 1024
UNDO_COMMAND = "undo"
"""Name of the undo command's folder, inside the change's folder."""


def is_first_of_command(change: Change, pending: Iterable[Change]) -> bool:
    """Returns True if `change` is the oldest pending change of its command, such as a copy of several files.

    Changes are undone newest first, so this one is undone last. `pending` must be ordered oldest first.
    """
    for other in pending:
        if other.confirm_id == change.confirm_id:
            return other.op_id == change.op_id
    return False


def needs_reload(change: Change, pending: Iterable[Change], *, is_restored: bool) -> bool:
    """Returns True if undoing this file of a `qd copy` must rerun the copy's reload command (`--then`).

    For a copy of several files, the command runs only once, after the last file has been rolled back. For a single
    file, it runs only if the file `is_restored`.
    """
    return bool(change.undo) and is_first_of_command(change, pending) and (is_restored or change.more)


async def run_undo(store: ChangeStore, change: Change, variables: Mapping[str, str]) -> str:
    """Runs a change's undo command. Returns a description of its failure, or an empty string on success.

    If the previous agent process already started the command, waits for it, and restarts it if a reboot killed it.
    """
    folder = store.folder_of(change) / UNDO_COMMAND
    command = RemoteCommand.find(folder)
    ending = None if command is None else await command.wait()
    if command is None or ending is None or ending.status is None:
        if command is not None:
            logger.debug("change %s: restarting its interrupted undo command", change.op_id)
            command.delete()
        record = CommandRecord(
            f"{change.op_id}-undo", change.by, change.fingerprint, secrets.token_hex(16), wall_ms()
        )
        try:
            command = await RemoteCommand.start(folder, record, change.undo, variables)
        except Refused as error:
            return f"can't start: {error.sentence}"
        ending = await command.wait()
    if ending.status == 0:
        return ""
    return f"failed: {await _failure_text(command, ending)}"


async def _failure_text(command: RemoteCommand, ending: CommandExit) -> str:
    """Returns the exit status of a command, and the last line that it printed."""
    tail = b""
    async with contextlib.aclosing(command.output()) as pieces:
        async for piece in pieces:
            tail = (tail + piece.data)[-TAIL_BYTES:]
    is_truncated = len(tail) == TAIL_BYTES
    if is_truncated:
        tail = without_first_line(tail)
    last_line = mask_last_line(
        Source.UNDO_COMMAND, tail.decode(errors="backslashreplace"), max_chars=OUTPUT_CHARS
    )
    return f"exit {ending.status}: {last_line}" if last_line else f"exit {ending.status}"


async def undo_overdue(folder: Path) -> None:
    """Rolls back the changes in `folder` that weren't confirmed in time, when the agent fails to start.

    One of the changes may be the cause of that failure. Does nothing if the agent is running. The changes' records stay
    on disk, so that the agent logs the rollback once it starts.
    """
    node_folder = folder.parent
    with (
        log_and_ignore(logger, "undoing expired changes", OSError),
        (node_folder / "lock").open("rb") as lock,
    ):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        store = ChangeStore(folder)
        now = Clocks.read()
        variables = {
            "QD_NODE": node_folder.name,
            "QD_NODE_NAME": node_folder.name,
            "QD_MESH": node_folder.parent.name,
        }
        pending = store.load()
        to_undo = list(itertools.dropwhile(lambda change: change.deadline.left_ms(now), pending))
        for change in reversed(to_undo):
            with log_and_ignore(logger, "undoing a change", OSError):  # includes TimeoutError
                if change.file is None or needs_reload(
                    change, pending, is_restored=store.restore_file(change)
                ):
                    await asyncio.wait_for(run_undo(store, change, variables), UNDO_WAIT_S)
