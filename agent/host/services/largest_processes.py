"""Finds the processes that use the most memory or CPU. Reads /proc/PID/stat of all, and details only of the top few."""

import asyncio
import os
import time
from heapq import nlargest
from pathlib import Path
from typing import NamedTuple

from agent.host.services.process_table import (
    KERNEL_THREAD,
    Process,
    age_ms,
    command_of,
    read_process,
    read_text,
    user_of,
)
from agent.protocol.api.lists import Row
from agent.system.processes.machine import machine

BY_MEMORY = 6
"""Number of processes that are listed for their memory use."""
BY_CPU = 4
"""Number of processes that are listed for their CPU use."""
CPU_MIN = 0.01
"""Minimum share of the host's CPU time, 0 to 1, for a process to be listed among the top CPU users."""
COMMAND_MAX_CHARS = 200
YIELD_EVERY = 64
"""Number of processes read before yielding to the event loop: less than a millisecond of work."""
CACHE_MAX_AGE_S = 900.0
"""Maximum age of the cached memory use of a sleeping process. The kernel can reclaim memory while it sleeps."""
PROC = Path("/proc")
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class ProcessCounters(NamedTuple):
    """Resource use of a process: resident memory in pages, total CPU time and start time in clock ticks."""

    pages: int
    ticks: int
    start: int
    reaped_ticks: int = 0
    """CPU time of the process's exited children, in clock ticks."""


class CounterReader:
    """Reads the CPU and memory use of every process. Results for sleeping processes are cached, which halves the work."""

    def __init__(self, proc: Path = PROC) -> None:
        self._proc = proc
        self._kernel_threads: set[str] = set()
        """Pids of kernel threads, which later scans skip. They are often the majority of all processes."""
        self._last: dict[int, tuple[int | None, ProcessCounters]] = {}
        """CPU clock and resource use of each process at the last scan, by pid."""
        self._all_read_at = 0.0

    async def read(self) -> dict[int, ProcessCounters]:
        """Returns the resource use of each process except kernel threads, by pid."""
        last = self._last
        current = {}
        if self._proc != PROC or time.monotonic() - self._all_read_at >= CACHE_MAX_AGE_S:
            last = {}
            self._all_read_at = time.monotonic()
        names = set(machine().pids(self._proc))
        self._kernel_threads &= names
        for count, name in enumerate(names - self._kernel_threads, 1):
            if count % YIELD_EVERY == 0:
                await asyncio.sleep(0)
            pid = int(name)
            clock = _cpu_clock_ns(pid)
            last_clock, _ = last.get(pid, (None, None))
            if clock and clock == last_clock:  # the process hasn't run since the last scan
                current[pid] = last[pid]
                continue
            use = _read_use(f"{self._proc}/{name}/stat")
            if use is None:
                self._kernel_threads.add(name)
            else:
                current[pid] = clock, use

        self._last = current
        return {pid: use for pid, (_, use) in current.items()}


def _cpu_clock_ns(pid: int) -> int | None:
    """Returns a process's CPU time. Computes the clock id as clock_getcpuclockid(3) does, which Python doesn't offer."""
    try:
        return time.clock_gettime_ns(~pid << 3 | 2)
    except OSError, OverflowError:
        return None


class LargestProcesses:
    """Lists the processes that use the most memory or CPU. CPU use is averaged since the previous call."""

    def __init__(self, proc: Path = PROC) -> None:
        self._proc = proc
        self._uses: dict[int, ProcessCounters] = {}
        self._reader = CounterReader(proc)
        self._read_at = time.monotonic()

    async def rows(self) -> list[Row]:
        """Returns a `qd top` row for each of the largest processes, sorted by descending memory use."""
        before = self._uses
        elapsed_s = max(0.001, time.monotonic() - self._read_at)
        uses = self._uses = await self._reader.read()
        self._read_at = time.monotonic()
        available_ticks = elapsed_s * TICKS_PER_SECOND * machine().cores()
        cpu = {}
        if before:  # the first call has no baseline for CPU time
            cpu = {pid: _ticks_since(before.get(pid), use) / available_ticks for pid, use in uses.items()}

        by_memory = nlargest(BY_MEMORY, uses, key=lambda pid: uses[pid].pages)
        by_cpu = [pid for pid in nlargest(BY_CPU, cpu, key=cpu.__getitem__) if cpu[pid] >= CPU_MIN]
        processes = []
        for pid in dict.fromkeys(by_memory + by_cpu):
            process = read_process(f"{self._proc}/{pid}", pid)
            if process is not None:
                processes.append(process)
        processes.sort(key=lambda process: process.private + process.shared, reverse=True)
        return [_process_row(process, cpu.get(process.pid)) for process in processes]


def _process_row(process: Process, cpu: float | None) -> Row:
    unit = (process.unit or "").rpartition("/")[2]
    short_container_id = (process.container or "")[:12]
    return {
        "pid": process.pid,
        "user": user_of(process.uid),
        "cpu": None if cpu is None else round(min(1.0, cpu), 4),
        "mem_bytes": process.private + process.shared,
        "since_ms": age_ms(process.start),
        "command": command_of(process.pid)[:COMMAND_MAX_CHARS],
        "service": unit or short_container_id or None,
    }


def _read_use(path: str) -> ProcessCounters | None:
    """Parses a /proc/PID/stat file. Returns None for a kernel thread or a process that has exited."""
    try:
        # The indexes are the field numbers of proc_pid_stat(5) minus 3.
        fields = read_text(path).rpartition(")")[2].split(None, 22)
        if int(fields[6]) & KERNEL_THREAD:
            return None
        return ProcessCounters(
            pages=int(fields[21]),
            ticks=int(fields[11]) + int(fields[12]),  # utime + stime
            start=int(fields[19]),
            reaped_ticks=int(fields[13]) + int(fields[14]),  # cutime + cstime
        )
    except OSError, IndexError, ValueError:
        return None


def _ticks_since(before: ProcessCounters | None, use: ProcessCounters) -> int:
    """Returns the CPU ticks that a process has used since the reading `before`, or in total if the process is new."""
    if before is None or before.start != use.start:
        return max(0, use.ticks)
    return max(0, use.ticks - before.ticks)
