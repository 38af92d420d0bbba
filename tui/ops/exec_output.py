"""Output of programs on many hosts: printed host by host as it comes, or collected for one JSON document.

Memory use is limited to a piece for each host. A program waits while its output can't be shown yet; collected output
lies in anonymous temporary files.
"""

from __future__ import annotations

import asyncio
import codecs
import json
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import IO, TYPE_CHECKING, Any, Literal, TextIO

import click

from agent.process.host_text import HOST_ERRORS
from tui.model.ops.output_mux import SILENT_S, HostOutput, OutputMux

if TYPE_CHECKING:
    from agent.core.api.commands import ExecItem
    from agent.core.api.jobs import JobOutput

AHEAD_CHARS = 256 * 2**10
"""Output of a host that is held back; beyond this its program waits."""
IN_MEMORY_BYTES = 64 * 2**10
PIECE_BYTES = 256 * 2**10
STREAMS: dict[Literal["out", "err"], str] = {"out": "stdout", "err": "stderr"}


class PrintedOutput:
    """Prints to a terminal or a pipe. Lines of standard error begin with `!`."""

    def __init__(self, names: Sequence[str], to: TextIO, coloured: bool) -> None:
        self.voices = [HostOutput(name) for name in names]
        self._to = to
        self._coloured = coloured
        self._floor = OutputMux()
        self._news = asyncio.Event()
        self._room = asyncio.Event()
        self._headed: HostOutput | None = None
        self._line: str | None = None
        """The stream of the line that has no end yet."""

    async def hear(self, at: int, item: ExecItem | JobOutput) -> None:
        voice = self.voices[at]
        for stream in STREAMS:
            if isinstance(data := item.get(stream), bytes):
                voice.feed(stream, data, time.monotonic())
                self._news.set()
        while voice.size > AHEAD_CHARS:
            self._room.clear()
            await self._room.wait()

    def ended(self, at: int, outcome: str, ok: bool, reason: str = "") -> None:
        self.voices[at].end(outcome, ok, time.monotonic(), reason)
        self._news.set()

    async def write(self) -> None:
        """Prints until all hosts have ended and everything is shown."""
        while True:
            self._news.clear()
            voice = self._floor.choose(self.voices, time.monotonic())
            if voice is not None and voice.pending_since is not None:
                self._say(voice)
                self._room.set()
                await asyncio.sleep(0)
            elif all(voice.outcome is not None for voice in self.voices):
                return
            else:
                try:
                    async with asyncio.timeout(SILENT_S):
                        await self._news.wait()
                except TimeoutError:
                    pass

    def _say(self, voice: HostOutput) -> None:
        taken = voice.take()
        if taken and self._headed is not voice:
            self._end_line()
            self._to.write(self._styled(f"{voice.name}:", bold=True) + "\n")
            self._headed = voice
        for stream, text in taken:
            if self._line not in (None, stream):
                self._end_line()
            sign = "  " if stream == "out" else self._styled("! ", fg="red")
            body = text.removesuffix("\n").replace("\n", f"\n{sign}")
            self._to.write(("" if self._line else sign) + body)
            self._line = stream
            if text.endswith("\n"):
                self._end_line()
        if voice.outcome is not None and not voice.succeeded:
            self._end_line()
            line = ": ".join(filter(None, (voice.name, voice.outcome, voice.reason)))
            self._to.write(self._styled(line, fg="red", bold=True) + "\n")
            self._headed = None
        self._to.flush()

    def _end_line(self) -> None:
        if self._line:
            self._to.write("\n")
            self._line = None

    def _styled(self, text: str, **how: Any) -> str:
        return click.style(text, **how) if self._coloured else text


class CollectedOutput:
    """Stores the output of each host for `document`."""

    def __init__(self, count: int) -> None:
        self._files: list[dict[str, IO[bytes]]] = [
            {name: tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES) for name in STREAMS.values()}  # noqa: SIM115
            for _ in range(count)
        ]

    async def hear(self, at: int, item: ExecItem | JobOutput) -> None:
        for stream, name in STREAMS.items():
            if isinstance(data := item.get(stream), bytes):
                self._files[at][name].write(data)

    def document(self, rows: Sequence[Mapping[str, object]], to: TextIO) -> None:
        """Writes one JSON array. The row of each host gets its output as `stdout` and `stderr`."""
        to.write("[")
        for at, row in enumerate(rows):
            to.write("," * bool(at) + "\n  {")
            files = self._files[at] if at < len(self._files) else {}
            for number, (key, value) in enumerate(row.items()):
                to.write("," * bool(number) + f"\n    {json.dumps(key)}: ")
                if key in files:
                    to.writelines(_quoted(files[key]))
                else:
                    to.write(json.dumps(value, ensure_ascii=False))
            to.write("\n  }")
        to.write("\n]\n" if rows else "]\n")


def _quoted(file: IO[bytes]) -> Iterator[str]:
    """Yields a file's text as a JSON string, piece by piece."""
    file.seek(0)
    decoder = codecs.getincrementaldecoder("utf-8")(HOST_ERRORS)
    yield '"'
    while data := file.read(PIECE_BYTES):
        yield json.dumps(decoder.decode(data), ensure_ascii=False)[1:-1]
    yield json.dumps(decoder.decode(b"", True), ensure_ascii=False)[1:-1]
    yield '"'
