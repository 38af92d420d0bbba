"""Runs the command that undoes an unconfirmed change, also for an agent that can't start."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import itertools
import secrets
from collections.abc import Iterable, Mapping
from pathlib import Path

from agent.exec.change_store import Change, ChangeStore
from agent.exec.remote_command import CommandRecord, Ending, RemoteCommand
from agent.process.event_log import wall_ms
from agent.process.host_text import host_text
from agent.process.masking import Source, mask_last_line, without_first_line
from agent.process.system.deadline import Clocks
from discovery.errors import Refused

LATER_UNDO_S = 60.0
"""Time for which an undo waits for that of a later change. One that hangs must not keep the host locked."""
OUTPUT_CHARS = 200
TAIL_BYTES = 16 * 1024
UNDO_COMMAND = "undo"
"""Folder of the running undo command, within that of its change."""


def is_first(change: Change, waiting: Iterable[Change]) -> bool:
    """Returns True for the first change that a command made, which is undone last. `waiting` has the oldest first."""
    return (
        next((each.op_id for each in waiting if each.confirm_id == change.confirm_id), None) == change.op_id
    )


def needs_reload(change: Change, waiting: Iterable[Change], *, is_back: bool) -> bool:
    """Returns True if the command of `--then` follows this file: when all files that were copied together are back."""
    return bool(change.undo) and is_first(change, waiting) and (is_back or change.more)


async def run_undo(store: ChangeStore, change: Change, variables: Mapping[str, str]) -> str:
    """Runs the program of a change, and returns how it failed; empty if it didn't. One that the last agent started is
    waited for, and started again if its host was restarted meanwhile."""
    folder = store.place_of(change) / UNDO_COMMAND
    command = RemoteCommand.find(folder)
    ending = None if command is None else await command.wait()
    if command is None or ending is None or ending.status is None:
        if command is not None:
            command.delete()
        record = CommandRecord(
            f"{change.op_id}-undo", change.by, change.fingerprint, secrets.token_hex(16), wall_ms()
        )
        try:
            command = await RemoteCommand.start(folder, record, change.undo, variables)
        except Refused as error:
            return f"can't start: {error.sentence}"
        ending = await command.wait()
    return "" if ending.status == 0 else f"failed: {await _failure(command, ending)}"


async def _failure(command: RemoteCommand, ending: Ending) -> str:
    """Returns the exit status of a command, and the last line that it printed."""
    tail = b""
    async with contextlib.aclosing(command.output()) as pieces:
        async for piece in pieces:
            tail = (tail + piece.data)[-TAIL_BYTES:]
    is_truncated = len(tail) == TAIL_BYTES
    if is_truncated:
        tail = without_first_line(tail)
    last = mask_last_line(Source.UNDO_COMMAND, host_text(tail), max_chars=OUTPUT_CHARS)
    return f"exit {ending.status}{f': {last}' if last else ''}"


async def undo_overdue(folder: Path) -> None:
    """Undoes the changes in this folder whose time is over, unless their node runs. One of them may be why it can't start.

    They stay on disk. The next agent that starts finds the work done, and records it."""
    node = folder.parent
    with contextlib.suppress(OSError), (node / "lock").open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        store, now = ChangeStore(folder), Clocks.read()
        variables = {"QD_NODE": node.name, "QD_NODE_NAME": node.name, "QD_MESH": node.parent.name}
        waiting = store.load()
        for change in reversed([*itertools.dropwhile(lambda each: each.deadline.left_ms(now), waiting)]):
            with contextlib.suppress(OSError):  # a timeout is one, too
                if change.file is None or needs_reload(change, waiting, is_back=store.restore_file(change)):
                    await asyncio.wait_for(run_undo(store, change, variables), LATER_UNDO_S)
