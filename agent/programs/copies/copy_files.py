"""Files in which a node keeps the newest state and log lines of other nodes, within limits of size and age."""

from __future__ import annotations

import os
import re
import shutil
import time
from pathlib import Path

from agent.process.system.small_files import write_file
from agent.programs.copies.disk_errors import disk_refusal, free_bytes
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text

PART_BYTES = 256 * 1024
"""Size of one part, such as the log of a program. Of a longer log the newest lines are kept."""
SLACK_BYTES = PART_BYTES
"""Bytes that a log may have above its limit before it is shortened, because that writes the whole file."""
NODE_BYTES = 6 << 20
ALL_BYTES = 64 << 20
KEPT_S = 7 * 24 * 3600.0
"""Age at which the copies of a node are deleted, counted from the last one that it sent."""
FREE_MIN_BYTES = 256 << 20
"""Free space below which nothing is kept for others."""
CHECK_AFTER_S = 600.0
IN_PLACE_MAX_BYTES = 16 * 1024
_PART = re.compile(r"[a-z_]{1,32}(/[A-Za-z0-9][A-Za-z0-9._@-]{0,127})?")


def _newest(path: Path) -> bytes:
    """Returns a part; of a log that is longer than PART_BYTES, the last whole lines."""
    data = path.read_bytes()
    return data if len(data) <= PART_BYTES else data[-PART_BYTES:].partition(b"\n")[2]


def _replace(path: Path, data: bytes) -> None:
    """Overwrites a small file that keeps its size. A new file would cost the disk six blocks more, each minute."""
    if len(data) <= IN_PLACE_MAX_BYTES and path.exists() and path.stat().st_size == len(data):
        with path.open("r+b") as file:
            file.write(data)
    else:
        write_file(path, data, durable=False)


class CopyFiles:
    """Copies of many nodes, in one folder for each node."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._checked_at = float("-inf")

    def write(self, node: int, part: str, data: bytes, *, append: bool) -> None:
        """Writes a part of a node's copies, or adds lines to it. Refused if the disk is full."""
        if len(data) > PART_BYTES:
            raise RemoteError(f"{part[:64]}: more than {PART_BYTES} bytes")
        path = self._path(node, part)
        try:
            if time.monotonic() - self._checked_at >= CHECK_AFTER_S or not path.exists():
                self._make_room()
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            if not append:
                _replace(path, data)
                return
            with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
                size = file.seek(0, os.SEEK_END)
                if data and size >= len(data):  # a call may be repeated over another link
                    file.seek(size - len(data))
                    if file.read() == data:
                        return
                file.write(data)
                size = file.tell()
            if size > PART_BYTES + SLACK_BYTES:
                write_file(path, _newest(path), durable=False)
        except OSError as error:
            raise disk_refusal(error, "a copy for another node") from error

    def read(self, node: int, part: str) -> tuple[bytes, int] | None:
        """Returns a part of a node's copies and its age in milliseconds; None if there is none."""
        path = self._path(node, part)
        try:
            return _newest(path), max(0, round((time.time() - path.stat().st_mtime) * 1000))
        except OSError:
            return None

    def _path(self, node: int, part: str) -> Path:
        if not _PART.fullmatch(part):
            raise RemoteError(f"{part[:64]!r}: not a part of a node's copies")
        return self._folder / id_text(node) / part.replace("/", ",")

    def _make_room(self) -> None:
        """Deletes old copies. Refused if the disk has too little room for new ones."""
        self._checked_at = time.monotonic()
        if not self._folder.exists():
            self._folder.mkdir(parents=True, mode=0o700)
        self.delete_old()
        if free_bytes(self._folder) < FREE_MIN_BYTES:
            raise Refused("disk_full", "too little free space to keep copies for other nodes")

    def delete_old(self) -> None:
        """Deletes copies that are too old, and the oldest ones beyond the limits of size. OSError."""
        by_age = []
        for folder in list(self._folder.glob("*")):
            files = sorted(
                ((info.st_mtime, info.st_size, path) for path in folder.iterdir() if (info := path.stat())),
                reverse=True,
            )
            size = 0
            for _, file_size, path in files:
                size += file_size
                if size > NODE_BYTES:
                    path.unlink()
            by_age.append((files[0][0] if files else 0.0, min(size, NODE_BYTES), folder))
        total = 0
        for changed_at, size, folder in sorted(by_age, reverse=True):
            total += size
            if total > ALL_BYTES or time.time() - changed_at > KEPT_S:
                shutil.rmtree(folder)
