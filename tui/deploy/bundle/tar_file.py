"""Writes the archives that `qd deploy` uploads."""

import io
import os
import tarfile
from collections.abc import Iterable
from pathlib import Path

COMPRESSION = 4
STAMP = 946_684_800
"""Fixed modification time of every archived file, so that equal content gives equal archives."""

type Entry = tuple[str, int, bytes | str]
"""One file: its path, its mode, and its content or the target of its symbolic link."""


def write_archive(path: Path, entries: Iterable[Entry], *, keep: int) -> None:
    """Atomically writes a .tar.gz, and deletes all but the `keep` most recently used archives in its folder."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with tarfile.open(temporary, "w:gz", compresslevel=COMPRESSION) as archive:
            for name, mode, content in entries:
                _add(archive, name, mode, content)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    for old in sorted(path.parent.glob("*.tar.gz"), key=lambda each: each.stat().st_mtime)[:-keep]:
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
