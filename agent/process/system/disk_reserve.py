"""Reserve on the node's disk, for the ops that free a full one.

An op is written to disk before it is applied. So on a full disk even a command that would free it would be refused. A
piece of this reserve is deleted first then. There are several, because the first command is seldom the right one, and
whatever filled the disk may take the room of each. Each piece is a file: that frees an inode too, and file systems that
copy on write can't shorten a file when they are full.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

PIECES = 8
PIECE_BYTES = 256 * 1024
"""Room for a start of the node, or for several ops."""
FREE_MIN_BYTES = 8 * 1024 * 1024
"""Free space below which nothing is reserved."""


class DiskReserve:
    """The files `reserve`, `reserve.1` and so on in a node's folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._pieces = [folder / (f"reserve.{number}" if number else "reserve") for number in range(PIECES)]

    def prepare(self) -> None:
        """Makes room to start on a full disk. Call this before the node's files are opened."""
        if not self.has_room():
            self.release()
        self.reserve()

    def has_room(self, size: int = PIECE_BYTES) -> bool:
        """Returns True if this user may write so many bytes. A file system that tells no size has room."""
        try:
            disk = os.statvfs(self._folder)
        except OSError:
            return False
        return not disk.f_blocks or (disk.f_bavail if os.geteuid() else disk.f_bfree) * disk.f_frsize >= size

    def is_complete(self) -> bool:
        return all(os.path.exists(piece) for piece in self._pieces)  # noqa: PTH110 - never raises

    def reserve(self) -> None:
        """Writes the missing pieces while there is plenty of space. The bytes are random: some file systems store others
        without using space."""
        for piece in self._pieces:
            try:
                if not piece.exists() and self.has_room(FREE_MIN_BYTES):
                    piece.write_bytes(os.urandom(PIECE_BYTES))
            except OSError:
                with contextlib.suppress(OSError):
                    piece.unlink()
                return

    def release(self) -> bool:
        """Deletes one piece; returns False if there was none."""
        for piece in reversed(self._pieces):
            with contextlib.suppress(OSError):
                piece.unlink()
                return True
        return False
