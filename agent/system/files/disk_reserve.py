"""Reserves disk space, so that a node with a full disk can still accept commands that free space.

An op is written to disk before it is applied, so a full disk would block even a cleanup command. One reserve file is
then deleted to make room. There are several, because the first command is seldom the right one, and the program that
filled the disk may use up the freed space. They are separate files, because deleting one also frees an inode, and a
full copy-on-write file system can't truncate a file.
"""

import contextlib
import logging
import os
from pathlib import Path

logger = logging.getLogger(__name__)

PIECES = 8
PIECE_BYTES = 256 * 1024
"""Size of one reserve file: enough for one start of the node, or for several ops."""
FREE_MIN_BYTES = 8 * 1024 * 1024
"""Free space below which nothing is reserved."""


class DiskReserve:
    """Manages the placeholder files `reserve`, `reserve.1` and so on, which are deleted when the disk is full."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._pieces = [folder / (f"reserve.{number}" if number else "reserve") for number in range(PIECES)]

    def prepare(self) -> None:
        """Frees one reserve file if the disk is full, or else refills the reserve. Call this before opening any store."""
        if not self.has_room():
            self.release()
        self.reserve()

    def has_room(self, size: int = PIECE_BYTES) -> bool:
        """Returns True if this user can write `size` bytes, or if the file system doesn't report its size."""
        try:
            disk = os.statvfs(self._folder)
        except OSError:
            return False
        is_root = os.geteuid() == 0
        free_blocks = disk.f_bfree if is_root else disk.f_bavail
        return not disk.f_blocks or free_blocks * disk.f_frsize >= size

    def is_complete(self) -> bool:
        return all(os.path.exists(piece) for piece in self._pieces)  # noqa: PTH110 - never raises

    def reserve(self) -> None:
        """Creates the missing reserve files, as long as FREE_MIN_BYTES are free."""
        for piece in self._pieces:
            try:
                if not piece.exists() and self.has_room(FREE_MIN_BYTES):
                    # Random bytes take up space even on a file system that compresses.
                    piece.write_bytes(os.urandom(PIECE_BYTES))
            except OSError as error:
                logger.debug("refilling the disk reserve failed: %s", type(error).__name__)
                with contextlib.suppress(OSError):
                    piece.unlink()
                return

    def release(self) -> bool:
        """Deletes one reserve file. Returns False if none could be deleted."""
        for piece in reversed(self._pieces):
            with contextlib.suppress(OSError):
                piece.unlink()
                logger.debug("deleted %s to free disk space", piece.name)
                return True
        return False
