"""Prints the output of a command on many hosts, grouped by host, or collects it into one JSON document.

Memory use per host is bounded. Printing applies backpressure to hosts that can't be shown yet, and collected output is
spooled to temporary files.
"""

import asyncio
import codecs
import json
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import IO, Any, Literal, TextIO

import click

from tui.model.ops.output_mux import SILENT_S, HostOutput, OutputMux
lazy from agent.protocol.api.commands import ExecItem
lazy from agent.protocol.api.jobs import JobOutput

MAX_BUFFERED_CHARS = 256 * 2**10
"""Maximum buffered output per host. Above this size, reading from the host pauses."""
IN_MEMORY_BYTES = 64 * 2**10
CHUNK_BYTES = 256 * 2**10
STREAMS: dict[Literal["out", "err"], str] = {"out": "stdout", "err": "stderr"}


class PrintedOutput:
    """Prints the output of several hosts under a heading per host. Lines from stderr begin with `!`."""

    def __init__(self, names: Sequence[str], file: TextIO, coloured: bool) -> None:
        self.hosts = [HostOutput(name) for name in names]
        self._file = file
        self._coloured = coloured
        self._mux = OutputMux()
        self._has_update = asyncio.Event()
        self._buffer_drained = asyncio.Event()
        self._heading_host: HostOutput | None = None
        self._open_line_stream: str | None = None
        """The stream (`out` or `err`) whose last printed line has no newline yet."""

    async def add_output(self, index: int, item: ExecItem | JobOutput) -> None:
        """Buffers output from the host at `index`, and waits while that host's buffer is full."""
        host = self.hosts[index]
        for stream in STREAMS:
            data = item.get(stream)
            if isinstance(data, bytes):
                host.feed(stream, data, time.monotonic())
                self._has_update.set()
        while host.size > MAX_BUFFERED_CHARS:
            self._buffer_drained.clear()
            await self._buffer_drained.wait()

    def finish_host(self, index: int, outcome: str, ok: bool, reason: str = "") -> None:
        self.hosts[index].end(outcome, ok, time.monotonic(), reason)
        self._has_update.set()

    async def write(self) -> None:
        """Prints until all hosts have ended and everything is shown."""
        while True:
            self._has_update.clear()
            host = self._mux.choose(self.hosts, time.monotonic())
            if host is not None and host.pending_since is not None:
                self._print_pending(host)
                self._buffer_drained.set()
                await asyncio.sleep(0)
            elif all(host.outcome is not None for host in self.hosts):
                return
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(SILENT_S):
                        await self._has_update.wait()

    def _print_pending(self, host: HostOutput) -> None:
        chunks = host.take()
        if chunks and self._heading_host is not host:
            self._end_line()
            self._file.write(self._styled(f"{host.name}:", bold=True) + "\n")
            self._heading_host = host
        for stream, text in chunks:
            if self._open_line_stream not in (None, stream):
                self._end_line()
            prefix = "  " if stream == "out" else self._styled("! ", fg="red")
            body = text.removesuffix("\n").replace("\n", f"\n{prefix}")
            self._file.write(("" if self._open_line_stream else prefix) + body)
            self._open_line_stream = stream
            if text.endswith("\n"):
                self._end_line()
        if host.outcome is not None and not host.succeeded:
            self._end_line()
            line = ": ".join(filter(None, (host.name, host.outcome, host.reason)))
            self._file.write(self._styled(line, fg="red", bold=True) + "\n")
            self._heading_host = None
        self._file.flush()

    def _end_line(self) -> None:
        if self._open_line_stream:
            self._file.write("\n")
            self._open_line_stream = None

    def _styled(self, text: str, **style: Any) -> str:
        return click.style(text, **style) if self._coloured else text


class CollectedOutput:
    """Collects each host's output, to be written as one JSON document at the end."""

    def __init__(self, count: int) -> None:
        self._files: list[dict[str, IO[bytes]]] = [
            {name: tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES) for name in STREAMS.values()}  # noqa: SIM115
            for _ in range(count)
        ]

    async def add_output(self, index: int, item: ExecItem | JobOutput) -> None:
        for stream, name in STREAMS.items():
            data = item.get(stream)
            if isinstance(data, bytes):
                self._files[index][name].write(data)

    def write_json(self, rows: Sequence[Mapping[str, object]], file: TextIO) -> None:
        """Writes one JSON array. The row of each host gets its output as `stdout` and `stderr`."""
        file.write("[")
        for index, row in enumerate(rows):
            file.write(",\n  {" if index else "\n  {")
            files = self._files[index] if index < len(self._files) else {}
            for number, (key, value) in enumerate(row.items()):
                separator = "," if number else ""
                file.write(f"{separator}\n    {json.dumps(key)}: ")
                if key in files:
                    file.writelines(_json_string_chunks(files[key]))
                else:
                    file.write(json.dumps(value, ensure_ascii=False))
            file.write("\n  }")
        file.write("\n]\n" if rows else "]\n")


def _json_string_chunks(file: IO[bytes]) -> Iterator[str]:
    """Yields a file's text as a JSON string literal, in chunks."""
    file.seek(0)
    decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
    yield '"'
    while data := file.read(CHUNK_BYTES):
        yield json.dumps(decoder.decode(data), ensure_ascii=False)[1:-1]
    yield json.dumps(decoder.decode(b"", True), ensure_ascii=False)[1:-1]
    yield '"'
