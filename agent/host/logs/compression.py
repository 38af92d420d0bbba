"""Reads compressed log files. Does blocking I/O."""

import importlib
import io
import os
import re
from collections.abc import Callable
from typing import NamedTuple

SUFFIXES = (".gz", ".xz", ".bz2", ".zst")


class Compression(NamedTuple):
    name: str
    magic: bytes
    """A pattern for the start of a file."""
    module: str
    """The module of the standard library that reads the format. Some builds of Python lack it."""


_FORMATS = (
    Compression("gzip", b"\x1f\x8b", "gzip"),
    Compression("xz", b"\xfd7zXZ\0", "lzma"),
    Compression("bzip2", b"BZh", "bz2"),
    # pzstd starts with a skippable frame.
    Compression("zstd", rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", "compression.zstd"),
)


def compression_of(file: io.FileIO) -> Compression | None:
    head = os.pread(file.fileno(), 6, 0)
    return next((each for each in _FORMATS if re.match(each.magic, head)), None)


class Decompressed(io.RawIOBase):
    """The content of a compressed file. Every failure is an OSError. A backward seek starts again at the beginning."""

    def __init__(self, file: io.FileIO, compression: Compression) -> None:
        try:
            self._reader = importlib.import_module(compression.module).open(file)
        except ImportError:
            raise OSError(
                f"not read, because the agent's Python can't decompress {compression.name}"
            ) from None

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: object) -> int:
        return _checked(lambda: self._reader.readinto(buffer))

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return _checked(lambda: self._reader.seek(offset, whence))


def _checked(read: Callable[[], int]) -> int:
    try:
        return read()
    except Exception as error:  # each module has its own exceptions
        if "too much memory" in str(error):  # zstd has no error codes in Python
            raise OSError("not read, because decompressing it takes more than 128 MiB of memory") from error
        raise OSError(getattr(error, "strerror", None) or "the compressed file is damaged") from error
