"""Reads the lines of one log file by offset or by time, in memory that doesn't grow with the file. Does blocking I/O."""

import errno
import io
import os
import re
from collections import deque
from collections.abc import Iterable, Iterator
from functools import cached_property
from math import inf
from pathlib import Path

import msgspec

from agent.host.log_query import LINE_MAX_CHARS, LogQuery, log_text, log_texts
from agent.host.logs.compression import Decompressed, compression_of
from agent.host.logs.line_time import line_time_ms
from agent.host.logs.log_folder import open_log
from agent.host.logs.ownership import open_logs
from agent.system.files.path_calls import announce_path
from agent.text.masking import Masked

BLOCK_BYTES = 128 * 1024
LOOK_BACK_BYTES = 32 * 1024
NEIGHBOUR_LINES = 200
"""Number of nearby lines in which a time is searched for a line without one."""
DISORDER_MS = 300_000
"""Time by which lines may be out of order. Apache logs a request when it ends, with the time at which it began."""
_DATA = re.compile(rb"[^\0]+(?:\0{1,7}[^\0]+)*")
"""Matches the data between holes. A crash leaves holes, and so does `copytruncate` for a writer that doesn't append."""


class FileLine(msgspec.Struct, frozen=True):
    offset: int
    at_ms: int | None
    """The time in the line, or else that of the nearest line before it; None if no line nearby has a time."""
    text: Masked
    has_own_time: bool


class LogFile:
    """An open log file, plain or compressed. It ends at the size that it had at the last `refresh`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = io.FileIO(open_log(path))
        self._compression = compression_of(self._file)
        self.is_compressed = self._compression is not None
        self.refresh()

    def refresh(self) -> None:
        self.status = os.fstat(self._file.fileno())
        self.modified_ms = self.status.st_mtime_ns // 1_000_000

    def close(self) -> None:
        self._file.close()

    @property
    def size(self) -> int:
        return self._uncompressed_size if self.is_compressed else self.status.st_size

    @cached_property
    def _uncompressed_size(self) -> int:
        return self._reader_at(0).seek(0, os.SEEK_END)

    @cached_property
    def _decompressed(self) -> io.BufferedReader | None:
        return self._compression and io.BufferedReader(Decompressed(self._file, self._compression))

    def _reader_at(self, offset: int) -> io.BufferedIOBase:
        # A buffer from an earlier read would be stale after a truncation.
        reader = self._decompressed or open(self._file.fileno(), "rb", closefd=False)  # noqa: SIM115
        reader.seek(offset)
        return reader

    def first_bytes(self, count: int) -> bytes:
        """Returns the first bytes of the file's data, skipping the hole at the start of a sparse file."""
        return next((block[:count] for _, block in self._blocks(self._reader_at(0), inf)), b"")

    def finished_size(self) -> int:
        """Returns the offset just after the file's last line break."""
        start = max(0, self.size - LINE_MAX_CHARS)
        data = os.pread(self._file.fileno(), self.size - start, start)
        finished = max(data.rfind(b"\n"), data.rfind(b"\0")) + 1
        return self.size if start and not finished else start + finished

    def ends_in_mid_line(self) -> bool:
        """Returns True if a service is still writing the last line. Half a secret in that line wouldn't be masked."""
        return (
            not self.is_compressed and self.finished_size() < self.size and self.path in open_logs.current()
        )

    def _blocks(self, reader: io.BufferedIOBase, end: float) -> Iterator[tuple[int, bytes]]:
        """Yields (offset, whole lines) for the lines that start before `end`. Skips holes and the rest of long lines."""
        while (offset := reader.tell()) < end:
            announce_path(self.path)  # stops the thread once nobody waits for it
            block = rest = reader.read(int(min(BLOCK_BYTES, end - offset)))
            if not block:
                return
            if not block.endswith(b"\n"):
                block += (rest := reader.readline(LINE_MAX_CHARS + 1))
            while len(rest) > LINE_MAX_CHARS and not rest.endswith((b"\n", b"\0")):
                announce_path(self.path)
                rest = reader.readline(BLOCK_BYTES)
            if b"\0" not in block:
                yield offset, block
                continue
            for data in _DATA.finditer(block):
                yield offset + data.start(), data[0]
            if block.endswith(b"\0") and not self.is_compressed:
                try:
                    reader.seek(reader.tell(), os.SEEK_DATA)
                except OSError as error:
                    if error.errno == errno.ENXIO:  # the hole extends to the end
                        return

    def lines(
        self, start: int, end: float, query: LogQuery, *, is_line_start: bool = False
    ) -> Iterator[FileLine]:
        """Yields the lines that start between two offsets and match the query's filters."""
        reader = self._reader_at(max(0, start - LOOK_BACK_BYTES))
        before = reader.read(min(start, LOOK_BACK_BYTES))
        is_aligned = is_line_start or before[-1:] in b"\n\0"
        # Skipped lines are parsed only if a matching line needs their time.
        skipped = deque(before.split(b"\n"), NEIGHBOUR_LINES)
        needle = _needle(query.text)
        at_ms = None
        for offset, block in self._blocks(reader, end if self.is_compressed else min(end, self.size)):
            if needle and needle not in block.lower():
                skipped.extend(block.rsplit(b"\n", NEIGHBOUR_LINES))
                continue
            lines = block.removesuffix(b"\n").split(b"\n")
            candidates = [line for line in lines if needle in line.lower()] if needle else lines
            texts = dict(zip(candidates, log_texts([_decode(line) for line in candidates]), strict=True))
            is_unterminated = not block.endswith(b"\n")
            if at_ms is None:  # a banner at the top of a file gets the time of the first entry
                at_ms = self._first_time(lines[:NEIGHBOUR_LINES])
            for line in lines:
                line_offset = offset
                offset += len(line) + 1
                if line_offset >= end:
                    return
                if line_offset == start and not is_aligned:
                    skipped[-1] += line
                    continue
                if line not in texts:
                    skipped.append(line)
                    continue
                own_ms = line_time_ms(line, self.modified_ms // 1000)
                if skipped and not own_ms:
                    at_ms = self._first_time(reversed(skipped)) or at_ms
                at_ms = own_ms or at_ms
                skipped.clear()
                if at_ms is None and self.modified_ms < (query.since_ms or 0):
                    continue
                is_cut = is_unterminated and offset > self.size and self.ends_in_mid_line()
                text = log_text(_decode(line), is_cut=True) if is_cut else texts[line]
                if query.matches(at_ms, text):
                    yield FileLine(line_offset, at_ms, text, own_ms is not None)

    def _first_time(self, lines: Iterable[bytes]) -> int | None:
        return next(filter(None, (line_time_ms(line, self.modified_ms // 1000) for line in lines)), None)

    def last_lines(self, count: int, start: int, end: float, query: LogQuery) -> list[FileLine]:
        """Returns the last `count` results of `lines()`, without reading much more of the file than these lines."""
        found: list[FileLine] = []
        end = min(end, self.size)
        window = LOOK_BACK_BYTES
        while end > start and len(found) < count:
            first = max(start, int(end) - window)
            found[:0] = deque(self.lines(first, end, query), count - len(found))
            end = first
            window *= 32 if self.is_compressed else 2  # each window decompresses all that precedes it
        return found

    def span(self, since_ms: int | None, until_ms: int | None) -> tuple[int, float]:
        """Returns (start, end) offsets that enclose the starts of all lines logged in a time range."""
        start = 0 if since_ms is None else self._bisect(since_ms - DISORDER_MS)[0]
        end = inf if until_ms is None else self._bisect(until_ms + DISORDER_MS + 1)[1]
        return start, end

    def offset_at(self, at_ms: int) -> float:
        """Returns the offset of the first line at or after a time. A line without a time counts as written last."""
        lines = self.lines(self._bisect(at_ms)[0], inf, LogQuery())
        return next((line.offset for line in lines if (line.at_ms or self.modified_ms) >= at_ms), inf)

    def _bisect(self, at_ms: int) -> tuple[int, float]:
        """Bisects the file for a time. Returns the offsets of an earlier and a later line, usually one block apart."""
        low = 0
        first = next(self.lines(0, inf, LogQuery()), None)
        if first is None or (first.at_ms or 0) >= at_ms:
            return 0, 0
        high = self.size
        known_later = inf
        while high - low > BLOCK_BYTES:
            middle = (low + high) // 2
            line = next(self.lines(middle, high, LogQuery()), None)
            if line is not None and (line.at_ms or self.modified_ms) < at_ms:
                low = line.offset
                continue
            high = middle
            if line is not None and line.at_ms is not None:
                known_later = line.offset
        return low, known_later


def _decode(line: bytes) -> str:
    return line.removesuffix(b"\r").decode(errors="backslashreplace")


def _needle(text: str) -> bytes:
    """Returns a lower-case ASCII part of the search text, for a fast search in raw bytes; empty if there is none.

    Other characters are left out, because `bytes.lower` doesn't handle them, or escaping or masking may produce them.
    """
    phrases = re.findall(r"[!-~]+(?: [!-~]+)*", text.lower()) if "\\" not in text else []
    return max(phrases, key=len, default="").encode()
