"""Measures the processes of one demo node: its agent and its daemons."""

import os
import time
from pathlib import Path
from typing import NamedTuple

import psutil

from agent.programs.supervisor.run_files import read_run
from agent.system.processes.process_id import identify


class Usage(NamedTuple):
    """Resource use since the previous sample. Traffic is None where the kernel doesn't count I/O per process."""

    cores: float
    memory_bytes: int
    received_bytes_s: int | None
    sent_bytes_s: int | None


class Counters(NamedTuple):
    """The cumulative CPU time and I/O of one process, and its current resident memory."""

    cpu_s: float
    memory_bytes: int
    received_bytes: int
    sent_bytes: int


STARTUP_S = 3.0
"""Time after the agent's start in which its CPU use is ignored. Otherwise every chart would begin at 100 %."""
CPUCLOCK_SCHED = 2
"""Linux's type code for the clock that counts a process's CPU time in nanoseconds."""
HAS_IO_COUNTERS = hasattr(psutil.Process, "io_counters")


class NodeUsage:
    """Measures the combined resource use of the current agent process and its daemons."""

    def __init__(self, node_folder: Path) -> None:
        self._folder = node_folder
        self._counters: dict[int, Counters] = {}
        self._sampled_at = time.monotonic()
        self._started_at = self._sampled_at

    def pids(self) -> list[int]:
        """Returns the pids of the agent and its running daemons."""
        pids = [os.getpid()]
        for path in self._folder.glob("daemons/*/run.json"):
            run = read_run(path)
            if run is not None and run.leader is not None and identify(run.leader.pid) == run.leader:
                pids.append(run.leader.pid)
        return pids

    def sample(self) -> Usage:
        """Returns the node's current memory use, and its average CPU use and traffic since the previous call."""
        now = time.monotonic()
        elapsed_s = max(0.001, now - self._sampled_at)
        current = {}
        for pid in self.pids():
            try:
                current[pid] = _read_counters(pid)
            except OSError, psutil.Error:
                continue  # the daemon has just exited

        if self._sampled_at - self._started_at < STARTUP_S:
            self._counters[os.getpid()] = current[os.getpid()]
        # A new daemon's CPU time counts from its start. Its I/O doesn't, because that begins with loading Python.
        pairs = [(self._counters.get(pid, new._replace(cpu_s=0.0)), new) for pid, new in current.items()]
        self._counters = current
        self._sampled_at = now

        cores = sum(new.cpu_s - old.cpu_s for old, new in pairs) / elapsed_s
        memory_bytes = sum(each.memory_bytes for each in current.values())
        if not HAS_IO_COUNTERS:
            return Usage(cores, memory_bytes, None, None)
        received = sum(new.received_bytes - old.received_bytes for old, new in pairs)
        sent = sum(new.sent_bytes - old.sent_bytes for old, new in pairs)
        return Usage(cores, memory_bytes, round(received / elapsed_s), round(sent / elapsed_s))


def _read_counters(pid: int) -> Counters:
    process = psutil.Process(pid)
    # The clock of clock_getcpuclockid(3). The 10 ms ticks of /proc are too coarse for such light work.
    clock_id = ~pid << 3 | CPUCLOCK_SCHED
    cpu_s = time.clock_gettime(clock_id)
    memory_bytes = process.memory_info().rss
    # A sample service's I/O is almost all network traffic. The agent's is mostly files, so it isn't counted.
    if pid == os.getpid() or not HAS_IO_COUNTERS:
        return Counters(cpu_s, memory_bytes, 0, 0)
    io = process.io_counters()
    return Counters(cpu_s, memory_bytes, io.read_chars, io.write_chars)
