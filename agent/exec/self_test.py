"""Tests that a node can run commands and readers: it starts a harmless program in the same way as `qd run`, and a reader.

Both are fixed, so the test needs no role or signature. Only a local client that shares the node's home directory
may request it.
"""

import asyncio
import logging
import secrets
import shutil

import msgspec

from agent.context.node_context import NodeContext
from agent.exec.running_commands import describe_exit, node_variables
from agent.exec.self_test_reader import Greeting
from agent.protocol.self_test_result import SELF_TEST_FILE, SelfTestResult
from agent.system.files.disk_threads import write_in_order
from agent.system.home import write_private
from agent.system.processes.reader import Reader, ReaderFailed
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.links import Link
from discovery.rpc import Empty
lazy from agent.exec.command_monitor import STDOUT
lazy from agent.exec.remote_command import CommandRecord, RemoteCommand

logger = logging.getLogger(__name__)


PROGRAM = ("sh", "-c", 'echo "$QD_NODE"')
TIMEOUT_S = 10.0
FOLDER = "self-test"
READER_NAME = "the helper that reads hardware, timers and patches"
READER = Reader("agent.exec.self_test_reader:read_name", Greeting, str, is_heavy=False)


class SelfTest:
    """Runs the self-test of one node, one at a time, and stores the last result in the node's folder."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._folder = context.folder.path / FOLDER
        self._lock = asyncio.Lock()

    async def run(self, link: Link, request: Empty) -> SelfTestResult:
        """Handles the RPC method `self_test`. The test continues if the caller disconnects."""
        return await asyncio.shield(self._test())

    async def _test(self) -> SelfTestResult:
        async with self._lock:
            # An agent that was killed may have left the folder.
            await write_in_order(shutil.rmtree, self._folder, ignore_errors=True)
            try:
                reason = await self._run_program() or await self._run_reader()
            except Refused as error:
                reason = error.sentence
            finally:
                await write_in_order(shutil.rmtree, self._folder, ignore_errors=True)
            result = SelfTestResult(reason is None, reason, wall_ms(), self._context.build)
            # `qd doctor` reports a full disk separately, and the caller still gets the result.
            with log_and_ignore(logger, "storing the self-test result", OSError):
                await write_in_order(
                    write_private, self._context.folder.path / SELF_TEST_FILE, msgspec.json.encode(result)
                )
            return result

    async def _run_program(self) -> str | None:
        """Runs the test program. Returns the reason for its failure, or None if it produced the expected output."""
        record = CommandRecord(f"self-test-{secrets.token_hex(8)}", "", "", "", wall_ms())
        variables = node_variables(self._context)
        command = await RemoteCommand.start(self._folder, record, PROGRAM, variables, TIMEOUT_S)
        ending = await command.wait()
        if ending.status != 0 or ending.timed_out:
            _, reason, _ = describe_exit(ending, abandoned=False)
            return f"{PROGRAM[0]}: {reason}"
        stdout = b"".join([piece.data async for piece in command.output() if piece.kind == STDOUT])
        if stdout != f"{self._context.name}\n".encode():
            return f"{PROGRAM[0]}: its output was not received"
        return None

    async def _run_reader(self) -> str | None:
        """Runs the test reader. Returns the reason for its failure, or None if it gave the expected response."""
        try:
            name = await READER.run(Greeting(self._context.name), TIMEOUT_S)
        except ReaderFailed as error:
            return f"{READER_NAME}: {error}"
        return None if name == self._context.name else f"{READER_NAME}: its response is wrong"
