"""Writes the archives that `qd deploy` uploads.

Python goes into a .tar.gz, which a host's shell can unpack. The packages go into a .zst of (path, content) pairs in the
`marshal` format, because Python's `tarfile` takes twice as long for their thousands of small files.
"""

import gzip
import io
import marshal
import os
import tarfile
from collections.abc import Iterable
from compression import zstd
from pathlib import Path

from tui.deploy.installer.host_facts import STAMP

GZIP_LEVEL = 2
ZSTD_HEADER_MAX_BYTES = 18

type Entry = tuple[str, int, bytes | str]
"""One file: its path, its mode, and its content or the target of its symbolic link."""


def write_tar(path: Path, entries: Iterable[Entry], *, keep: int) -> None:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, mode, content in entries:
            _add(archive, name, mode, content)
    _store(path, gzip.compress(buffer.getbuffer(), GZIP_LEVEL), keep)


def write_packages(path: Path, files: Iterable[tuple[str, bytes]], *, keep: int) -> None:
    _store(path, zstd.compress(b"".join(map(marshal.dumps, files))), keep)


def unpacked_bytes(archive: Path) -> int:
    """Returns the size of an archive after decompression, which gzip stores at the end, and zstd at the start."""
    with archive.open("rb") as file:
        if archive.suffix == ".gz":
            file.seek(-4, os.SEEK_END)
            return int.from_bytes(file.read(), "little")
        return zstd.get_frame_info(file.read(ZSTD_HEADER_MAX_BYTES)).decompressed_size or 0


def _store(path: Path, content: bytes, keep: int) -> None:
    """Atomically writes an archive, and deletes all but the `keep` most recently used archives in its folder."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        temporary.write_bytes(content)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    archives = [*path.parent.glob("*.gz"), *path.parent.glob("*.zst")]
    for old in sorted(archives, key=lambda each: each.stat().st_mtime)[:-keep]:
        old.unlink(missing_ok=True)


def _add(archive: tarfile.TarFile, name: str, mode: int, content: bytes | str) -> None:
    entry = tarfile.TarInfo(name)
    entry.mtime = STAMP
    entry.mode = mode & 0o755 | 0o644
    if isinstance(content, str):
        entry.type = tarfile.SYMTYPE
        entry.linkname = content
        archive.addfile(entry)
    else:
        entry.size = len(content)
        archive.addfile(entry, io.BytesIO(content))
