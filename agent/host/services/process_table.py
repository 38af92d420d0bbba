"""Process table of this host, read from /proc: the resources that each process and each service uses.

CPU use needs two samples. The last sample is kept for repeated requests; otherwise the second follows after
SAMPLE_INTERVAL_S.
"""

# No `from __future__ import annotations`: it makes NamedTuple and TypedDict compile each field, which costs memory.

import asyncio
import functools
import os
import pwd
import re
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from agent.host.services.service import guest_cgroup, parse_cgroup
from agent.system.processes.machine import machine
from agent.text.masking import Masked, Source, mask
from discovery.text import os_text

SAMPLE_INTERVAL_S = 0.25
BASELINE_MIN_AGE_S = 0.2
BASELINE_MAX_AGE_S = 15.0
"""Maximum age at which the previous sample is reused as the baseline for CPU use."""
COMMAND_MAX_CHARS = 400
KERNEL_THREAD = 0x00200000
"""Process flag PF_KTHREAD, from include/linux/sched.h. Testing for parent pid 2 instead would fail in containers."""
_TICK_S = 1 / os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class Process(NamedTuple):
    """Snapshot of one process, read from /proc."""

    pid: int
    parent: int
    session: int
    start: int
    """Start time in clock ticks after the boot."""
    used_s: float
    """CPU time used so far, in seconds."""
    private: int
    """Resident memory that only this process uses, in bytes."""
    shared: int
    """Memory that other processes may use too, in bytes: files and shared memory."""
    uid: int
    unit: str | None
    container: str | None
    """Id of the container in which the process runs, if any."""
    guest: str | None = None
    """Cgroup of the virtual machine or system container to which the process belongs, if any."""


class Usage(NamedTuple):
    """Resource use: share of the host's processors, 0 to 1, and memory in bytes."""

    cpu: float | None
    mem_bytes: int | None


class ProcessScan(NamedTuple):
    """Processes at one moment, and the share of the host's CPU time that each used since the previous sample."""

    at: float
    processes: Mapping[int, Process]
    cpu: Mapping[int, float]

    def usage_of(self, members: Iterable[Process]) -> Usage:
        """Sums the CPU and memory use of `members`. Shared memory counts once, as the largest value of any member."""
        processes = list(members)
        if not processes:
            return Usage(None, None)
        cpu = sum(self.cpu.get(process.pid, 0.0) for process in processes)
        memory = sum(process.private for process in processes) + max(process.shared for process in processes)
        return Usage(round(min(1.0, cpu), 4), memory)


class ProcessTable:
    """Samples the processes of this host on request."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._last_sample: tuple[float, dict[int, Process]] | None = None
        self._lock = asyncio.Lock()

    async def sample(self, *, cpu: bool = True) -> ProcessScan:
        """Returns the current processes. With `cpu`, also measures their CPU use, which may wait for a second sample."""
        if not cpu:
            return ProcessScan(self._clock(), await asyncio.to_thread(scan_processes), {})
        async with self._lock:
            baseline_at, baseline = await self._baseline()
            sampled_at = self._clock()
            processes = await asyncio.to_thread(scan_processes)
            self._last_sample = sampled_at, processes
        shares = cpu_shares(baseline, processes, sampled_at - baseline_at, machine().cores())
        return ProcessScan(sampled_at, processes, shares)

    async def _baseline(self) -> tuple[float, dict[int, Process]]:
        """Returns the (time, processes) from which CPU use is measured. Without a recent sample, takes one and waits."""
        if self._last_sample is not None:
            sampled_at, _ = self._last_sample
            if BASELINE_MIN_AGE_S <= self._clock() - sampled_at <= BASELINE_MAX_AGE_S:
                return self._last_sample

        sampled_at = self._clock()
        processes = await asyncio.to_thread(scan_processes)
        await asyncio.sleep(SAMPLE_INTERVAL_S)
        return sampled_at, processes


def cpu_shares(
    before: Mapping[int, Process], now: Mapping[int, Process], elapsed_s: float, processors: float
) -> dict[int, float]:
    """Returns each process's share of the host's CPU time between two samples, 0 to 1, by pid.

    For a process that started after the first sample, all of its CPU time counts.
    """
    shares = {}
    for pid, process in now.items():
        earlier = before.get(pid)
        used_s = process.used_s
        if earlier and earlier.start == process.start:  # otherwise the pid is new or was reused
            used_s -= earlier.used_s
        shares[pid] = min(1.0, max(0.0, used_s) / max(elapsed_s, 0.001) / processors)
    return shares


def scan_processes(proc: Path = Path("/proc")) -> dict[int, Process]:
    """Reads all processes except kernel threads. Processes that end during the scan are left out."""
    processes = {}
    for name in machine().pids(proc):
        process = read_process(f"{proc}/{name}", int(name))
        if process is not None:
            processes[process.pid] = process
    return processes


def read_process(path: str, pid: int) -> Process | None:
    """Reads a process from its directory in /proc. Returns None for a kernel thread or a process that has exited."""
    try:
        # The indexes are the field numbers of proc_pid_stat(5) minus 3.
        stat = read_text(f"{path}/stat").rpartition(")")[2].split()
        parent = int(stat[1])
        if int(stat[6]) & KERNEL_THREAD:
            return None
        memory = read_text(f"{path}/statm").split()
        resident = int(memory[1]) * _PAGE_BYTES
        shared = int(memory[2]) * _PAGE_BYTES
        cgroup = read_text(f"{path}/cgroup")
        unit, container = parse_cgroup(cgroup)
        guest = guest_cgroup(cgroup)
        used_s = (int(stat[11]) + int(stat[12])) * _TICK_S
        uid = os.stat(path).st_uid  # noqa: PTH116
        session = int(stat[3])
        start = int(stat[19])
        return Process(
            pid, parent, session, start, used_s, resident - shared, shared, uid, unit, container, guest
        )
    except OSError, IndexError, ValueError:
        return None


def read_text(path: str) -> str:
    """Reads a small /proc file with a single read(2), for speed: a process scan reads thousands of files."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, 1 << 14).decode(errors="backslashreplace")
    finally:
        os.close(fd)


def process_tree(processes: Mapping[int, Process], leader: int) -> list[Process]:
    """Returns the process `leader`, the other processes of its session, and all their descendants."""
    members: dict[int, Process] = {}
    children: dict[int, list[Process]] = {}
    for process in processes.values():
        children.setdefault(process.parent, []).append(process)
    waiting = [
        process for process in processes.values() if process.pid == leader or process.session == leader
    ]
    while waiting:
        process = waiting.pop()
        if process.pid not in members:
            members[process.pid] = process
            waiting += children.get(process.pid, ())
    return list(members.values())


def command_of(pid: int) -> Masked:
    """Returns the masked command line of a process, or its bare name if it has none."""
    return mask(Source.COMMAND_LINE, _read_command(pid), max_chars=COMMAND_MAX_CHARS)


def command_matches(pid: int, pattern: re.Pattern[str]) -> bool:
    """Returns True if `pattern` occurs in the first COMMAND_MAX_CHARS of a process's unmasked command line."""
    return pattern.search(_read_command(pid)[:COMMAND_MAX_CHARS]) is not None


def _read_command(pid: int) -> str:
    try:
        cmdline = Path(f"/proc/{pid}/cmdline").read_bytes()
        command = cmdline.rstrip(b"\0").replace(b"\0", b" ").decode(errors="backslashreplace").strip()
        return command or f"[{read_text(f'/proc/{pid}/comm').strip()}]"
    except OSError:
        return ""


@functools.lru_cache(maxsize=256)
def user_of(uid: int) -> str:
    try:
        return os_text(pwd.getpwuid(uid).pw_name)
    except KeyError:
        return str(uid)


def age_ms(start: int) -> int:
    """Returns the age of a process that started `start` clock ticks after the boot, in milliseconds."""
    return max(0, round((time.clock_gettime(time.CLOCK_BOOTTIME) - start * _TICK_S) * 1000))
