"""Runs a function in a short-lived subprocess, to collect data that is expensive to read or may hang.

The agent never imports the function's module. `reader_main` is the entry point of the subprocess.
"""

import asyncio
import logging
import os
import sys
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal, cast

import msgspec

from agent.system.processes.machine import machine
from agent.system.processes.process_id import ProcessEnd
from agent.system.processes.program import Program
from agent.system.processes.run_program import START_ERRORS, run_to_end
from agent.text.masking import Source, mask
from discovery.text import error_text

logger = logging.getLogger(__name__)

type Cause = Literal["start", "timeout", "error", "killed", "answer"]
type RunResult = tuple[ProcessEnd, str]

RESPONSE_MAX_BYTES = 8 << 20
SCOPE_WAIT_S = 3.0
_REASON_MAX_CHARS = 200


class ReaderFailed(Exception):
    """Raised if a reader subprocess returns no valid response. The message is one line for users."""

    def __init__(self, cause: Cause, reason: str) -> None:
        super().__init__(reason[:_REASON_MAX_CHARS])
        self.cause = cause


@dataclass(frozen=True)
class Reader[Request, Response]:
    """Declares a blocking function that runs in a subprocess. Its request and response are passed as JSON."""

    function: str
    """The function to call, as `module:name`."""
    request: type[Request]
    """The type of the function's parameter: a Struct, or a built-in type of JSON. The subprocess imports it by name."""
    response: type[Response]
    """The function's return type."""
    is_heavy: bool = True
    """True to run at idle priority. Cheap readers use False, so that they meet their timeouts on a busy host."""

    async def run(self, request: Request, timeout_s: float, scope: Sequence[str] = ()) -> Response:
        """Runs the function and returns its result, leaving no process behind. Raises ReaderFailed on any failure.

        `scope` is an argv prefix that starts the subprocess in a systemd scope. If that start fails or is slow, the
        subprocess is run without the prefix.
        """
        response = machine().read(self.function, request)
        if response is not None:
            return cast(Response, response)

        argv = [sys.executable, "-P", "-m", "agent.system.processes.reader_main"]
        request_type = f"{self.request.__module__}:{self.request.__qualname__}"
        argv += [self.function, request_type, str(timeout_s), "idle" if self.is_heavy else ""]
        run = partial(
            run_to_end,
            timeout_s=timeout_s,
            stdin_data=msgspec.json.encode(request),
            end_group=True,
            keep_bytes=RESPONSE_MAX_BYTES,
        )
        try:
            result = await _run_in_scope(run, [*scope, *argv]) if scope else None
            end, output = result or await run(Program(argv))
        except START_ERRORS as error:
            if type(error) is TimeoutError:
                raise ReaderFailed("timeout", f"no response within {timeout_s:g} s") from None
            raise ReaderFailed("start", f"the reader can't be started: {error_text(error)}") from error

        last_line = output.rstrip("\n").rpartition("\n")[2]
        if end.signal is not None:
            raise ReaderFailed("killed", f"the reader was killed by signal {end.signal}")
        if end.status:
            error_line = mask(Source.HOST_COMMAND, last_line)
            failure = ReaderFailed("error", error_line or f"the reader exited with status {end.status}")
            _log_if_bug(self.function, failure, output)
            raise failure
        try:
            return msgspec.json.decode(last_line, type=self.response)
        except msgspec.DecodeError as error:
            reason = f"the reader's response is too long or malformed: {error}"
            raise ReaderFailed("answer", reason) from error


def _log_if_bug(function: str, failure: ReaderFailed, output: str) -> None:
    """Logs the stack frames in a failed reader's output. A reader prints frames only after a bug."""
    frames = [line for line in output.splitlines() if line.startswith('  File "')]
    if not frames:
        return
    for frame in frames:
        failure.add_note(frame)
    logger.error("reader %s failed", function, exc_info=failure, extra={"part": function})


async def _run_in_scope(
    run: Callable[[Program], Coroutine[None, None, RunResult]], argv: Sequence[str]
) -> RunResult | None:
    """Runs a reader subprocess in a systemd scope. Returns None if it doesn't confirm its start within SCOPE_WAIT_S."""
    read_fd, write_fd = os.pipe()
    os.set_blocking(read_fd, False)
    task = asyncio.create_task(run(Program([*argv, str(write_fd)], pass_fds=(write_fd,))))
    try:
        await asyncio.wait([task], timeout=SCOPE_WAIT_S)
        try:
            os.read(read_fd, 1)
        except BlockingIOError:
            logger.debug("a reader didn't start in its systemd scope: retrying without the scope")
            return None
        return await task
    finally:
        task.cancel()
        os.close(read_fd)
        os.close(write_fd)
