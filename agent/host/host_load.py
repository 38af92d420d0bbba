"""Reads this host's CPU and memory usage from /proc.

psutil is not used because it is several times slower, and even an idle agent samples every five seconds.
"""

import os
from collections.abc import Set
from typing import NamedTuple

PROCESSORS = "/proc/stat"
MEMORY = "/proc/meminfo"
ZFS_CACHE = "/proc/spl/kstat/zfs/arcstats"
PRESSURE = "/proc/pressure"
_GUEST = slice(8, 10)
"""The guest fields of a CPU line in /proc/stat. User time already includes them."""
_IDLE = slice(3, 5)
"""The idle and iowait fields of a CPU line in /proc/stat."""
_PAGE_BYTES = 4096


class ProcessorTimes:
    """Computes the load of each CPU from the difference between consecutive readings of /proc/stat."""

    def __init__(self) -> None:
        self._last: dict[int, tuple[int, int]] = {}
        """The (total, idle) ticks at the previous reading, by CPU number."""

    def loads(self) -> list[float]:
        """Returns each CPU's load in percent since the previous call, or an empty list on the first call.

        Raises OSError if /proc/stat can't be read.
        """
        current = {}
        for line in read_proc(PROCESSORS).split(b"\n")[1:]:
            if not line.startswith(b"cpu"):
                break
            number, *fields = map(int, line[3:].split())
            current[number] = (sum(fields) - sum(fields[_GUEST]), sum(fields[_IDLE]))
        last = self._last
        self._last = current
        if last.keys() != current.keys():
            return []
        return [
            100 * (1 - (idle - idle_before) / (total - total_before)) if total > total_before else 0.0
            for (total, idle), (total_before, idle_before) in zip(
                current.values(), last.values(), strict=True
            )
        ]

    def select(self, loads: list[float], numbers: Set[int]) -> list[float]:
        """Returns the entries of `loads` for the given CPU numbers, or [] if /proc/stat lacks any of these CPUs.

        That happens in an LXC container: the affinity mask has the host's CPU numbers, while /proc/stat counts from 0.
        """
        if not numbers <= self._last.keys():
            return []
        return [load for number, load in zip(self._last, loads, strict=False) if number in numbers]


class MemoryUse(NamedTuple):
    """Memory and swap usage in percent. `swap` is 0 on a host without swap space."""

    memory: float
    swap: float | None


def memory_bytes() -> int:
    """Returns the host's total memory. Raises OSError, ValueError or LookupError if /proc/meminfo is unreadable."""
    return 1024 * _int_after(read_proc(MEMORY), b"MemTotal:")


def memory_use() -> MemoryUse:
    """Returns the host's memory and swap usage, excluding reclaimable caches.

    Raises OSError, ValueError or LookupError if /proc/meminfo is unreadable.
    """
    text = read_proc(MEMORY)
    total = _int_after(text, b"MemTotal:")
    free = _int_after(text, b"MemAvailable:")
    if total <= 0:
        raise ValueError("no memory")

    used = total - free
    swap = None
    cache = _zfs_cache_bytes(1024 * total) // 1024
    if cache <= used:
        used -= cache
    if b"SwapTotal:" in text:
        swap_total = _int_after(text, b"SwapTotal:")
        swap_free = _int_after(text, b"SwapFree:")
        swap = 100 * (swap_total - swap_free) / swap_total if swap_total else 0.0
    return MemoryUse(100 * used / total, swap)


def _zfs_cache_bytes(memory_bytes: int) -> int:
    """Returns the reclaimable size of the ZFS cache (ARC), as htop computes it. The kernel counts the ARC as used."""
    try:
        text = read_proc(ZFS_CACHE)
        if (
            b"\nmemory_all_bytes " in text
            and _int_after(text, b"\nmemory_all_bytes ", 1) > 1.05 * memory_bytes
        ):
            # A container sees its host's ARC, which isn't part of the container's memory.
            return 0
        return max(0, _int_after(text, b"\nsize ", 1) - _int_after(text, b"\nc_min ", 1))
    except OSError, ValueError, LookupError:
        return 0


def pressure(resource: str) -> float | None:
    """Returns the percentage of the last 10 s in which a task stalled on `cpu`, `memory` or `io`.

    Returns None if the kernel has no pressure stall information (PSI).
    """
    try:
        return float(_field_after(read_proc(f"{PRESSURE}/{resource}"), b"some avg10="))
    except OSError, ValueError, LookupError:
        return None


def _int_after(text: bytes, key: bytes, skip: int = 0) -> int:
    return int(_field_after(text, key, skip))


def _field_after(text: bytes, key: bytes, skip: int = 0) -> bytes:
    return text.partition(key)[2].split(None, skip + 1)[skip]


def read_proc(path: str) -> bytes:
    """Returns the contents of a /proc file, which the kernel may deliver one page per read. Raises OSError."""
    file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        parts = [os.read(file, 1 << 16)]
        while len(parts[-1]) > _PAGE_BYTES // 2:
            parts.append(os.read(file, 1 << 16))
        return b"".join(parts)
    finally:
        os.close(file)
