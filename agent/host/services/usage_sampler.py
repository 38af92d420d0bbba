"""Measures each service's CPU time and memory in each minute, for `qd top --at` and `qd history NODE/NAME`.

Processes are scanned once a minute, and also when the host's load jumps: a process that fills the memory may be gone a
few seconds later.
"""

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Mapping
from heapq import nlargest
from pathlib import Path

from agent.chain.journal.service_rollup import Period, ServiceUsage
from agent.chain.journal.usage_records import KEY, Usage, UsageWriter
from agent.host.control_groups import CpuClock, container_cpu_clock
from agent.host.services.largest_processes import TICKS_PER_SECOND, CounterReader, ProcessCounters
from agent.host.services.process_owners import ProcessOwners
from agent.host.services.process_table import Process, ProcessScan, read_process, read_text
from agent.system.processes.machine import machine
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import Tasks
from discovery.member import Vitals

TOP_COUNT = 5
"""Number of top services recorded per minute for CPU time, and likewise for memory."""
CPU_MIN = 0.0005
"""Minimum share of the host's total CPU time for a service to be among the top CPU users in a per-minute record."""
SCAN_DELAY_S = 54.0
"""Delay from one per-minute usage record to the next process scan, so that the scan just precedes the next record."""
SCAN_MIN_INTERVAL_S = 9.0
"""Minimum time since the last process scan before a jump in load triggers another."""
MEMORY_JUMP = 30
"""Rise in the host's memory use, in permille, that triggers an immediate process scan."""
CPU_JUMP = 200
"""Rise in the host's CPU use, in permille, that triggers an immediate process scan."""


class _Totals:
    """The CPU ticks and the peak memory of named groups of processes."""

    def __init__(self) -> None:
        self.ticks = Counter[str]()
        self.memory: dict[str, int] = {}

    def add(self, groups: Mapping[str, list[Process]], scan: ProcessScan, ticks: Mapping[int, int]) -> None:
        for name, processes in groups.items():
            self.ticks[name] += sum(ticks.get(process.pid, 0) for process in processes)
            self.memory[name] = max(self.memory.get(name, 0), scan.usage_of(processes).mem_bytes or 0)

    def largest(self, available_ticks: float) -> list[Usage]:
        """Returns the usage of the groups with the most CPU time, followed by those with the most memory."""
        by_cpu = [
            name for name, ticks in self.ticks.most_common(TOP_COUNT) if ticks >= CPU_MIN * available_ticks
        ]
        by_memory = nlargest(TOP_COUNT, self.memory, key=self.memory.__getitem__)
        names = dict.fromkeys(by_cpu + by_memory)
        return [
            Usage(name, min(1.0, self.ticks[name] / available_ticks), self.memory[name]) for name in names
        ]


class UsageSampler:
    """Accumulates each service's CPU and memory use over one minute.

    `owners` maps processes to services. `on_minute` receives the usage of all services. With `records_top`, the
    largest consumers are also recorded; there, a process outside any service is listed under its program's name.
    """

    def __init__(
        self,
        owners: Callable[[ProcessScan], ProcessOwners],
        on_minute: Callable[[Period], None],
        *,
        records_top: bool = True,
    ) -> None:
        self._owners = owners
        self._on_minute = on_minute
        self._records_top = records_top
        self._reader = CounterReader()
        self._writer = UsageWriter()
        self._tasks = Tasks("reports")
        self._uses: dict[int, ProcessCounters] = {}
        self._processes: Mapping[int, Process] = {}
        self._names: dict[int, str] = {}
        self._container_ticks: dict[str, int] = {}
        """CPU time of each container's cgroup at the last scan, by container id."""
        self._container_clocks: dict[str, CpuClock] = {}
        self._top = _Totals()
        self._services = _Totals()
        self._load = Vitals()
        self._period_started_at = float("-inf")
        self._read_at = float("-inf")
        self._recorded_at = time.monotonic()

    async def close(self) -> None:
        await self._tasks.close()

    def take_vitals(self, vitals: Vitals) -> None:
        """Starts a process scan if one is due, or if `vitals` shows a jump in the host's load."""
        if len(self._tasks):  # a scan is in progress
            return
        now = time.monotonic()
        memory_rise = (vitals.mem or 0) - (self._load.mem or 0)
        cpu_rise = (vitals.cpu or 0) - (self._load.cpu or 0)
        has_jumped = memory_rise >= MEMORY_JUMP or cpu_rise >= CPU_JUMP
        is_due = self._read_at < self._recorded_at + SCAN_DELAY_S <= now
        if is_due or not self._uses or (has_jumped and now - self._read_at >= SCAN_MIN_INTERVAL_S):
            self._load = vitals
            self._tasks.spawn(self.sample())

    async def sample(self) -> None:
        """Scans the processes, and adds their CPU and memory use to the totals of their services."""
        uses = await self._reader.read()
        survivors = _surviving_pids(self._uses, uses)
        scan = self._scan(uses, survivors)
        owners = self._owners(scan)
        names = self._service_names(scan, owners, survivors)
        if self._uses:
            parents = {pid: process.parent for pid, process in self._processes.items()}
            ticks = used_ticks(self._uses, uses, parents)
        else:  # the first scan is only the baseline for CPU time
            self._period_started_at = scan.at
            ticks = {}
        self._charge_containers(scan, ticks)

        by_name: dict[str, list[Process]] = {}
        for pid, process in scan.processes.items():
            by_name.setdefault(names[pid], []).append(process)
        self._top.add(by_name, scan, ticks)
        self._services.add(owners.by_service(), scan, ticks)

        self._uses = uses
        self._processes = scan.processes
        self._names = names
        self._read_at = scan.at

    def _charge_containers(self, scan: ProcessScan, ticks: dict[int, int]) -> None:
        """Moves the CPU time of each container's exited `docker exec` commands to the container's main process.

        The kernel counts that time for the engine's process that started the commands. Only the container's cgroup shows
        where it belongs.
        """
        members: dict[str, list[Process]] = {}
        for process in scan.processes.values():
            if process.container is not None:
                members.setdefault(process.container, []).append(process)
        before = self._container_ticks
        self._container_ticks = {}
        clocks = self._container_clocks
        self._container_clocks = {}
        for container, processes in members.items():
            main = min(processes, key=lambda process: process.start)
            clock = clocks.get(container) or container_cpu_clock(container, Path(f"/proc/{main.pid}/cgroup"))
            if clock is None or (used_us := clock()) is None:
                continue
            self._container_clocks[container] = clock
            total = self._container_ticks[container] = round(used_us * TICKS_PER_SECOND / 1e6)
            unseen = total - before.get(container, total) - sum(ticks.get(each.pid, 0) for each in processes)
            if unseen > 0:
                ticks[main.pid] = ticks.get(main.pid, 0) + unseen
                ticks[main.parent] = max(0, ticks.get(main.parent, 0) - unseen)

    def _scan(self, uses: Mapping[int, ProcessCounters], survivors: set[int]) -> ProcessScan:
        """Reads the details of each process in `uses` from /proc.

        The previous scan's details are reused if the process was in that scan (`survivors`) and its memory use is
        unchanged.
        """
        processes = {}
        for pid, use in uses.items():
            is_unchanged = pid in survivors and self._uses[pid].pages == use.pages
            cached = self._processes.get(pid) if is_unchanged else None
            process = cached or read_process(f"/proc/{pid}", pid)
            if process is not None:
                processes[pid] = process
        return ProcessScan(time.monotonic(), processes, {})

    def _service_names(self, scan: ProcessScan, owners: ProcessOwners, survivors: set[int]) -> dict[int, str]:
        """Maps each pid to the name of its service, under which its resource use is recorded.

        A process without a known service keeps its name from the previous scan, or else gets its program's name in
        brackets.
        """
        names = {}
        for pid, process in scan.processes.items():
            previous_name = self._names.get(pid) if pid in survivors else None
            names[pid] = owners.service_of(process) or previous_name or _program_of(pid)
        return names

    def take(self) -> dict[str, object]:
        """Finishes the current minute, and returns the encoded usage of the top services for the journal.

        Also passes the usage of all services to `on_minute`. Returns an empty dict if there was no scan since the last
        call.
        """
        now = time.monotonic()
        span_s = self._read_at - self._period_started_at
        self._recorded_at = now
        if not self._uses or span_s <= 0:
            return {}

        available_ticks = span_s * TICKS_PER_SECOND * machine().cores()
        top = self._top.largest(available_ticks)
        services = {}
        for key, mem_bytes in self._services.memory.items():
            cpu = min(1.0, self._services.ticks[key] / available_ticks)
            services[key] = ServiceUsage(span_s, cpu, cpu, mem_bytes, mem_bytes)
        self._top = _Totals()
        self._services = _Totals()
        self._period_started_at = self._read_at

        ago_s = now - self._read_at
        to_ms = wall_ms() - round(1000 * ago_s)
        self._on_minute(Period(to_ms - round(1000 * span_s), to_ms, services))
        if not self._records_top:
            return {}
        return {KEY: self._writer.encode(top, span_s, ago_s, wall_ms())}


def used_ticks(
    before: Mapping[int, ProcessCounters], now: Mapping[int, ProcessCounters], parents: Mapping[int, int]
) -> dict[int, int]:
    """Returns each process's CPU ticks between two scans, including those of its children that exited meanwhile.

    `parents` maps each pid of the first scan to its parent pid.
    """
    survivors = _surviving_pids(before, now)
    counted = Counter({pid: before[pid].reaped_ticks for pid in survivors})
    # The kernel adds an exited child's whole CPU time to the parent, including the part that was already counted.
    for pid in before.keys() - survivors:
        counted[_surviving_ancestor(pid, parents, survivors)] += before[pid].ticks + before[pid].reaped_ticks
    ticks = {}
    for pid, use in now.items():
        earlier_ticks = before[pid].ticks if pid in survivors else 0
        ticks[pid] = max(0, use.ticks - earlier_ticks) + max(0, use.reaped_ticks - counted[pid])
    return ticks


def _surviving_pids(before: Mapping[int, ProcessCounters], now: Mapping[int, ProcessCounters]) -> set[int]:
    """Returns the pids of processes that are in both scans. Comparing start times rules out reused pids."""
    return {pid for pid, use in now.items() if pid in before and before[pid].start == use.start}


def _surviving_ancestor(pid: int, parents: Mapping[int, int], survivors: set[int]) -> int:
    """Returns the pid of an exited process's nearest ancestor that is still running."""
    ancestor = parents.get(pid, 0)
    for _ in range(len(parents) - 1):  # bounded, because reused pids can form a cycle
        if ancestor not in parents or ancestor in survivors:
            break
        ancestor = parents[ancestor]
    return ancestor


def _program_of(pid: int) -> str:
    with contextlib.suppress(OSError):
        return f"[{read_text(f'/proc/{pid}/comm').strip()}]"
    return "[?]"
