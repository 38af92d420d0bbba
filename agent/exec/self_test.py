"""Self-test of a node: its agent starts a harmless program in the same way as a command of `qd run`.

The program is fixed, so the test needs no role and no signature. Only a login of the node's own home may ask for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shutil

import msgspec

from agent.context.node_context import NodeContext
from agent.core.self_test_result import SELF_TEST_FILE, SelfTestResult
from agent.exec.running_commands import describe, node_variables
from agent.process.event_log import wall_ms
from agent.process.home import write_private
from agent.process.system.disk_threads import write_in_order
from discovery.errors import Refused
from discovery.links import Link
from discovery.rpc import Empty

PROGRAM = ("sh", "-c", 'echo "$QD_NODE"')
TIMEOUT_S = 10.0
FOLDER = "self-test"


class SelfTest:
    """Runs the self-test of one node, one at a time, and stores the last result in the node's folder."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._folder = context.place.path / FOLDER
        self._turn = asyncio.Lock()

    async def run(self, link: Link, request: Empty) -> SelfTestResult:
        """The method `self_test`: returns a `SelfTestResult`. The test goes on if its caller disconnects."""
        return await asyncio.shield(self._test())

    async def _test(self) -> SelfTestResult:
        async with self._turn:
            # An agent that was killed may have left the folder.
            await write_in_order(shutil.rmtree, self._folder, ignore_errors=True)
            try:
                reason = await self._failure()
            except Refused as error:
                reason = error.sentence
            finally:
                await write_in_order(shutil.rmtree, self._folder, ignore_errors=True)
            result = SelfTestResult(reason is None, reason, wall_ms(), self._context.build)
            with contextlib.suppress(OSError):  # `qd doctor` names a full disk, and the caller has the result
                await write_in_order(
                    write_private, self._context.place.path / SELF_TEST_FILE, msgspec.json.encode(result)
                )
            return result

    async def _failure(self) -> str | None:
        """Returns what went wrong with the program; None if it ran and its output came back."""
        from agent.exec.command_monitor import STDOUT
        from agent.exec.remote_command import CommandRecord, RemoteCommand

        record = CommandRecord(f"self-test-{secrets.token_hex(8)}", "", "", "", wall_ms())
        variables = node_variables(self._context)
        command = await RemoteCommand.start(self._folder, record, PROGRAM, variables, TIMEOUT_S)
        ending = await command.wait()
        if ending.status != 0 or ending.timed_out:
            return f"{PROGRAM[0]}: {describe(ending, abandoned=False)[1]}"
        printed = b"".join([piece.data async for piece in command.output() if piece.kind == STDOUT])
        if printed != f"{self._context.name}\n".encode():
            return f"{PROGRAM[0]}: its output was not received"
        return None
