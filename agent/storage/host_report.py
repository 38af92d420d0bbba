"""Sends status reports of this host to its neighbours, so that its last state can be read after it goes down.

A report is sent every minute, and sooner after a new problem: nearly full memory or disk, a failed service, or a
kernel error. While nothing happens on the host and its load is steady, the last report is only renewed every five minutes.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from agent.host.disks.disk_watch import DiskWatch
from agent.host.kernel_log import KernelLog
from agent.host.log_query import LogQuery
from agent.host.services.failed_services import FailedServices, ServiceFailure
from agent.host.services.host_services import HostServices
from agent.host.services.largest_processes import LargestProcesses
from agent.host.services.service import FoundService, sort_services
from agent.programs.host_failures import HostFailures
from agent.protocol.api.node_page import DiskUse, ReportedLine
from agent.protocol.host_metrics import displayed_disk_usage
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.list_spec import Row
from agent.protocol.rights import OBSERVE, OPERATE
from agent.storage.last_copies import Copy, LastCopies
from agent.system.runtime import activity
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import is_node_quiet
from agent.text.masking import Source, mask
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.member import Vitals

logger = logging.getLogger(__name__)

PART = "last_seen"
"""Name of the report among the copies that neighbours keep."""
PADDED_BYTES = 2048
"""A report is padded to a multiple of this size, so that its file keeps its size and is overwritten in place."""
INTERVAL_S = 60.0
UNCHANGED_INTERVAL_S = 300.0
NEW_PROBLEM_INTERVAL_S = 5.0
"""Minimum interval before a new problem triggers another report."""
LOW_MEMORY_INTERVAL_S = 10.0
"""Time between two reports while memory is nearly full: the host may be about to die."""
MEMORY_FULL_PERMILLE = 900
DISK_FULL_PERMILLE = 950
"""Permille from which memory or a disk counts as nearly full."""
DISKS_MAX = 6
SERVICES_MAX = 5
LINES_PER_SERVICE = 8
LISTED_SERVICES_MAX = 500
FAILURES_MAX = 12
LINE_MAX_CHARS = 240
LOG_TIMEOUT_S = 3.0
PROCESSES_EVERY_S = 300.0
LOAD_CHANGE = 100
"""Change in memory or CPU usage, in permille, that triggers a new scan for the largest processes."""


class ReportedService(msgspec.Struct, frozen=True, array_like=True):
    kind: str
    name: str
    state: str
    guest_id: str | None = None


class ReportedFailure(msgspec.Struct, frozen=True, array_like=True):
    at_ms: int
    source: str | None
    target: str | None
    reason: str | None


class HostReport(msgspec.Struct, frozen=True, kw_only=True):
    """A host's status at `at_ms`, by the host's own clock. `cpu`, `mem` and `disk` are fractions from 0 to 1."""

    at_ms: int
    cpu: float | None = None
    mem: float | None = None
    disk: float | None = None
    load: float | None = None
    """Load average of the last minute."""
    disks: list[DiskUse] = []
    """Fullest file systems."""
    processes: list[dict[str, Any]] = []
    """Largest processes, as in `qd top`."""
    lines: list[ReportedLine] = []
    """Last lines of failed services and errors of the kernel, oldest first."""
    services: list[ReportedService] | None = None
    """Units and containers that aren't stopped, problems first. None if unknown."""
    failures: list[ReportedFailure] | None = None
    """The newest failures of the host, oldest first. Those of the agent and its daemons are in the node's chain."""

    def service_rows(self, node_fields: Mapping[str, str]) -> list[Row] | None:
        if self.services is None:
            return None
        return [{**node_fields, **msgspec.structs.asdict(service)} for service in self.services]

    def failure_rows(self, node_fields: Mapping[str, str], report_age_ms: int) -> list[Row] | None:
        if self.failures is None:
            return None
        now_ms = self.at_ms + report_age_ms  # by the clock of the dead host, which dated the failures
        return [
            FAILURES.complete(
                {**node_fields, **msgspec.structs.asdict(failure), "age_ms": max(0, now_ms - failure.at_ms)}
            )
            for failure in self.failures
        ]


def decode_report(copy: Copy) -> HostReport | None:
    """Decodes a host's status report from its backup on another node. Returns None if the backup is damaged."""
    try:
        return msgspec.json.decode(copy.data, type=HostReport)
    except msgspec.DecodeError as error:
        logger.debug("ignoring a damaged report on %s: %s", copy.kept_by, error)
        return None


def report_excerpt(part: str, data: bytes) -> bytes | None:
    """Reduces a host's status report to what an alert about the dead host may quote: one process name and one log line.

    Returns None if `part` names any other part of a node's backup.
    """
    report = decode_report(Copy(data, "this host", 0)) if part == PART else None
    if report is None:
        return None
    largest = [{**row, "command": str(row.get("command")).partition(" ")[0]} for row in report.processes[:1]]
    return msgspec.json.encode(msgspec.structs.replace(report, processes=largest, lines=report.lines[-1:]))


def is_due(
    now: float,
    sent_at: float,
    problems: frozenset[str],
    reported: frozenset[str],
    *,
    has_changed: bool = True,
) -> bool:
    """Returns True if the host's next status report is due. It is due sooner with a new problem or low memory.

    `problems` are the current problems, and `reported` are those in the last report, which was sent at `sent_at`.
    """
    elapsed_s = now - sent_at
    if problems - reported and elapsed_s >= NEW_PROBLEM_INTERVAL_S:
        return True
    if "memory" in problems:
        return elapsed_s >= LOW_MEMORY_INTERVAL_S
    return elapsed_s >= (INTERVAL_S if has_changed else UNCHANGED_INTERVAL_S)


def has_load_changed(now: Vitals, before: Vitals) -> bool:
    """Returns True if memory or CPU usage has changed enough to make the list of largest processes outdated."""
    pairs = ((now.mem, before.mem), (now.cpu, before.cpu))
    return any(new is None or old is None or abs(new - old) >= LOAD_CHANGE for new, old in pairs)


@dataclass(eq=False)
class HostReporter:
    """Sends this host's status reports to its neighbours.

    With `metrics_only`, the reports omit processes, services and log lines.
    """

    host_services: HostServices
    kernel: KernelLog
    disks: DiskWatch
    failed_services: FailedServices
    host_failures: HostFailures
    copies: LastCopies
    has_neighbours: Callable[[], bool]
    on_kernel_error: Callable[[str], object]
    metrics_only: bool = False

    def __post_init__(self) -> None:
        self._began_ms = wall_ms()
        self._processes = LargestProcesses()
        self._process_rows: list[dict[str, Any]] = []
        self._processes_at = float("-inf")
        self._processes_load = Vitals()
        """The host's load at the last process scan."""
        self._failed: tuple[tuple[str, str], ...] = ()
        self._services_with_lines: tuple[tuple[str, str], ...] = ()
        """The failed services whose logs are cached in `_service_lines`."""
        self._service_lines: list[ReportedLine] = []
        self._reported = frozenset[str]()
        self._reported_load = Vitals()
        self._sent_at = float("-inf")
        self._has_changed = True
        """True if the host or its load has changed since the last report."""
        self._tasks = Tasks("reports")
        self.failed_services.polled.subscribe(self._set_failed_services)

    def _set_failed_services(self, failures: Sequence[ServiceFailure]) -> None:
        self._failed = tuple((failure["source"], failure["target"]) for failure in failures)

    def take_vitals(self, vitals: Vitals) -> None:
        """Handles a new load sample: checks for new kernel errors, and sends a status report if one is due."""
        new = [line.text for line in self.kernel.read() if line.at_ms >= self._began_ms]
        if new:
            more = f" (and {len(new) - 1} more errors)" if len(new) > 1 else ""
            self.on_kernel_error(new[-1] + more)
        if len(self._tasks) or not self.has_neighbours():
            return
        problems = self._current_problems(vitals)
        now = time.monotonic()
        if has_load_changed(vitals, self._reported_load):
            activity.note()
        self._has_changed |= not is_node_quiet()
        if is_due(now, self._sent_at, problems, self._reported, has_changed=self._has_changed):
            self._has_changed = False
            self._sent_at = now
            self._reported = problems
            self._reported_load = vitals
            self._tasks.spawn(self._send(vitals))

    def _current_problems(self, vitals: Vitals) -> frozenset[str]:
        problems = {f"{kind} {name}" for kind, name in self._failed}
        if self.kernel.count:
            problems.add(f"kernel {self.kernel.count}")
        if (vitals.mem or 0) >= MEMORY_FULL_PERMILLE:
            problems.add("memory")
        if (displayed_disk_usage(vitals) or 0) >= DISK_FULL_PERMILLE:
            problems.add("disk")
        return frozenset(problems)

    async def _send(self, vitals: Vitals) -> None:
        if self._services_with_lines != self._failed and not self.metrics_only:
            failed = self._failed  # may change while the logs are read
            self._service_lines = await self._read_service_logs(failed)
            self._services_with_lines = failed
        shares = {"cpu": vitals.cpu, "mem": vitals.mem, "disk": displayed_disk_usage(vitals)}
        kernel: list[ReportedLine] = [
            {"at_ms": line.at_ms, "source": "kernel", "text": line.text} for line in self.kernel.errors
        ]
        lines = [] if self.metrics_only else [*self._service_lines, *kernel]
        report = HostReport(
            at_ms=wall_ms(),
            load=None if vitals.load is None else vitals.load / 100,
            disks=[
                {"path": each.row.mount, "used": round(each.level, 3)}
                for each in self.disks.disks[:DISKS_MAX]
                if each.level is not None
            ],
            processes=[] if self.metrics_only else await self._largest_processes(vitals),
            lines=sorted(lines, key=lambda line: line["at_ms"] or 0),
            services=await self._services(),
            failures=await self._failures(),
            **{key: None if value is None else value / 1000 for key, value in shares.items()},
        )
        encoded = msgspec.json.encode(report)
        await self.copies.put(PART, encoded.ljust(math.ceil(len(encoded) / PADDED_BYTES) * PADDED_BYTES))

    async def _services(self) -> list[ReportedService] | None:
        if self.metrics_only or not self.failed_services.is_reporter():
            return None
        failed = await self.failed_services.services()
        active = await self.host_services.active()
        if active is None:
            logger.debug("the report lacks the services: systemd didn't respond")
            return None
        # The failed rows win: systemd calls an expected service that has exited only "stopped".
        by_name = {(row.kind, row.id): row for row in (*active, *failed.rows)}
        services = sort_services(by_name.values())[:LISTED_SERVICES_MAX]
        return [ReportedService(row.kind, row.name, row.state, row.guest_id) for row in services]

    async def _failures(self) -> list[ReportedFailure]:
        rows = await self.host_failures.rows(brief=True, recovered=True)
        allowed = FAILURES.for_role([dict(row) for row in rows], OBSERVE if self.metrics_only else OPERATE)
        # The text is sanitised where it is displayed.
        failures = [FAILURES.row.decode(row, clean_text=False) for row in allowed]
        newest = sorted(failures, key=lambda row: row.at_ms)[-FAILURES_MAX:]
        return [
            ReportedFailure(row.at_ms, row.source, row.target, row.reason and row.reason[:LINE_MAX_CHARS])
            for row in newest
        ]

    async def _largest_processes(self, vitals: Vitals) -> list[dict[str, Any]]:
        """Returns the largest processes. A scan reads every process, so the result is cached while the load is steady."""
        elapsed_s = time.monotonic() - self._processes_at
        is_steady = "memory" not in self._reported and not has_load_changed(vitals, self._processes_load)
        if not is_steady or elapsed_s >= PROCESSES_EVERY_S:
            # The first reading has no processor use yet, so the next report needs another one.
            self._processes_load = vitals if self._process_rows else Vitals()
            self._processes_at = time.monotonic()
            self._process_rows = await self._processes.rows()
            return self._process_rows
        elapsed_ms = round(1000 * elapsed_s)
        return [{**row, "since_ms": row["since_ms"] + elapsed_ms} for row in self._process_rows]

    async def _read_service_logs(self, names: Sequence[tuple[str, str]]) -> list[ReportedLine]:
        """Returns the last log lines of these services, skipping logs that the agent can't read."""
        log_lines: list[ReportedLine] = []
        with_logs = [(kind, name) for kind, name in names if kind != "guest"]
        for kind, name in with_logs[:SERVICES_MAX]:
            service = FoundService("unit" if kind == "unit" else "container", name)
            lines = self.host_services.read_log(service, LogQuery(LINES_PER_SERVICE))
            with log_and_ignore(logger, "reading a failed service's log", QuarterdeckError, TimeoutError):
                async with asyncio.timeout(LOG_TIMEOUT_S), contextlib.aclosing(lines):
                    async for line in lines:
                        text = mask(Source.QUOTED_LOG, line["line"], max_chars=LINE_MAX_CHARS)
                        log_lines.append({"at_ms": line["at_ms"], "source": name, "text": text})
        return log_lines

    async def close(self) -> None:
        """Stops sending status reports, and closes the kernel log."""
        await self._tasks.close()
        self.kernel.close()
