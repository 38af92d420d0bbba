"""Runs the command that undoes an unconfirmed change. Also undoes expired changes if the agent fails to start."""

import asyncio
import contextlib
import fcntl
import itertools
import logging
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

from agent.exec.change_store import Change, ChangeStore
from agent.exec.remote_command import CommandExit, CommandRecord, RemoteCommand
from agent.exec.running_commands import FOLDER as COMMANDS
from agent.system.clocks.deadline import Clocks
from agent.system.runtime.event_log import wall_ms
from agent.text.masking import Source, mask_last_line, without_first_line
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)


UNDO_WAIT_S = 60.0
"""Maximum wait for one undo before the next starts. A hanging undo must not keep operators locked out."""
OUTPUT_CHARS = 200
TAIL_BYTES = 16 * 1024


def needs_undo_command(change: Change, left_alone: Sequence[str]) -> bool:
    """Returns True if the change has an undo command, unless the change is a copy and none of its files was restored."""
    return bool(change.undo) and not (left_alone and len(left_alone) == len(change.files))


async def run_undo(
    store: ChangeStore, change: Change, variables: Mapping[str, str], step: str = "undo"
) -> str:
    """Runs a change's undo command. Returns a description of its failure, or an empty string on success.

    If the previous agent process already started the command, waits for it. If a reboot killed the command, restarts
    it, but only once, because the command itself may have caused the reboot. `step` names the folder of this run,
    inside the change's folder.
    """
    for name in (step, f"{step}-again"):
        folder = store.folder_of(change) / name
        record = CommandRecord(
            f"{change.op_id}-{name}", change.by, change.fingerprint, secrets.token_hex(16), wall_ms()
        )
        started_earlier = RemoteCommand.find(folder)
        try:
            command = started_earlier or await RemoteCommand.start(folder, record, change.undo, variables)
        except Refused as error:
            return f"can't start: {error.sentence}"
        ending = await command.wait()
        if ending.status is not None or started_earlier is None:
            break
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
    """Rolls back the changes in `folder` that weren't confirmed in time or have failed, when the agent fails to start.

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
        changes = store.load()
        provisional = (change for change in changes if change.confirm_id)
        expired = list(itertools.dropwhile(lambda change: change.deadline.left_ms(now), provisional))
        for change in reversed(changes):
            if change not in expired and not _has_failed(change, node_folder):
                continue
            with log_and_ignore(logger, "undoing a change", OSError):  # includes TimeoutError
                if needs_undo_command(change, store.restore_files(change)):
                    await asyncio.wait_for(run_undo(store, change, variables), UNDO_WAIT_S)


def _has_failed(change: Change, node_folder: Path) -> bool:
    """Returns True if the change is a copy whose `--then` command has exited with an error."""
    command = RemoteCommand.find(node_folder / COMMANDS / change.op_id) if change.in_progress else None
    ending = command and command.read_ending()
    return bool(ending and ending.status)
