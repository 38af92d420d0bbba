"""Space and inodes of a file system as `df` counts them, and the rule that says when it is full. Pure."""

from __future__ import annotations

import math
from typing import NamedTuple

GIB = 1 << 30
FULL_FROM, FULL_UNTIL = 0.90, 0.85
FREE_FROM_BYTES, FREE_UNTIL_BYTES = 100 * GIB, 150 * GIB
"""Free space with which a large file system is not full, whatever share is used."""
THRESHOLD_MARGIN = 0.02
"""Share by which usage has to fall below `disk_full` before a file system is no longer full."""


class Space(NamedTuple):
    """`free_bytes` is without the blocks that are kept for root. A file system without a fixed number of inodes has 0."""

    size_bytes: int
    used_bytes: int
    free_bytes: int
    inodes: int = 0
    free_inodes: int = 0
    is_stopped: bool = False
    """True if it gives these figures, but takes no writes after errors."""
    id: int = 0
    """The same on a host and in its guest; 0 if it isn't known."""

    @classmethod
    def of(cls, unit: int, blocks: int, free: int, available: int, inodes: int, free_inodes: int) -> Space:
        """Returns the space for the figures of statvfs(3). Servers make some up, so each is kept in its range."""
        size, free, available = (min(2**62, max(0, unit * count)) for count in (blocks, free, available))
        known = (inodes, free_inodes) if 0 <= free_inodes <= inodes < 2**62 else (0, 0)
        return cls(size, max(0, size - free), min(size, available), *known)

    @property
    def used(self) -> float | None:
        usable = self.used_bytes + self.free_bytes
        return self.used_bytes / usable if usable else None

    @property
    def inodes_used(self) -> float | None:
        return 1 - self.free_inodes / self.inodes if self.inodes else None

    @property
    def level(self) -> float:
        """The used share of what runs out first."""
        return max(self.used or 0.0, self.inodes_used or 0.0)


class Shortage(NamedTuple):
    """Says what a file system is short of."""

    space: bool = False
    inodes: bool = False


def shortage(now: Space, before: Shortage, full_percent: float | None = None) -> Shortage:
    """Returns what is short. A shortage ends well clear of where it began, so that a disk at the limit has one state.

    `full_percent` is the setting `disk_full`, which replaces the built-in rule for space.
    """
    used = round(now.used or 0.0, 6)
    inodes = round(now.inodes_used or 0.0, 6)
    if full_percent is not None:
        threshold = full_percent / 100
        if before.space:
            threshold = max(threshold - THRESHOLD_MARGIN, threshold / 2)
        lacks_space = used >= round(threshold, 6)
    elif before.space:
        lacks_space = used >= FULL_UNTIL and now.free_bytes <= FREE_UNTIL_BYTES
    else:
        lacks_space = used >= FULL_FROM and now.free_bytes < FREE_FROM_BYTES
    return Shortage(lacks_space, inodes >= (FULL_UNTIL if before.inodes else FULL_FROM))


def rounded_up(share: float, parts: int) -> int:
    """Returns a share as a number of `parts`, rounded up as by `df`."""
    return math.ceil(round(share * parts, 6))
