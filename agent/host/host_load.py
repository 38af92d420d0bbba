"""Load of this host's processors and memory, read from /proc.

Not by psutil, which needs several times as long for each of these, and an idle agent reads them every five seconds."""

from __future__ import annotations

import os
from collections.abc import Set
from typing import NamedTuple

PROCESSORS = "/proc/stat"
MEMORY = "/proc/meminfo"
ZFS_CACHE = "/proc/spl/kstat/zfs/arcstats"
PRESSURE = "/proc/pressure"
_GUEST, _IDLE = slice(8, 10), slice(3, 5)
"""Fields of a processor in /proc/stat: guests, which count as user time already, and idle time with waits for a disk."""
_PAGE_BYTES = 4096


class ProcessorTimes:
    """Times of each processor at the last reading."""

    def __init__(self) -> None:
        self._last: dict[int, tuple[int, int]] = {}

    def loads(self) -> list[float]:
        """Returns the load of each processor since the last reading in percent; nothing at the first. Raises OSError."""
        now = {}
        for line in read_proc(PROCESSORS).split(b"\n")[1:]:
            if not line.startswith(b"cpu"):
                break
            number, *fields = map(int, line[3:].split())
            now[number] = (sum(fields) - sum(fields[_GUEST]), sum(fields[_IDLE]))
        last, self._last = self._last, now
        if last.keys() != now.keys():
            return []
        return [
            100 * (1 - (idle - idle_before) / (total - before)) if total > before else 0.0
            for (total, idle), (before, idle_before) in zip(now.values(), last.values(), strict=True)
        ]

    def only(self, loads: list[float], numbers: Set[int]) -> list[float]:
        """Returns the loads of the processors with these numbers; none if some of them aren't listed. A guest of LXC
        knows the numbers that its processors have on the host, while its /proc/stat counts them from 0."""
        if not numbers <= self._last.keys():
            return []
        return [load for number, load in zip(self._last, loads, strict=False) if number in numbers]


class MemoryUse(NamedTuple):
    """Used shares in percent. A host without swap space uses none."""

    memory: float
    swap: float | None


def memory_bytes() -> int:
    """Returns the size of the memory. Raises OSError, ValueError or LookupError."""
    return 1024 * _figure(read_proc(MEMORY), b"MemTotal:")


def memory_use() -> MemoryUse:
    """Returns the use of memory, without the caches that are freed on demand. Raises OSError, ValueError or LookupError."""
    text = read_proc(MEMORY)
    total, free = _figure(text, b"MemTotal:"), _figure(text, b"MemAvailable:")
    if total <= 0:
        raise ValueError("no memory")
    used, swap = total - free, None
    if (cache := _zfs_cache_bytes(1024 * total) // 1024) <= used:
        used -= cache
    if b"SwapTotal:" in text:
        swap_total, swap_free = _figure(text, b"SwapTotal:"), _figure(text, b"SwapFree:")
        swap = 100 * (swap_total - swap_free) / swap_total if swap_total else 0.0
    return MemoryUse(100 * used / total, swap)


def _zfs_cache_bytes(memory_bytes: int) -> int:
    """Returns what the cache of ZFS gives back on demand, as htop counts it. The kernel takes all of it for used. A
    container sees the cache of its host, which is no part of its own memory."""
    try:
        text = read_proc(ZFS_CACHE)
        if b"\nmemory_all_bytes " in text and _figure(text, b"\nmemory_all_bytes ", 1) > 1.05 * memory_bytes:
            return 0
        return max(0, _figure(text, b"\nsize ", 1) - _figure(text, b"\nc_min ", 1))
    except (OSError, ValueError, LookupError):
        return 0


def pressure(resource: str) -> float | None:
    """Returns for how many percent of the last 10 s some program waited for `cpu`, `memory` or `io`. None if the kernel
    doesn't count that."""
    try:
        return float(_figure_text(read_proc(f"{PRESSURE}/{resource}"), b"some avg10="))
    except (OSError, ValueError, LookupError):
        return None


def _figure(text: bytes, key: bytes, skip: int = 0) -> int:
    return int(_figure_text(text, key, skip))


def _figure_text(text: bytes, key: bytes, skip: int = 0) -> bytes:
    return text.partition(key)[2].split(None, skip + 1)[skip]


def read_proc(path: str) -> bytes:
    """Returns a file of /proc, which may come page by page. Raises OSError."""
    file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        parts = [os.read(file, 1 << 16)]
        while len(parts[-1]) > _PAGE_BYTES // 2:
            parts.append(os.read(file, 1 << 16))
        return b"".join(parts)
    finally:
        os.close(file)
