"""New lines of a log that is rotated and compressed, also after a time without a reader."""

from __future__ import annotations

import gzip
import os
import zlib
from collections.abc import Iterator
from io import BytesIO
from itertools import chain
from pathlib import Path

import msgspec

from agent.process.host_text import host_text

LINES_BYTES_MAX = 16 << 20
"""Maximum that is read of one file; of a longer one the end."""


class Position(msgspec.Struct, frozen=True, array_like=True):
    """End of what was read: the file, by its inode, and the number of bytes."""

    inode: int
    offset: int


def read_new(path: Path, position: Position | None, since_ms: int) -> tuple[Iterator[str], Position | None]:
    """Returns the lines after a position, oldest first, and the new position. Where the file of that position is gone, or
    without one, all files are read that were written after `since_ms`: then the caller drops the lines that it knows."""
    try:
        status = path.stat()
    except OSError:
        return iter(()), position
    same = position is not None and position.inode == status.st_ino and position.offset <= status.st_size
    older: list[Iterator[str]] = []
    for file in () if same else _rotated(path, since_ms):
        if position is not None and file.stat().st_ino == position.inode:
            older = [_lines(_read(file, position.offset)[1])]  # the files before this one were read
        else:
            older.append(_lines(_read(file, 0)[1]))
    start, data = _read(path, position.offset if same and position is not None else 0)
    return chain(*older, _lines(data)), Position(status.st_ino, start + data.rfind(b"\n") + 1)


def _rotated(path: Path, since_ms: int) -> Iterator[Path]:
    """Yields the rotated files that were written after `since_ms`, the oldest first."""
    found = []
    for file in path.parent.glob(f"{path.name}[.-]*"):
        try:
            found.append((file.stat().st_mtime_ns, file))
        except OSError:
            continue
    yield from (file for at_ns, file in sorted(found) if at_ns // 1_000_000 >= since_ms)


def _read(path: Path, offset: int) -> tuple[int, bytes]:
    """Returns the bytes from an offset on, at most the last LINES_BYTES_MAX, and where they begin. Returns none if the file
    can't be read."""
    try:
        if path.suffix == ".gz":
            with gzip.open(path) as packed:
                return 0, packed.read(LINES_BYTES_MAX)
        with path.open("rb") as plain:
            start = max(offset, os.fstat(plain.fileno()).st_size - LINES_BYTES_MAX)
            plain.seek(start)
            return start, plain.read(LINES_BYTES_MAX)
    except (OSError, EOFError, zlib.error):
        return offset, b""


def _lines(data: bytes) -> Iterator[str]:
    """Yields the complete lines. A list of all would take more memory than everything else here."""
    for line in BytesIO(data):
        if line.endswith(b"\n"):
            yield host_text(line[:-1])
