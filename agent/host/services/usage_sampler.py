"""Finds the services that used most CPU time and memory in each minute, for `qd top --at`.

It reads one small file of each process once a minute, and also when the host's load jumps: what fills the memory may be gone
a few seconds later."""

from __future__ import annotations

import contextlib
import os
import time
from collections import Counter
from collections.abc import Callable, Mapping
from heapq import nlargest

from agent.chain.journal.usage_records import KEY, Usage, UsageWriter
from agent.host.services.host_services import ProcessOwners
from agent.host.services.largest_processes import TICKS_A_SECOND, Use, UseReader
from agent.host.services.process_table import Process, ProcessScan, read_process, read_text
from agent.process.event_log import wall_ms
from agent.process.tasks import Tasks
from discovery.member import Vitals

BY_EACH = 5
"""Number of services that are kept by CPU time, and by memory."""
CPU_MIN = 0.0005
"""Share of the host's processors below which a service is not kept for its CPU time."""
DUE_S = 54.0
"""Time after a record at which the processes are read: with the last sample of the load before the next record."""
APART_S = 9.0
MEMORY_JUMP, CPU_JUMP = 30, 200
"""Rise of the host's load, in permille, at which the processes are read at once."""


class UsageSampler:
    """Collects the use of each service from one `take` to the next. `owners` names the service of each process."""

    def __init__(self, owners: Callable[[ProcessScan], ProcessOwners]) -> None:
        self._owners = owners
        self._reader = UseReader()
        self._writer = UsageWriter()
        self._tasks = Tasks("reports")
        self._uses: dict[int, Use] = {}
        self._processes: dict[int, Process] = {}
        self._names: dict[int, str] = {}
        self._ticks = Counter[str]()
        self._memory: dict[str, int] = {}
        self._load = Vitals()
        self._began = self._read_at = float("-inf")
        self._taken_at = time.monotonic()

    async def close(self) -> None:
        await self._tasks.close()

    def take_vitals(self, vitals: Vitals) -> None:
        """Takes a sample of the host's load, and reads the processes if it is time."""
        now, load = time.monotonic(), self._load
        jumped = (vitals.mem or 0) - (load.mem or 0) >= MEMORY_JUMP or (vitals.cpu or 0) - (
            load.cpu or 0
        ) >= CPU_JUMP
        is_due = self._read_at < self._taken_at + DUE_S <= now
        if not len(self._tasks) and (is_due or not self._uses or (jumped and now - self._read_at >= APART_S)):
            self._load = vitals
            self._tasks.spawn(self.sample())

    async def sample(self) -> None:
        """Reads the processes, and adds their use to that of their services."""
        uses, before = await self._reader.read(), self._uses
        same = {pid for pid, use in uses.items() if pid in before and before[pid].start == use.start}
        processes = {
            pid: process
            for pid, use in uses.items()
            if (
                process := self._processes.get(pid)
                if pid in same and before[pid].pages == use.pages
                else None
            )
            or (process := read_process(f"/proc/{pid}", pid))
        }
        scan = ProcessScan(time.monotonic(), processes, {})
        owners, members = self._owners(scan), dict[str, list[Process]]()
        names = {
            pid: owners.service_of(process)
            or (self._names.get(pid) if pid in same else None)
            or _program_of(pid)
            for pid, process in processes.items()
        }
        for pid, ticks in used_ticks(
            before, uses, {pid: each.parent for pid, each in self._processes.items()}
        ).items():
            if before and pid in names:
                self._ticks[names[pid]] += ticks
        for pid, process in processes.items():
            members.setdefault(names[pid], []).append(process)
        for name, some in members.items():
            self._memory[name] = max(self._memory.get(name, 0), scan.usage_of(some).mem_bytes or 0)
        self._uses, self._processes, self._names, self._read_at = uses, processes, names, scan.at
        self._began = self._began if before else scan.at

    def take(self) -> dict[str, object]:
        """Returns the part of a record about the time since the last one; nothing if the processes weren't read in it."""
        now, span_s = time.monotonic(), self._read_at - self._began
        self._taken_at = now
        if not self._uses or span_s <= 0:
            return {}
        all_ticks = span_s * TICKS_A_SECOND * (os.cpu_count() or 1)
        busiest = [name for name, ticks in self._ticks.most_common(BY_EACH) if ticks >= CPU_MIN * all_ticks]
        names = dict.fromkeys([*busiest, *nlargest(BY_EACH, self._memory, key=self._memory.__getitem__)])
        services = [
            Usage(name, min(1.0, self._ticks[name] / all_ticks), self._memory[name]) for name in names
        ]
        self._ticks, self._memory, self._began = Counter(), {}, self._read_at
        return {KEY: self._writer.encode(services, span_s, now - self._read_at, wall_ms())}


def used_ticks(
    before: Mapping[int, Use], now: Mapping[int, Use], parents: Mapping[int, int]
) -> dict[int, int]:
    """Returns the CPU time of each process between two readings, with that of its children that came and went. `parents`
    are those of the first reading."""
    same = {pid for pid, use in now.items() if pid in before and before[pid].start == use.start}
    counted = Counter({pid: before[pid].reaped_ticks for pid in same})
    for pid in (
        before.keys() - same
    ):  # the parent gets all time of a child that ends, also what was counted already
        heir, steps = parents.get(pid, 0), 0
        while heir in parents and heir not in same and (steps := steps + 1) < len(parents):
            heir = parents[heir]
        counted[heir] += before[pid].ticks + before[pid].reaped_ticks
    return {
        pid: max(0, use.ticks - (before[pid].ticks if pid in same else 0))
        + max(0, use.reaped_ticks - counted[pid])
        for pid, use in now.items()
    }


def _program_of(pid: int) -> str:
    with contextlib.suppress(OSError):
        return f"[{read_text(f'/proc/{pid}/comm').strip()}]"
    return "[?]"
