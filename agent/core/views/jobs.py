"""Lists the jobs of a mesh, newest first, with what each of their hosts does."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from agent.core.views import formatting
from agent.core.views.fleet_answers import FleetAnswers, ReportedRow
from agent.core.views.formatting import number
from agent.core.views.glyphs import UNICODE, Glyphs
from agent.core.views.locator import Locator, Term
from agent.core.views.safe_text import clean, shorten, width
from agent.core.views.spans import Line
from agent.core.views.table import CellContext, Column, hidden, text_cell

Row = Mapping[str, Any]
STATES = ("running", "paused", "failed", "done", "cancelled")
STATE_ROLES = {
    "running": "updating",
    "paused": "degraded",
    "failed": "dead",
    "done": "alive",
    "cancelled": "leaving",
}
"""Colour role of each state of a job: the node state with the same meaning."""
STAGES = {
    "begin": "begins",
    "drain": "draining",
    "run": "running the command",
    "reboot": "rebooting",
    "check": "waiting for its services",
    "done": "done",
    "failed": "failed",
}


def hosts_of(job: Row) -> list[Row]:
    """Returns the rows of a job's hosts."""
    found = job.get("hosts")
    return [row for row in found if isinstance(row, Mapping)] if isinstance(found, list) else []


def stage_text(host: Row) -> str:
    """Describes what a host does in a job."""
    stage = clean(host.get("stage"))
    return STAGES.get(stage, stage) or "waits for its turn"


def is_busy(host: Row) -> bool:
    """Returns True for a host that is at work."""
    return host.get("stage") not in (None, "done", "failed")


class JobRow(ReportedRow):
    """Shows one job."""

    __slots__ = ("by", "command", "hosts", "state")

    def __init__(self, data: Row, now: float) -> None:
        super().__init__(data, now)
        self.id = clean(data.get("id"))
        self.state = clean(data.get("state"))
        self.by = clean(data.get("by"))
        self.command = clean(data.get("command")) or clean(data.get("op"))
        self.hosts = hosts_of(data)

    @property
    def name(self) -> str:
        """Returns what an alert about the job calls it."""
        return self.command

    @property
    def progress(self) -> str:
        return f"{self.data.get('done')}/{self.data.get('total')}"

    @property
    def at_work(self) -> str:
        """Returns what the hosts at work do, as `web-2 rebooting`."""
        return ", ".join(
            f"{clean(host.get('node'))} {stage_text(host)}" for host in self.hosts if is_busy(host)
        )

    @property
    def note(self) -> str:
        """Returns why the job does not go on, else what is being done."""
        return self.reason or self.at_work

    def hosts_locator(self) -> Locator:
        """Returns a locator for the fleet view that shows the hosts of the job."""
        names = (clean(host.get("node")) for host in self.hosts)
        return Locator("fleet", (Term("compare", "\0".join(names), "name"),))

    def paragraph(self, now: float) -> str:
        """Returns the whole job as one paragraph."""
        left = [clean(host.get("node")) for host in self.hosts if host.get("stage") is None]
        parts = [
            f"{self.command}: {self.state}, {self.progress} hosts done",
            self.reason,
            self.at_work,
            f"not started: {', '.join(left)}" if left else "",
            f"started by {self.by} at {formatting.date(self.figure('started_at_ms'))}",
            f"job {self.id}",
        ]
        return "; ".join(part for part in parts if part)

    def search_words(self) -> list[str]:
        nodes = [clean(host.get("node")) for host in self.hosts]
        return [self.id, self.state, self.by, self.command, *nodes]


class Jobs(FleetAnswers[JobRow]):
    """Holds the jobs of the last answer."""

    def __init__(self) -> None:
        super().__init__(JobRow)


def job_key(job: JobRow) -> tuple[float, str]:
    """Sort key of the default order: newest first."""
    return -(job.figure("started_at_ms") or 0.0), job.id


def job_facts(rows: list[JobRow]) -> frozenset[str]:
    """Returns the optional columns that have content."""
    return frozenset({"failed"} if any(job.figure("failed") for job in rows) else set())


def job_lead(job: JobRow, glyphs: Glyphs = UNICODE) -> Line:
    """Sign before a job."""
    role = STATE_ROLES.get(job.state, "text")
    return [(glyphs.state(STATE_ROLES.get(job.state, "leaving")), role)]


def counts_line(found: Counter[str]) -> Line:
    """Returns `1 running 1 failed`, in colour."""
    out: Line = []
    for state in STATES[:3]:
        if found.get(state):
            out += [(f"{found[state]} {state}", STATE_ROLES[state]), ("  ", "text")]
    return out[:-1]


def _state(job: JobRow, context: CellContext, cells: int) -> Line:
    return [(job.state or formatting.UNKNOWN, STATE_ROLES.get(job.state, "text"))]


def _started(job: JobRow, context: CellContext, cells: int) -> Line:
    return [(formatting.date(job.figure("started_at_ms"), year=False), "text")]


def _failed(job: JobRow, context: CellContext, cells: int) -> Line:
    failed = job.figure("failed")
    return [(f"{failed:.0f}", "dead")] if failed else []


JOBS: tuple[Column[JobRow], ...] = (
    Column("state", "STATE", "word", (9,), 0, _state, lambda j, now: j.state or None,
        "running, paused, failed, done or cancelled",
    ),
    Column("done", "DONE", "number", (5, 9), 0, text_cell(lambda j: j.progress), lambda j, now: j.figure("done"),
        "hosts that are done, of all hosts", ideal=lambda j, s: width(j.progress), right=True,
    ),
    Column("failed", "FAILED", "number", (6,), 1, _failed, lambda j, now: j.figure("failed"),
        "hosts that failed", needs="failed", right=True,
    ),
    Column("started", "STARTED", "number", (14,), 2, _started, lambda j, now: j.figure("started_at_ms"),
        "when it was started",
    ),
    Column(
        "by", "BY", "text", (8, 32), 3, text_cell(lambda j: j.by), lambda j, now: j.by or None,
        "who started it", ideal=lambda j, s: width(j.by),
    ),
    Column(
        "command", "COMMAND", "text", (10, 60), 1, text_cell(lambda j: j.command, "name", cut=shorten),
        lambda j, now: j.command or None, "the command that each host runs, or reboot",
        ideal=lambda j, s: width(j.command), grows=(1,),
    ),
    Column("id", "ID", "word", (26,), 4, text_cell(lambda j: j.id), lambda j, now: j.id or None, "its id"),
    Column(
        "note", "", "text", (14, 400), 1, text_cell(lambda j: j.note, cut=shorten), lambda j, now: j.note or None,
        "why it is paused or has failed, or what its hosts do", ideal=lambda j, s: width(j.note), grows=(2,),
    ),
)  # fmt: skip
JOBS_HIDDEN: tuple[Column[JobRow], ...] = (
    hidden("total", "number", "number of its hosts", lambda j, now: j.figure("total")),
    hidden(
        "no_majority",
        "flag",
        "it is paused because too few nodes can be reached",
        lambda j, now: j.data.get("no_majority") is True,
    ),
    hidden("op", "word", "run or reboot", lambda j, now: clean(j.data.get("op")) or None),
    hidden("mesh", "word", "the mesh it is in", lambda j, now: j.mesh or None),
)


def hosts_lines(job: Row) -> list[list[str]]:
    """Returns the titles, then a list of texts for each host of a job."""
    lines = [["NODE", "BATCH>", "STATE", "STATUS>", "REBOOTED", "TOOK>", "WHY"]]
    for host in hosts_of(job):
        status = number(host.get("status"))
        lines.append(
            [
                clean(host.get("node")),
                f"{host.get('batch')}",
                stage_text(host),
                formatting.UNKNOWN if status is None else f"{status:.0f}",
                "yes" if host.get("rebooted") else "",
                formatting.age(number(host.get("took_ms"))),
                clean(host.get("reason")),
            ]
        )
    return lines
