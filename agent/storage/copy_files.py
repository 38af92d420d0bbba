"""Stores backups of other nodes' latest state and log lines on disk, limited by size and age.

A node's backup consists of named parts, such as the log of one daemon. Each part is a file.
"""

import logging
import os
import re
import shutil
import time
from pathlib import Path

from agent.storage.disk_errors import disk_refusal, free_bytes
from agent.system.clocks.steady_clock import retention
from agent.system.files.small_files import write_file
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text
from discovery.time_units import DAY_S

logger = logging.getLogger(__name__)

PART_BYTES = 256 * 1024
"""Maximum size of one backup file, such as a daemon's log. A longer log keeps only its newest lines."""
SLACK_BYTES = PART_BYTES
"""Bytes that a log may have above its limit before it is shortened, because that writes the whole file."""
NODE_BYTES = 6 << 20
TOTAL_MAX_BYTES = 64 << 20
RETENTION_S = 7 * DAY_S
"""Time after a node's last update at which its backups are deleted."""
FREE_MIN_BYTES = 256 << 20
"""Minimum free disk space for storing other nodes' backups."""
CHECK_AFTER_S = 600.0
IN_PLACE_MAX_BYTES = 16 * 1024
_PART = re.compile(r"[a-z_]{1,32}(/[A-Za-z0-9][A-Za-z0-9._@-]{0,127})?")


def _read_tail(path: Path) -> bytes:
    """Returns the file's content, or the complete lines in its last PART_BYTES if it is longer."""
    data = path.read_bytes()
    return data if len(data) <= PART_BYTES else data[-PART_BYTES:].partition(b"\n")[2]


def _overwrite(path: Path, data: bytes) -> None:
    """Replaces a file's content, in place if the file is small and its size is unchanged.

    Creating a new file would write six more disk blocks every minute.
    """
    if len(data) <= IN_PLACE_MAX_BYTES and path.exists() and path.stat().st_size == len(data):
        with path.open("r+b") as file:
            file.write(data)
    else:
        write_file(path, data, durable=False)


class CopyFiles:
    """On-disk backups of other nodes' state and logs, with one folder per node."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._checked_at = float("-inf")

    def write(self, node: int, part: str, data: bytes, *, append: bool) -> None:
        """Replaces or appends to the backup file `part` of a node. Raises Refused if the disk is full."""
        if len(data) > PART_BYTES:
            raise RemoteError(f"{part[:64]}: more than {PART_BYTES} bytes")
        path = self._path(node, part)
        try:
            if time.monotonic() - self._checked_at >= CHECK_AFTER_S or not path.exists():
                self._make_room()
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            if not append:
                _overwrite(path, data)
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
                write_file(path, _read_tail(path), durable=False)
        except OSError as error:
            raise disk_refusal(error, "a copy for another node") from error

    def read(self, node: int, part: str) -> tuple[bytes, int] | None:
        """Returns (content, age in ms) of the backup file `part` of a node, or None if it can't be read."""
        path = self._path(node, part)
        try:
            data = _read_tail(path)
            age_s = time.time() - path.stat().st_mtime
        except OSError:
            return None
        return data, max(0, round(age_s * 1000))

    def _path(self, node: int, part: str) -> Path:
        if not _PART.fullmatch(part):
            raise RemoteError(f"{part[:64]!r}: not a part of a node's copies")
        return self._folder / id_text(node) / part.replace("/", ",")

    def _make_room(self) -> None:
        """Deletes old backups of other nodes. Raises Refused `disk_full` if too little space is free afterwards."""
        self._checked_at = time.monotonic()
        if not self._folder.exists():
            self._folder.mkdir(parents=True, mode=0o700)
        self.delete_old()
        if free_bytes(self._folder) < FREE_MIN_BYTES:
            raise Refused("disk_full", "too little free space to keep copies for other nodes")

    def delete_old(self) -> None:
        """Deletes expired backups, and the oldest backups that exceed the size limits. May raise OSError."""
        by_age = []
        for folder in list(self._folder.glob("*")):
            files = []
            for path in folder.iterdir():
                info = path.stat()
                files.append((info.st_mtime, info.st_size, path))
            files.sort(reverse=True)

            size = 0
            for _, file_size, path in files:
                size += file_size
                if size > NODE_BYTES:
                    path.unlink()
            by_age.append((files[0][0] if files else 0.0, min(size, NODE_BYTES), folder))

        total = 0
        for changed_at, size, folder in sorted(by_age, reverse=True):
            total += size
            if total > TOTAL_MAX_BYTES or time.time() - changed_at > retention(RETENTION_S):
                logger.debug("deleting the backups of node %s", folder.name)
                shutil.rmtree(folder)
