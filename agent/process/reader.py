"""Runs a function of this package in a short-lived process, for readings that are heavy or can hang.

The agent never imports the function's module. `reader_main` is the other end."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Generic, Literal, TypeVar, cast

import msgspec

from agent.process.host_text import error_text
from agent.process.machine import machine
from agent.process.masking import Source, mask
from agent.process.process_id import ProcessEnd
from agent.process.program import Program
from agent.process.run_program import START_ERRORS, run_to_end

logger = logging.getLogger(__name__)

Request = TypeVar("Request")
Answer = TypeVar("Answer")
Cause = Literal["start", "timeout", "error", "killed", "answer"]
Ended = tuple[ProcessEnd, str]

ANSWER_MAX_BYTES = 8 << 20
SCOPE_WAIT_S = 3.0
_REASON_MAX_CHARS = 200


class ReaderFailed(Exception):
    """Raised for a reader that gave no answer. Its text is one line for people."""

    def __init__(self, cause: Cause, reason: str) -> None:
        super().__init__(reason[:_REASON_MAX_CHARS])
        self.cause = cause


@dataclass(frozen=True)
class Reader(Generic[Request, Answer]):
    """A blocking function that takes a `request` and returns an `answer`; both travel as JSON."""

    function: str
    """`module:name`."""
    request: type[Request]
    answer: type[Answer]
    is_heavy: bool = True
    """True if it runs at idle priority. A light one doesn't, so that it keeps its time limits on a busy host."""

    async def run(self, request: Request, timeout_s: float, scope: Sequence[str] = ()) -> Answer:
        """Returns the function's answer. Raises ReaderFailed. None of its processes stays. `scope`: words before its command
        that move it to a scope of systemd. If that fails or takes long, it runs without them."""
        response = machine().read(self.function, request)
        if response is not None:
            return cast(Answer, response)
        words = [sys.executable, "-P", "-m", "agent.process.reader_main", self.function, str(timeout_s)]
        words.append("idle" if self.is_heavy else "")
        given = msgspec.json.encode(request)
        run = partial(
            run_to_end, timeout_s=timeout_s, given=given, end_group=True, keep_bytes=ANSWER_MAX_BYTES
        )
        try:
            ended = await _if_it_starts(run, [*scope, *words]) if scope else None
            end, output = ended or await run(Program(words))
        except START_ERRORS as error:
            if type(error) is TimeoutError:
                raise ReaderFailed("timeout", f"no response within {timeout_s:g} s") from None
            raise ReaderFailed("start", f"the reader can't be started: {error_text(str(error))}") from error
        last_line = output.rstrip("\n").rpartition("\n")[2]
        if end.signal is not None:
            raise ReaderFailed("killed", f"the reader was killed by signal {end.signal}")
        if end.status:
            error_line = mask(Source.HOST_COMMAND, last_line)
            failure = ReaderFailed("error", error_line or f"the reader exited with status {end.status}")
            _log_if_bug(self.function, failure, output)
            raise failure
        try:
            return msgspec.json.decode(last_line, type=self.answer)
        except msgspec.DecodeError as error:
            raise ReaderFailed(
                "answer", f"the reader's response is too long or malformed: {error}"
            ) from error


def _log_if_bug(function: str, failure: ReaderFailed, output: str) -> None:
    """Logs the stack frames in a failed reader's output. A reader prints frames only after a bug."""
    frames = [line for line in output.splitlines() if line.startswith('  File "')]
    if not frames:
        return
    for frame in frames:
        failure.add_note(frame)
    logger.error("reader %s failed", function, exc_info=failure, extra={"part": function})


async def _if_it_starts(
    run: Callable[[Program], Coroutine[None, None, Ended]], words: Sequence[str]
) -> Ended | None:
    """Runs a reader to its end. Returns None unless it has reported its start within SCOPE_WAIT_S."""
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    task = asyncio.create_task(run(Program([*words, str(writing)], pass_fds=(writing,))))
    try:
        await asyncio.wait([task], timeout=SCOPE_WAIT_S)
        try:
            os.read(reading, 1)
        except BlockingIOError:
            return None
        return await task
    finally:
        task.cancel()
        os.close(reading)
        os.close(writing)
