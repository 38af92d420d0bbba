"""Reserve on the node's disk, for the ops that free a full one.

An op is written to disk before it is applied. So on a full disk even a drain that would free it would be refused. This
reserve is deleted first then: its size is enough for thousands of records.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

RESERVE_BYTES = 1024 * 1024
FREE_MIN_BYTES = 8 * RESERVE_BYTES
"""Free space below which nothing is reserved."""
START_BYTES = RESERVE_BYTES // 4
"""Free space below which a node can't start."""


class DiskReserve:
    """The file `reserve` in a node's folder."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "reserve"

    def prepare(self) -> None:
        """Makes room to start on a full disk. Call this before the node's files are opened."""
        if self._free() < START_BYTES:
            self.release()
        self.reserve()

    def reserve(self) -> None:
        """Writes the reserve if there is plenty of space. The bytes are random: some file systems store others without
        using space."""
        if self._path.exists() or self._free() < FREE_MIN_BYTES:
            return
        with contextlib.suppress(OSError):
            self._path.write_bytes(os.urandom(RESERVE_BYTES))

    def release(self) -> bool:
        """Deletes the reserve; returns False if there was none."""
        try:
            self._path.unlink()
        except OSError:
            return False
        return True

    def _free(self) -> int:
        try:
            disk = os.statvfs(self._path.parent)
        except OSError:
            return 0
        return disk.f_bavail * disk.f_frsize if os.geteuid() else disk.f_bfree * disk.f_frsize
