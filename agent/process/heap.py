"""Heap of this process. Only glibc has the functions for it; with another C library they are left out."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import os
import time
from pathlib import Path

GROWTH_BYTES = 1 << 20
"""Growth of the memory after which garbage is searched. That takes tens of milliseconds."""
SEARCH_EVERY_S = 3600.0
"""Longest time between two searches. Little garbage keeps many pages, because it is strewn over them."""
BURST_OBJECTS = 1_000
"""Number of additional lists, dicts and other containers that make a burst. They take some hundred kilobytes."""
_M_ARENA_MAX = -8
_RAW_DOMAIN, _MEM_DOMAIN, _OBJ_DOMAIN = range(3)


class _Allocator(ctypes.Structure):
    """Python's PyMemAllocatorEx."""

    _fields_ = tuple((name, ctypes.c_void_p) for name in ("ctx", "malloc", "calloc", "realloc", "free"))


_least_bytes, _searched_at = 0, 0.0
_usual, _for_bursts = _Allocator(), _Allocator()
_in_use = _usual


def use_one_heap() -> None:
    """Has all threads share one heap. Else each gets its own, whose free end `trim` can't give back."""
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def put_bursts_on_heap() -> None:
    """Has the objects of a burst of work come from the C library, whose memory `trim` gives back page by page. Python's own
    allocator, pymalloc, gives back a megabyte only when no object is left in it, so an agent would stay as large as it once
    was. But it saves an idle agent a tenth of its CPU time, so `end_burst` returns to it.

    The garbage collector tells when a burst begins. pymalloc frees and resizes all blocks: it passes those that are not
    its own to the C library, as it does with each large one. Other allocators don't, so they are left alone.
    `sys.getallocatedblocks` counts too few from then on."""
    with contextlib.suppress(AttributeError):
        python = ctypes.pythonapi
        allocator_name = ctypes.PYFUNCTYPE(ctypes.c_char_p)(("_PyMem_GetCurrentAllocatorName", python))
        if allocator_name() != b"pymalloc" or not hasattr(ctypes.CDLL(None), "malloc_trim"):
            return
        python.PyMem_GetAllocator(_OBJ_DOMAIN, ctypes.byref(_usual))
        python.PyMem_GetAllocator(_RAW_DOMAIN, ctypes.byref(_for_bursts))
        _for_bursts.realloc, _for_bursts.free = _usual.realloc, _usual.free
        young, middle, old = gc.get_threshold()
        gc.set_threshold(BURST_OBJECTS, max(middle, young * middle // BURST_OBJECTS), old)
        gc.callbacks.append(lambda phase, info: _use(_for_bursts))


def end_burst() -> None:
    """Returns to pymalloc, until the number of objects grows again."""
    _use(_usual)


def _use(allocator: _Allocator) -> None:
    global _in_use
    if allocator is not _in_use:
        _in_use = allocator
        for domain in (_MEM_DOMAIN, _OBJ_DOMAIN):
            ctypes.pythonapi.PyMem_SetAllocator(domain, ctypes.byref(allocator))


def trim() -> None:
    """Gives freed memory back to the system. Python by itself hardly ever searches old objects for garbage here, because
    its collector runs rarely, and the C library keeps what was once needed. The search also empties Python's lists of
    free objects, each of which may hold on to a megabyte around it."""
    global _least_bytes, _searched_at
    now = time.monotonic()
    is_due = _own_bytes() > _least_bytes + GROWTH_BYTES or now > _searched_at + SEARCH_EVERY_S
    if is_due:
        _searched_at = now
        gc.collect()
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
    _least_bytes = _own_bytes() if is_due else min(_least_bytes, _own_bytes())


def _own_bytes() -> int:
    """Returns the resident memory that is not from files."""
    resident, of_files = map(int, Path("/proc/self/statm").read_bytes().split()[1:3])
    return (resident - of_files) * os.sysconf("SC_PAGESIZE")
