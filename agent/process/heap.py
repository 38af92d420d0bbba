"""Heap of this process."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import sys

GROWTH_BLOCKS = 10_000
"""Number of new objects, about a megabyte, after which garbage is searched. That takes tens of milliseconds."""

_least_blocks = 0


def trim() -> None:
    """Gives freed memory back to the system. Python by itself hardly ever searches old objects for garbage here, because
    its collector runs rarely, and the C library keeps what was once needed."""
    global _least_blocks
    if sys.getallocatedblocks() > _least_blocks + GROWTH_BLOCKS:
        gc.collect()
        _least_blocks = sys.getallocatedblocks()
    _least_blocks = min(_least_blocks, sys.getallocatedblocks())
    with contextlib.suppress(AttributeError):  # only glibc has the function
        ctypes.CDLL(None).malloc_trim(0)
