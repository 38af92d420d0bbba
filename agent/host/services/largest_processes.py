"""Largest processes of this host: those that use most memory or CPU time. One small file is read of each process, and
more only of the few that are returned."""

from __future__ import annotations

import asyncio
import os
import time
from heapq import nlargest
from pathlib import Path
from typing import Any, NamedTuple

from agent.host.services.process_table import (
    KERNEL_THREAD,
    age_ms,
    command_of,
    read_process,
    read_text,
    user_of,
)

BY_MEMORY, BY_CPU = 6, 4
"""Number of processes that are returned by each of the two."""
CPU_MIN = 0.01
"""Share of the host's processors below which a process is not returned for its CPU use."""
COMMAND_MAX_CHARS = 200
YIELD_EVERY = 64
"""Number of processes that are read between two pauses: less than a millisecond of work."""
ASLEEP_MAX_S = 900.0
"""Time after which sleeping processes are read, too: the kernel may have taken memory from them."""
PROC = Path("/proc")
TICKS_A_SECOND = os.sysconf("SC_CLK_TCK")


class Use(NamedTuple):
    """Memory of a process in pages, and the CPU time in clock ticks that it has used since it started at `start`."""

    pages: int
    ticks: int
    start: int
    reaped_ticks: int = 0
    """CPU time of its children that have ended."""


class UseReader:
    """Reads the use of each process of this host. Most processes sleep: one whose CPU clock stands still isn't read again
    for a while, which halves the work."""

    def __init__(self, proc: Path = PROC) -> None:
        self._proc = proc
        self._kernel_threads: set[str] = set()
        """Threads of the kernel, often most of the table. They aren't read again."""
        self._last: dict[int, tuple[int | None, Use]] = {}
        """CPU clock and use of each process."""
        self._all_read_at = 0.0

    async def read(self) -> dict[int, Use]:
        last, found = self._last, {}
        if self._proc != PROC or time.monotonic() - self._all_read_at >= ASLEEP_MAX_S:
            last, self._all_read_at = {}, time.monotonic()
        names = {name for name in os.listdir(self._proc) if name.isdecimal()}  # noqa: PTH208
        self._kernel_threads &= names
        for count, name in enumerate(names - self._kernel_threads, 1):
            if count % YIELD_EVERY == 0:
                await asyncio.sleep(0)
            pid = int(name)
            if (clock := _cpu_clock_ns(pid)) and pid in last and last[pid][0] == clock:
                found[pid] = last[pid]
            elif (use := _read_use(f"{self._proc}/{name}/stat")) is not None:
                found[pid] = clock, use
            else:
                self._kernel_threads.add(name)
        self._last = found
        return {pid: use for pid, (_, use) in found.items()}


def _cpu_clock_ns(pid: int) -> int | None:
    """Returns the CPU time of a process by its clock of clock_getcpuclockid(3), which Python doesn't offer."""
    try:
        return time.clock_gettime_ns(~pid << 3 | 2)
    except (OSError, OverflowError):
        return None


class LargestProcesses:
    """Reads the largest processes on request. CPU use counts since the request before."""

    def __init__(self, proc: Path = PROC) -> None:
        self._proc = proc
        self._uses: dict[int, Use] = {}
        self._reader = UseReader(proc)
        self._read_at = time.monotonic()

    async def rows(self) -> list[dict[str, Any]]:
        """Returns a row for each process as in `qd top`, the one with most memory first."""
        before, passed_s = self._uses, max(0.001, time.monotonic() - self._read_at)
        uses = self._uses = await self._reader.read()
        self._read_at = time.monotonic()
        ticks = passed_s * TICKS_A_SECOND * (os.cpu_count() or 1)
        cpu = {pid: _ticks_since(before.get(pid), use) / ticks for pid, use in uses.items()} if before else {}
        chosen = dict.fromkeys(nlargest(BY_MEMORY, uses, key=lambda pid: uses[pid].pages))
        chosen |= dict.fromkeys(
            pid for pid in nlargest(BY_CPU, cpu, key=cpu.__getitem__) if cpu[pid] >= CPU_MIN
        )
        rows = []
        for pid in chosen:
            if (process := read_process(f"{self._proc}/{pid}", pid)) is not None:
                unit = (process.unit or "").rpartition("/")[2]
                row = {"pid": pid, "user": user_of(process.uid)}
                row |= {"cpu": round(min(1.0, cpu[pid]), 4) if pid in cpu else None}
                row |= {"mem_bytes": process.private + process.shared, "since_ms": age_ms(process.start)}
                row |= {"command": command_of(pid)[:COMMAND_MAX_CHARS]}
                rows.append(row | {"service": unit or (process.container or "")[:12] or None})
        return sorted(rows, key=lambda row: -row["mem_bytes"])


def _read_use(path: str) -> Use | None:
    try:
        fields = read_text(path).rpartition(")")[2].split(None, 22)
        if int(fields[6]) & KERNEL_THREAD:
            return None
        return Use(
            int(fields[21]),
            int(fields[11]) + int(fields[12]),
            int(fields[19]),
            int(fields[13]) + int(fields[14]),
        )
    except (OSError, IndexError, ValueError):
        return None


def _ticks_since(before: Use | None, use: Use) -> int:
    """Returns the CPU time since an earlier reading. A process that began after it counts from its start."""
    return max(0, use.ticks - (before.ticks if before is not None and before.start == use.start else 0))
