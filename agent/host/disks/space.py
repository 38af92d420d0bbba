"""Computes a file system's space and inode usage as `df` does, and decides when it counts as full. Pure."""

import math
from typing import NamedTuple

GIB = 1 << 30
FULL_FROM = 0.90
"""Used fraction at which a file system becomes full."""
FULL_UNTIL = 0.85
"""Used fraction below which a full file system recovers."""
FREE_FROM_BYTES = 100 * GIB
"""A file system with this much free space doesn't become full, whatever fraction is used."""
FREE_UNTIL_BYTES = 150 * GIB
"""A full file system recovers once it has more than this much free space."""
THRESHOLD_MARGIN = 0.02
"""Share by which usage has to fall below `disk_full` before a file system is no longer full."""


class Space(NamedTuple):
    """The capacity and usage of a file system.

    `free_bytes` excludes the blocks reserved for root. `inodes` is 0 if the file system has no fixed number of them.
    """

    size_bytes: int
    used_bytes: int
    free_bytes: int
    inodes: int = 0
    free_inodes: int = 0
    is_stopped: bool = False
    """True if the file system still reports its usage, but rejects writes after errors."""
    id: int = 0
    """The file system id (`f_fsid`), which is the same on a host and in its containers; 0 if unknown."""

    @classmethod
    def of(cls, unit: int, blocks: int, free: int, available: int, inodes: int, free_inodes: int) -> Space:
        """Builds a Space from statvfs(3) values. Clamps each value, because some file servers report nonsense."""
        size, free, available = (min(2**62, max(0, unit * count)) for count in (blocks, free, available))
        inode_counts = (inodes, free_inodes) if 0 <= free_inodes <= inodes < 2**62 else (0, 0)
        return cls(size, max(0, size - free), min(size, available), *inode_counts)

    @property
    def used(self) -> float | None:
        usable = self.used_bytes + self.free_bytes
        return self.used_bytes / usable if usable else None

    @property
    def inodes_used(self) -> float | None:
        return 1 - self.free_inodes / self.inodes if self.inodes else None

    @property
    def level(self) -> float:
        """The used fraction of space or of inodes, whichever is higher."""
        return max(self.used or 0.0, self.inodes_used or 0.0)


class Shortage(NamedTuple):
    """Flags for the resources that a file system is running out of."""

    space: bool = False
    inodes: bool = False


def shortage(space: Space, before: Shortage, full_percent: float | None = None) -> Shortage:
    """Decides whether space or inodes are low. Applies hysteresis to `before`, so a disk at the threshold doesn't flap.

    `full_percent` is the setting `disk_full`, which replaces the built-in rule for space.
    """
    used = round(space.used or 0.0, 6)
    inodes = round(space.inodes_used or 0.0, 6)
    if full_percent is not None:
        threshold = full_percent / 100
        if before.space:
            threshold = max(threshold - THRESHOLD_MARGIN, threshold / 2)
        lacks_space = used >= round(threshold, 6)
    elif before.space:
        lacks_space = used >= FULL_UNTIL and space.free_bytes <= FREE_UNTIL_BYTES
    else:
        lacks_space = used >= FULL_FROM and space.free_bytes < FREE_FROM_BYTES
    return Shortage(lacks_space, inodes >= (FULL_UNTIL if before.inodes else FULL_FROM))


def round_up(fraction: float, parts: int) -> int:
    """Scales a fraction to `parts` (100 for percent), and rounds up as `df` does."""
    return math.ceil(round(fraction * parts, 6))
