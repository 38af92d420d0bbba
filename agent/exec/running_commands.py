"""The commands of one node: those that run, also since before the agent was started, and those that ended a moment ago.

A command ends with the client that waits for it. When the agent of this host or one on the way to the client ends instead,
the command goes on, and the client comes back to read on. The result is recorded in either case.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import os
import secrets
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

from agent.context.node_context import NodeContext
from agent.core.api.commands import ExecItem
from agent.core.ops.exec_args import CopyArgs, RunArgs
from agent.core.rights import CARRIERS
from agent.mesh.access.authorization import AuthorizedOp
from agent.mesh.access.processor import OpProcessor
from agent.process.event_log import wall_ms
from agent.process.shutdown import Shutdown
from agent.process.system.disk_threads import run_on_disk
from agent.process.tasks import Tasks, report_errors
from agent.programs.supervisor.failed_commands import BYTES_MAX, save_output
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.links import Link

if TYPE_CHECKING:  # loaded when it is first needed
    from agent.exec.remote_command import Ending, RemoteCommand

FOLDER = "commands"
RUNNING_MAX = 64
ENDED_MAX = 64
KEPT_S = 60.0
"""Time for which the output of an ended command is kept, for a client that comes back."""
LINE_TIMEOUT_S = 30.0
"""Time after the loss of another node's link in which the client can come back over a third one."""
CLIENT_GONE = "ended: the client disconnected; its outcome is unknown"


class RunningCommands:
    """Starts commands, finds them again, and records how they ended."""

    def __init__(self, context: NodeContext, processor: OpProcessor, life: Shutdown) -> None:
        self._context = context
        self._processor = processor
        self._life = life
        self._folder = context.place.path / FOLDER
        self._spare_folder = context.spare_folder
        self._tasks = Tasks("commands", expected=(Refused,))
        self._commands: dict[str, RemoteCommand] = {}
        self._ends: dict[str, asyncio.Task[ExecItem]] = {}
        self._abandoned: set[str] = set()
        """Ids of commands that were ended because their client had gone."""
        self._detached: set[str] = set()
        """Ids of commands that go on without a client: they may cut its connection, and are undone or follow a copy."""

    def adopt(self) -> None:
        """Finds the commands that an earlier agent started, and deletes what is left of others."""
        for folder in command_folders(self._context):
            with report_errors("commands"):
                from agent.exec.remote_command import RemoteCommand

                if (command := RemoteCommand.find(folder)) is not None:
                    self._watch(command)
                else:
                    shutil.rmtree(folder, ignore_errors=True)

    async def close(self) -> None:
        """Leaves all commands running, for the next agent."""
        await self._tasks.close()

    async def start(self, judged: AuthorizedOp) -> RemoteCommand:
        """Starts the command of an op. Refused `busy` or `no_program`."""
        from agent.exec.remote_command import CommandRecord, RemoteCommand

        op = judged.op
        if isinstance(op.args, RunArgs):
            argv, timeout_ms, is_detached = op.args.argv, op.args.timeout_ms, op.args.confirm is not None
        elif isinstance(op.args, CopyArgs) and op.args.then:
            argv, timeout_ms, is_detached = op.args.then, None, True
        else:
            raise Refused("unknown_op", f"{op.verb} does not run a program")
        me = self._context
        folder = self._folder
        if self._spare_folder and await me.place.is_short_of_room():
            folder = self._spare_folder
        running = sum(command.ending is None for command in self._commands.values())
        if running >= RUNNING_MAX:
            raise Refused("busy", f"{me.name} already runs {running} programs")
        record = CommandRecord(
            op.op_id,
            judged.operator.comment,
            judged.operator.fingerprint,
            secrets.token_hex(16),
            wall_ms(),
        )
        timeout_s = None if timeout_ms is None else timeout_ms / 1000
        starting = self._tasks.spawn(
            RemoteCommand.start(folder / op.op_id, record, argv, node_variables(me), timeout_s)
        )
        try:
            command: RemoteCommand = await asyncio.shield(starting)
        except asyncio.CancelledError:
            starting.add_done_callback(self._end_late_start)
            raise
        if is_detached:
            self._detached.add(op.op_id)
        self._watch(command)
        return command

    async def end(self, op_id: str) -> None:
        """Ends a command if it still runs, and returns once it has ended."""
        if (command := self._commands.get(op_id)) is not None and command.ending is None:
            command.terminate()
            await command.wait()

    def find(self, op_id: str, token: str) -> RemoteCommand:
        """Returns a command for the client that has its token. Refused `no_command`."""
        command = self._commands.get(op_id)
        if command is None or not hmac.compare_digest(command.record.token.encode(), token.encode()):
            raise Refused("no_command", f"{self._context.name} has no such command any more")
        return command

    async def result(self, command: RemoteCommand) -> ExecItem:
        """Returns the result for the client, once it is recorded."""
        return await asyncio.shield(self._ends[command.record.op_id])

    def lose_reader(self, command: RemoteCommand, link: Link) -> None:
        """Ends a command whose client has gone. Where only the link to the node between them was lost, the client has
        LINE_TIMEOUT_S to come back."""
        if self._life.stopping or command.ending is not None or command.record.op_id in self._detached:
            return
        wait_s = LINE_TIMEOUT_S if link.closed and link.login.kind in CARRIERS else 0.0
        asyncio.get_running_loop().call_later(wait_s, self._end_abandoned, command)

    def _end_abandoned(self, command: RemoteCommand) -> None:
        if command.ending is None and not command.readers and not self._life.stopping:
            self._abandoned.add(command.record.op_id)
            command.terminate()

    def _end_late_start(self, starting: asyncio.Task[RemoteCommand]) -> None:
        if not starting.cancelled() and starting.exception() is None:
            self._watch(starting.result())
            self._end_abandoned(starting.result())

    def _watch(self, command: RemoteCommand) -> None:
        op_id = command.record.op_id
        self._commands[op_id] = command
        self._ends[op_id] = self._tasks.spawn(self._record_end(command))
        self._tasks.spawn(self._delete_later(command))

    async def _record_end(self, command: RemoteCommand) -> ExecItem:
        ending, record = await command.wait(), command.record
        if ending.status != 0 or ending.timed_out:
            await run_on_disk(keep_last_lines, self._context, command)
        result, reason, code = describe(ending, abandoned=record.op_id in self._abandoned)
        entry = self._context.journal.find_op(record.op_id)
        if entry is None or entry.result is None:
            self._processor.finish_command(
                record.op_id,
                result,
                reason,
                code,
                None if code else ending.status,
                by=record.by,
                fingerprint=record.fingerprint,
            )
        answer: ExecItem = {"result": code if code == "timed_out" else "done", "status": ending.status}
        if result == "unknown":
            answer |= {"result": "unreachable", "code": code}
        if code is not None:
            answer["reason"] = reason
        return {**answer, "took_ms": max(0, ending.at_ms - record.started_at_ms)}

    async def _delete_later(self, command: RemoteCommand) -> None:
        """Deletes a command and its output some time after its end, or earlier when there are many."""
        await asyncio.wait([self._ends[command.record.op_id]])
        ended = [each for each in self._commands.values() if each.ending is not None and not each.readers]
        for each in ended[:-ENDED_MAX]:
            self._forget(each)
        while True:
            await asyncio.sleep(KEPT_S)
            if not command.readers:
                return self._forget(command)

    def _forget(self, command: RemoteCommand) -> None:
        command.delete()
        op_id = command.record.op_id
        self._commands.pop(op_id, None)
        self._ends.pop(op_id, None)
        self._abandoned.discard(op_id)
        self._detached.discard(op_id)


def command_folders(context: NodeContext) -> list[Path]:
    """Returns the folder of each command that operators have started on this node and that is still kept. Blocks."""
    spare = context.spare_folder.glob("*") if context.spare_folder else ()
    return sorted([*(context.place.path / FOLDER).glob("*"), *spare])


def keep_last_lines(context: NodeContext, command: RemoteCommand) -> None:
    """Keeps the end of a failed command's output for admins."""
    with contextlib.suppress(OSError):
        from agent.exec.remote_command import last_output

        save_output(context.place.path, command.record.op_id, last_output(command.folder, BYTES_MAX))


def spare_folder(node_id: int) -> Path | None:
    """Returns the folder in memory for the commands of a node whose disk is full, or None if this user has none. The
    reserve is not enough for them: whatever filled the disk may take its room before the command has started. Blocks."""
    runtime = "/run" if os.geteuid() == 0 else os.environ.get("XDG_RUNTIME_DIR", "")
    return Path(runtime, f"quarterdeck-commands-{id_text(node_id)}") if os.access(runtime, os.W_OK) else None


def node_variables(context: NodeContext) -> dict[str, str]:
    """Returns the variables by which a command knows its node."""
    return {
        "QD_NODE": context.name,
        "QD_NODE_NAME": context.name,
        "QD_NODE_ID": id_text(context.id),
        "QD_MESH": context.mesh,
    }


def describe(ending: Ending, *, abandoned: bool) -> tuple[str, str, str | None]:
    """Returns result, reason and code of an ended command for its record. Whatever was ended from outside may have done half
    of its work."""
    if ending.monitor_error:
        return "unknown", f"its monitor failed: {ending.monitor_error}; its outcome is unknown", "interrupted"
    if ending.status is None:
        return "unknown", "killed externally, or its host went down; its outcome is unknown", "interrupted"
    if ending.timed_out:
        return "done", "ended at its time limit; its outcome is unknown", "timed_out"
    if abandoned:
        return "unknown", CLIENT_GONE, "interrupted"
    return "done", f"exit {ending.status}", None
