"""Samples this host's CPU, memory, disk and network metrics every 5 seconds, without reading the process table.

In a container or another limited cgroup, the cgroup's CPU and memory usage is reported if it is higher than the host's,
because programs reach that limit first.

The first sample is taken within half a second of startup. A value that can't be measured is None, never a guess.
"""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from agent.host import host_load
from agent.host.control_groups import CGROUPS, OWN_CGROUPS, Limit, cpu_limits, memory_limits
from agent.host.temperature import ProcessorTemperature
from agent.host.traffic import Traffic
from agent.system.files.path_calls import call_on_path
from agent.system.processes.machine import machine
from agent.system.runtime.tasks import Tasks, report_errors
from agent.system.runtime.ticker import is_node_quiet, tick
from discovery.member import Vitals

logger = logging.getLogger(__name__)


SAMPLE_INTERVAL_S = 5.0
FIRST_SAMPLE_S = 0.4
DISK_INTERVAL_S = 30.0
DISK_TIMEOUT_S = 0.1
QUIET_DETAILS_S = 29.0
"""Time for which a quiet node samples only CPU and memory, and repeats the other metrics."""
FIND_LIMITS_EVERY_S = 60.0
"""Interval for checking for new cgroup limits while there are none."""
CPU_FIRST_MIN_S = 0.05
"""Minimum time between two CPU readings; a shorter one gives no useful value."""


def permille(percent: float) -> int:
    """Converts a percentage to 0 to 1000, clamped."""
    return min(1000, max(0, round(percent * 10)))


class VitalsSampler:
    """Samples the host's metrics periodically, and passes each sample to `deliver`.

    `disk_of` is a path on the file system whose usage is reported as `disk`. `fullest()` returns (permille used, mount
    point) of the fullest file system. All fields of `latest` are None until the first sample.
    """

    def __init__(
        self,
        deliver: Callable[[Vitals], None],
        disk_of: Path,
        interval_s: float = SAMPLE_INTERVAL_S,
        *,
        disk_budget: int | None = None,
        fullest: Callable[[], tuple[int, str] | None] = lambda: None,
    ) -> None:
        self._deliver = deliver
        self._disk_of = disk_of
        self._interval_s = machine().sample_interval_s or interval_s
        self._disk: int | None = None
        self._disk_budget = disk_budget
        self._disk_at = -DISK_INTERVAL_S
        self._disk_reading: asyncio.Future[int | None] | None = None
        self._tasks = Tasks("vitals")
        self._processors = ProcessorLoad()
        self._memory = LimitReader(memory_limits, CGROUPS, OWN_CGROUPS)
        self._traffic = Traffic()
        self._sensor = ProcessorTemperature()
        self._fullest = fullest
        self._details = Vitals()
        self._details_at = -QUIET_DETAILS_S
        self.latest = Vitals()

    def start(self) -> None:
        """Starts sampling in the running event loop."""
        self._tasks.keep_running(self._run)

    async def close(self) -> None:
        """Stops sampling, without waiting for a hung disk."""
        await self._tasks.close()

    async def _run(self) -> None:
        self._start_disk_reading()
        self._sample()  # Sets the baseline for CPU load and throughput.
        await asyncio.sleep(max(CPU_FIRST_MIN_S, min(FIRST_SAMPLE_S, self._interval_s)))
        while True:
            await self._poll_disk()
            self.latest = self._sample()
            with report_errors("vitals"):
                self._deliver(self.latest)
            await tick(self._interval_s)

    def _sample(self) -> Vitals:
        """Returns the current metrics. CPU load and throughput are averages since their previous reading."""
        now = time.monotonic()
        if not is_node_quiet() or now - self._details_at >= QUIET_DETAILS_S:
            self._details = self._read_details()
            self._details_at = now
        mem, swap = _memory_permille(self._memory)
        fullest_disk, fullest_mount = self._fullest() or (None, None)
        measured = replace(
            self._details,
            cpu=self._processors.permille(),
            mem=mem,
            swap=swap,
            disk=self._disk,
            disk_budget=self._disk_budget,
            fullest_disk=fullest_disk,
            fullest_mount=fullest_mount,
        )
        return machine().vitals(measured)

    def _read_details(self) -> Vitals:
        received, sent = self._traffic.network()
        read, written = self._traffic.drives()
        celsius = self._sensor.read()
        return Vitals(
            load=_load_hundredths(),
            pressure_cpu=_pressure_permille("cpu"),
            pressure_mem=_pressure_permille("memory"),
            pressure_io=_pressure_permille("io"),
            temperature=None if celsius is None else round(10 * celsius),
            net_in_bytes_s=received,
            net_out_bytes_s=sent,
            read_bytes_s=read,
            write_bytes_s=written,
        )

    def _start_disk_reading(self) -> None:
        """Starts reading the disk usage in the background, if a reading is due and none is running."""
        now = time.monotonic()
        if self._disk_reading is None and now - self._disk_at >= DISK_INTERVAL_S:
            self._disk_at = now
            self._disk_reading = self._tasks.spawn(_read_disk(self._disk_of))

    async def _poll_disk(self) -> None:
        self._start_disk_reading()
        if self._disk_reading is None:
            return
        done, _ = await asyncio.wait({self._disk_reading}, timeout=DISK_TIMEOUT_S)
        self._disk = self._disk_reading.result() if done else None
        if done:
            self._disk_reading = None


async def _read_disk(path: Path) -> int | None:
    try:
        return await call_on_path(path, lambda: _disk_permille(path), timeout_s=DISK_INTERVAL_S)
    except OSError as error:
        logger.debug("reading the disk usage failed: %s", type(error).__name__)
        return None


class LimitReader:
    """Reads cgroup resource limits. After finding none, skips further reads for FIND_LIMITS_EVERY_S."""

    def __init__(self, read: Callable[[Path, Path], list[Limit]], cgroups: Path, own: Path) -> None:
        self._read = read
        self._cgroups = cgroups
        self._own = own
        self._due = 0.0

    def read(self) -> list[Limit]:
        now = time.monotonic()
        if now < self._due:
            return []
        limits = self._read(self._cgroups, self._own)
        self._due = now if limits else now + FIND_LIMITS_EVERY_S
        return limits


class ProcessorLoad:
    """Measures CPU load as the highest of: all CPUs, the CPUs that this process may use, and its cgroup quotas."""

    def __init__(self, cgroups: Path = CGROUPS, own: Path = OWN_CGROUPS) -> None:
        self._limits = LimitReader(cpu_limits, cgroups, own)
        self._used: dict[Path, int] = {}
        self._read_at = time.monotonic()
        self._processors = host_load.ProcessorTimes()

    def permille(self) -> int | None:
        """Returns the load from 0 to 1000; None if it can't be measured."""
        now = time.monotonic()
        elapsed_us = (now - self._read_at) * 1e6
        used: dict[Path, int] = {}
        percentages = []
        for limit in self._limits.read():
            if limit.used is None or not limit.maximum:
                continue
            used[limit.group] = limit.used
            if elapsed_us > 0 and limit.group in self._used:
                # The factor is 100 for percent, times 1000 because the quota is in millicores.
                percentages.append(
                    100_000 * (limit.used - self._used[limit.group]) / elapsed_us / limit.maximum
                )
        self._used = used
        self._read_at = now

        try:
            all_loads = self._processors.loads()
            allowed_loads = self._processors.select(all_loads, os.sched_getaffinity(0))
        except OSError, ValueError, LookupError:
            return None
        percentages += [sum(loads) / len(loads) for loads in (all_loads, allowed_loads) if loads]
        return permille(max(percentages)) if percentages else None


def _memory_permille(limits: LimitReader) -> tuple[int | None, int | None]:
    """Returns (memory usage, swap usage) in permille. Either is None if unknown."""
    try:
        host = host_load.memory_use()
    except OSError, ValueError, LookupError:
        return None, None
    groups = [100 * limit.used / limit.maximum for limit in limits.read() if limit.used is not None]
    return permille(max([host.memory, *groups])), None if host.swap is None else permille(host.swap)


def _load_hundredths() -> int | None:
    with contextlib.suppress(OSError):
        return round(100 * os.getloadavg()[0])
    return None


def _pressure_permille(resource: str) -> int | None:
    percent = host_load.pressure(resource)
    return None if percent is None else permille(percent)


def _disk_permille(path: Path) -> int | None:
    """Returns the usage in permille of the file system that holds `path`, or its nearest existing parent."""
    while True:
        try:
            disk = os.statvfs(path)
        except FileNotFoundError:
            if path == path.parent:
                return None
            path = path.parent
        except OSError:
            return None
        else:
            used = disk.f_blocks - disk.f_bfree
            return round(1000 * used / (used + disk.f_bavail)) if used + disk.f_bavail else None
