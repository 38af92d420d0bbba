"""Tracks a node's running and recently finished commands, including those of the previous agent process.

A command is terminated when its client disconnects. If this agent or a relaying agent stops instead, the command keeps
running, and the client reconnects to resume reading. The result is recorded in both cases.
"""

import asyncio
import hmac
import logging
import os
import secrets
import shutil
from pathlib import Path

from agent.context.node_context import NodeContext
from agent.mesh.access.authorization import AuthorizedOp
from agent.mesh.access.processor import OpProcessor
from agent.programs.supervisor.failed_commands import BYTES_MAX, save_output
from agent.protocol.api.commands import ExecItem
from agent.protocol.ops.exec_args import CopyArgs, RunArgs
from agent.protocol.rights import FORWARDERS
from agent.system.files.disk_threads import run_on_disk
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.shutdown import Shutdown
from agent.system.runtime.tasks import Tasks, report_errors
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.links import Link
lazy from agent.exec.remote_command import CommandExit, CommandRecord, RemoteCommand, last_output

logger = logging.getLogger(__name__)


FOLDER = "commands"
RUNNING_MAX = 64
ENDED_MAX = 64
RETENTION_S = 60.0
"""Retention of a finished command's output, for a client that reconnects."""
RECONNECT_TIMEOUT_S = 30.0
"""Time that a client has to reconnect through another node after the link to the relaying node is lost."""
CLIENT_GONE = "ended: the client disconnected; its outcome is unknown"


class ExecOperation:
    """A `run`, `copy` or `confirm` request in progress.

    Its handler sets `reason` and `code` to describe the outcome, and both are recorded when the request ends.
    """

    def __init__(self, authorized: AuthorizedOp) -> None:
        self.authorized = authorized
        self.op = authorized.op
        self.reason: str | None = None
        self.code: str | None = None
        self.is_recorded_elsewhere = False
        """True if the op outlives this request, so that `RunningCommands` records the result."""


class RunningCommands:
    """Starts commands, looks them up for reconnecting clients, and records their results."""

    def __init__(self, context: NodeContext, processor: OpProcessor, shutdown: Shutdown) -> None:
        self._context = context
        self._processor = processor
        self._shutdown = shutdown
        self._folder = context.folder.path / FOLDER
        self._spare_folder = context.spare_folder
        self._tasks = Tasks("commands", expected=(Refused,))
        self._commands: dict[str, RemoteCommand] = {}
        self._results: dict[str, asyncio.Task[ExecItem]] = {}
        self._abandoned: set[str] = set()
        """Ids of the commands that were terminated because their client disconnected."""
        self._detached: set[str] = set()
        """Ids of the commands that keep running without a client, because they may break its connection.

        These are commands with `--confirm`, and the `--then` commands of copies.
        """

    def adopt(self) -> None:
        """Adopts the commands that the previous agent process started, and deletes folders without a valid record."""
        for folder in command_folders(self._context):
            with report_errors("commands"):
                command = RemoteCommand.find(folder)
                if command is not None:
                    logger.debug("adopting command %s", folder.name)
                    self._watch(command)
                else:
                    logger.debug("deleting command %s, which has no valid record", folder.name)
                    shutil.rmtree(folder, ignore_errors=True)

    async def close(self) -> None:
        """Stops tracking the commands, and leaves them running for the next agent process."""
        await self._tasks.close()

    async def start(self, authorized: AuthorizedOp) -> RemoteCommand:
        """Starts an op's command. Raises Refused with the code `busy` or `no_program`."""
        op = authorized.op
        if isinstance(op.args, RunArgs):
            argv = op.args.argv
            timeout_ms = op.args.timeout_ms
            is_detached = op.args.confirm is not None
        elif isinstance(op.args, CopyArgs) and op.args.then:
            argv = op.args.then
            timeout_ms = None
            is_detached = True
        else:
            raise Refused("unknown_op", f"{op.verb} does not run a program")

        context = self._context
        folder = self._folder
        if self._spare_folder and await context.folder.is_low_on_space():
            logger.debug("command %s uses the folder in memory, because the disk is full", op.op_id)
            folder = self._spare_folder
        running = sum(command.ending is None for command in self._commands.values())
        if running >= RUNNING_MAX:
            logger.debug("command %s refused: %s are running", op.op_id, running)
            raise Refused("busy", f"{context.name} already runs {running} programs")

        record = CommandRecord(
            op.op_id,
            authorized.operator.comment,
            authorized.operator.fingerprint,
            secrets.token_hex(16),
            wall_ms(),
        )
        timeout_s = None if timeout_ms is None else timeout_ms / 1000
        starting = self._tasks.spawn(
            RemoteCommand.start(folder / op.op_id, record, argv, node_variables(context), timeout_s)
        )
        try:
            command: RemoteCommand = await asyncio.shield(starting)
        except asyncio.CancelledError:
            starting.add_done_callback(self._terminate_after_start)
            raise
        if is_detached:
            self._detached.add(op.op_id)
        self._watch(command)
        return command

    async def end(self, op_id: str) -> None:
        """Terminates a command if it is still running, and waits for its exit."""
        command = self._commands.get(op_id)
        if command is not None and command.ending is None:
            command.terminate()
            await command.wait()

    async def exit_status(self, op_id: str) -> int | None:
        """Waits for a command to exit. Returns None if it never started, or if its outcome is unknown."""
        command = self._commands.get(op_id)
        return None if command is None else (await command.wait()).status

    def find(self, op_id: str, token: str) -> RemoteCommand:
        """Looks up a running or recently finished command for a reconnecting client, which must know its `token`.

        Raises Refused with the code `no_command` if the command is unknown or the token is wrong.
        """
        command = self._commands.get(op_id)
        if command is None or not hmac.compare_digest(command.record.token.encode(), token.encode()):
            raise Refused("no_command", f"{self._context.name} has no such command any more")
        return command

    async def result(self, command: RemoteCommand) -> ExecItem:
        """Waits until a command has exited and its result is recorded. Returns the final message for the client."""
        return await asyncio.shield(self._results[command.record.op_id])

    def handle_disconnect(self, command: RemoteCommand, link: Link) -> None:
        """Terminates a command whose client has disconnected.

        If only the link to the relaying node was lost, the client has RECONNECT_TIMEOUT_S to reconnect.
        """
        if self._shutdown.stopping or command.ending is not None or command.record.op_id in self._detached:
            return
        is_relay_lost = link.closed and link.login.kind in FORWARDERS
        wait_s = RECONNECT_TIMEOUT_S if is_relay_lost else 0.0
        logger.debug("command %s lost its client, which has %s s to reconnect", command.record.op_id, wait_s)
        asyncio.get_running_loop().call_later(wait_s, self._terminate_if_abandoned, command)

    def _terminate_if_abandoned(self, command: RemoteCommand) -> None:
        if command.ending is None and not command.readers and not self._shutdown.stopping:
            self._abandoned.add(command.record.op_id)
            command.terminate()

    def _terminate_after_start(self, starting: asyncio.Task[RemoteCommand]) -> None:
        """Terminates a command whose request was cancelled while the command was starting."""
        if not starting.cancelled() and starting.exception() is None:
            self._watch(starting.result())
            self._terminate_if_abandoned(starting.result())

    def _watch(self, command: RemoteCommand) -> None:
        op_id = command.record.op_id
        self._commands[op_id] = command
        self._results[op_id] = self._tasks.spawn(self._record_result(command))
        self._tasks.spawn(self._delete_later(command))

    async def _record_result(self, command: RemoteCommand) -> ExecItem:
        """Waits for a command to exit, records the result, and returns the last item of the client's stream."""
        ending = await command.wait()
        record = command.record
        if ending.status != 0 or ending.timed_out:
            await run_on_disk(save_failed_output, self._context, command)
        result, reason, code = describe_exit(ending, abandoned=record.op_id in self._abandoned)
        entry = self._context.journal.find_op(record.op_id)
        # The previous agent process may have recorded the result of an adopted command.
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

        response: ExecItem = {"result": code if code == "timed_out" else "done", "status": ending.status}
        if result == "unknown":
            response |= {"result": "unreachable", "code": code}
        if code is not None:
            response["reason"] = reason
        return {**response, "took_ms": max(0, ending.at_ms - record.started_at_ms)}

    async def _delete_later(self, command: RemoteCommand) -> None:
        """Waits for a command to finish, and deletes its data RETENTION_S later, once no client is reading it.

        If more than ENDED_MAX finished commands are stored, the oldest are deleted immediately.
        """
        await asyncio.wait([self._results[command.record.op_id]])
        ended = [each for each in self._commands.values() if each.ending is not None and not each.readers]
        for each in ended[:-ENDED_MAX]:
            self._forget(each)
        while True:
            await asyncio.sleep(RETENTION_S)
            if not command.readers:
                return self._forget(command)

    def _forget(self, command: RemoteCommand) -> None:
        command.delete()
        op_id = command.record.op_id
        self._commands.pop(op_id, None)
        self._results.pop(op_id, None)
        self._abandoned.discard(op_id)
        self._detached.discard(op_id)


def command_folders(context: NodeContext) -> list[Path]:
    """Returns the folders of this node's running and recently finished commands. Does blocking I/O."""
    spare = context.spare_folder.glob("*") if context.spare_folder else ()
    return sorted([*(context.folder.path / FOLDER).glob("*"), *spare])


def save_failed_output(context: NodeContext, command: RemoteCommand) -> None:
    """Stores the last output of a failed command, so that admins can read it as a log."""
    with log_and_ignore(logger, "storing a failed command's output", OSError):
        save_output(context.folder.path, command.record.op_id, last_output(command.folder, BYTES_MAX))


def spare_folder(node_id: int) -> Path | None:
    """Returns a tmpfs folder for commands' state and output, so that `qd run` works on a full disk. Does blocking I/O.

    Returns None if this user has no writable runtime directory. The agent also reserves some disk space, but releasing
    that isn't enough: the process that filled the disk may take it before the command starts.
    """
    runtime = "/run" if os.geteuid() == 0 else os.environ.get("XDG_RUNTIME_DIR", "")
    return Path(runtime, f"quarterdeck-commands-{id_text(node_id)}") if os.access(runtime, os.W_OK) else None


def node_variables(context: NodeContext) -> dict[str, str]:
    """Returns the environment variables that identify the node to a command."""
    return {
        "QD_NODE": context.name,
        "QD_NODE_NAME": context.name,
        "QD_NODE_ID": id_text(context.id),
        "QD_MESH": context.mesh,
    }


def describe_exit(ending: CommandExit, *, abandoned: bool) -> tuple[str, str, str | None]:
    """Returns (result, reason, code) for the record of a finished command.

    The outcome of a killed command is reported as unknown, because it may have done part of its work.
    """
    if ending.monitor_error:
        return "unknown", f"its monitor failed: {ending.monitor_error}; its outcome is unknown", "interrupted"
    if ending.status is None:
        return "unknown", "killed externally, or its host went down; its outcome is unknown", "interrupted"
    if ending.timed_out:
        return "done", "ended at its time limit; its outcome is unknown", "timed_out"
    if abandoned:
        return "unknown", CLIENT_GONE, "interrupted"
    return "done", f"exit {ending.status}", None
