"""Runs a function of this package in a short-lived process, for readings that are heavy or can hang.

The agent never imports the function's module. `reader_main` is the other end."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Generic, Literal, TypeVar

import msgspec

from agent.process.host_text import error_text
from agent.process.run_program import START_ERRORS, Program, run_to_end

Request = TypeVar("Request")
Answer = TypeVar("Answer")
Cause = Literal["start", "timeout", "error", "killed", "answer"]

ANSWER_MAX_BYTES = 8 << 20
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

    async def run(self, request: Request, timeout_s: float) -> Answer:
        """Returns the function's answer. Raises ReaderFailed. None of its processes stays."""
        words = (
            sys.executable,
            "-P",
            "-m",
            "agent.process.reader_main",
            self.function,
            str(timeout_s),
            *["idle"] * self.is_heavy,
        )
        given = msgspec.json.encode(request)
        try:
            end, output = await run_to_end(
                Program(words), timeout_s, given=given, end_group=True, keep_bytes=ANSWER_MAX_BYTES
            )
        except START_ERRORS as why:
            if type(why) is TimeoutError:
                raise ReaderFailed("timeout", f"no answer within {timeout_s:g} s") from None
            raise ReaderFailed("start", f"the reader can't be started: {error_text(str(why))}") from why
        last_line = output.rstrip("\n").rpartition("\n")[2]
        if end.signal is not None:
            raise ReaderFailed("killed", f"the reader was killed by signal {end.signal}")
        if end.status:
            raise ReaderFailed("error", last_line or f"the reader ended with status {end.status}")
        try:
            return msgspec.json.decode(last_line, type=self.answer)
        except msgspec.DecodeError as why:
            raise ReaderFailed("answer", f"the reader's answer is too long or malformed: {why}") from why
