"""Keeps this process's memory use low. The allocator calls need glibc, and are skipped with other C libraries."""

import contextlib
import ctypes
import gc
import os
import time
from pathlib import Path

from discovery.time_units import HOUR_S

GROWTH_BYTES = 1 << 20
"""Memory growth that triggers a full garbage collection, which takes tens of milliseconds."""
COLLECT_EVERY_S = HOUR_S
"""Maximum time between full garbage collections. Even a little garbage pins many pages, as it is scattered."""
_M_ARENA_MAX = -8
_MADV_NOHUGEPAGE = 15

_baseline_bytes = 0
_collected_at = 0.0


def use_one_heap() -> None:
    """Makes all threads share one malloc arena, because `trim` can't release the end of a per-thread arena."""
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def avoid_huge_pages() -> None:
    """Opts the current anonymous mappings out of transparent huge pages, which Debian enables for all processes.

    When the kernel merges small pages into one of 2 MiB, the free gaps between them become resident too. `prctl` would
    also cover future mappings, but daemons and commands would inherit that setting.
    """
    madvise = ctypes.CDLL(None).madvise
    for line in Path("/proc/self/maps").read_bytes().rstrip().split(b"\n"):
        addresses, permissions, _offset, _device, inode, *_name = line.split()
        if permissions == b"rw-p" and inode == b"0":
            start, end = (int(address, 16) for address in addresses.split(b"-"))
            # The result is ignored: a kernel without huge pages refuses the advice.
            madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MADV_NOHUGEPAGE)


def trim() -> None:
    """Returns freed memory to the operating system, after collecting young garbage, or all garbage if that is due.

    With the agent's thresholds, Python hardly ever collects old objects, and the C library retains freed memory. A full
    collection also clears Python's free lists, in which each object can pin a megabyte.
    """
    global _baseline_bytes, _collected_at
    now = time.monotonic()
    is_due = _anonymous_bytes() > _baseline_bytes + GROWTH_BYTES or now > _collected_at + COLLECT_EVERY_S
    if is_due:
        _collected_at = now
        gc.collect()
        avoid_huge_pages()
    else:
        gc.collect(0)
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
    _baseline_bytes = _anonymous_bytes() if is_due else min(_baseline_bytes, _anonymous_bytes())


def _anonymous_bytes() -> int:
    """Returns the size of the resident memory that is not backed by files."""
    resident, file_backed = map(int, Path("/proc/self/statm").read_bytes().split()[1:3])
    return (resident - file_backed) * os.sysconf("SC_PAGESIZE")
