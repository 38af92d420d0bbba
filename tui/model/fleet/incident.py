"""The contents of an incident file: what the nodes of a fleet reported about a span of time. Pure."""

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypedDict  # noqa: TID251 - some types differ at run time

import msgspec

from agent.protocol.lists.changes import CHANGES, ListedChange
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.nodes import ListedNode
from agent.system.runtime.event import blank_event
from agent.text import formatting
from agent.text.formatting import finite_number, mappings
from agent.text.log_levels import level_of
from agent.text.masking import Source, mask
from agent.views.events.event_rows import EventRow
from agent.views.lists.audit import AuditFields
from discovery.text import clean

if TYPE_CHECKING:
    from agent.protocol.api.audit import AuditRecord
    from agent.protocol.api.events import Event
    from agent.protocol.api.lists import ListResponse
    from agent.protocol.api.logs import SentLine
    from agent.protocol.api.node_page import NodePage
    from agent.protocol.api.past import PastRow
    from agent.protocol.api.watch import WatchFrame
else:
    # A file holds responses of any version, which are only checked to be maps, like those of a live agent. Given the
    # TypedDicts, msgspec would drop unknown keys, and reject the whole file for one missing or invalid value.
    AuditRecord = Event = ListResponse = SentLine = NodePage = PastRow = WatchFrame = Row

SHARING_WARNING = (
    "The file has names, addresses, process command lines and log lines. Likely passwords are replaced by •••, "
    "but other secrets may remain: review it before you share it. Contact files are never read."
)
COMMAND_EVENTS = ("control.received", "control.sent")
"""Kinds of events that duplicate records of the audit log."""


class ServiceLog(msgspec.Struct, frozen=True):
    """Log lines of a service on one node, `{at_ms, line}`, oldest first."""

    node_id: str
    node: str
    mesh: str
    name: str
    """Name of a daemon, or `unit:NAME` or `container:NAME`."""
    lines: list[SentLine]

    @property
    def label(self) -> str:
        return self.name.partition(":")[2] or self.name


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """The data in an incident file, as the connected node sent it. Times are Unix milliseconds by that node's clock."""

    from_ms: int
    to_ms: int
    """The time at which the data was collected."""
    frame: WatchFrame
    """Nodes and meshes at that time, as the first frame of `watch`."""
    events: list[Event] = []
    changes: list[Row] = []
    commands: list[AuditRecord] = []
    """Records of the audit log."""
    logs: list[ServiceLog] = []
    loads: list[PastRow] = []
    """The recorded loads of each node, as the method `past` returns them."""
    pages: dict[str, NodePage] = {}
    """The page of each node, by id."""
    answers: dict[str, list[Row]] = {}
    """The rows of each list except `changes`, by list name. The field's name is part of the file format."""
    gaps: dict[str, ListResponse] = {}
    """The parts of each list's response that describe missing nodes and rows, by list name."""
    missing: list[str] = []
    """Sentences about what could not be collected."""

    @property
    def host_changes(self) -> list[ListedChange]:
        """The changes made on hosts. Omits commands and file copies, which the incident already lists as signed commands."""
        return [change for change in CHANGES.decode(self.changes) if change.kind not in ("command", "copy")]

    @property
    def nodes(self) -> list[ListedNode]:
        return [ListedNode.decode(row) for row in mappings(self.frame.get("rows"))]


class Record(TypedDict):
    """One entry of an incident's timeline."""

    at_ms: int
    node: str | None
    kind: str
    text: str


def reported_logs(pages: Mapping[str, NodePage], collected: Collection[tuple[str, str]]) -> list[ServiceLog]:
    """Extracts service logs from the last reports of dead nodes. Skips the (node id, service) pairs in `collected`."""
    logs: dict[tuple[str, str], ServiceLog] = {}
    for node_id, page in pages.items():
        last_report = page.get("last_seen")
        if not isinstance(last_report, Mapping):
            continue
        row = ListedNode.decode(page.get("node") or {})
        for line in mappings(last_report.get("lines")):
            name = _log_name(clean(line.get("source")))
            if (node_id, name) in collected:
                continue
            log = logs.setdefault((node_id, name), ServiceLog(node_id, row.name, row.mesh, name, []))
            text = mask(Source.INCIDENT_FILE, clean(line.get("text")))
            level = "error" if name == "kernel" else level_of(text)
            log.lines.append({"at_ms": line.get("at_ms"), "line": text, "level": level})
    return list(logs.values())


def _log_name(source: str) -> str:
    if source == "kernel":
        return source
    return f"unit:{source}" if source.endswith(".service") else f"container:{source}"


def records(incident: Incident) -> list[Record]:
    """Returns the incident's timeline of events, changes, commands, log lines and loads, oldest first."""
    timeline: list[Record] = []

    def add(at_ms: int | None, node: str | None, kind: str, text: str) -> None:
        if isinstance(at_ms, int):
            timeline.append(Record(at_ms=at_ms, node=clean(node) or None, kind=kind, text=clean(text)))

    audited_op_ids = _op_ids(incident.commands)
    for index, event in enumerate(incident.events):
        if event.get("kind") not in COMMAND_EVENTS or clean(event.get("op_id")) not in audited_op_ids:
            add(event.get("at_ms"), event.get("node"), "event", EventRow(event, index).sentence)
    for change in _dated_changes(incident):
        add(change.at_ms, change.node, "change", change_text(change))
    for command in incident.commands:
        add(command.get("at_ms"), command.get("node"), "command", command_text(AuditFields.decode(command)))
    for log in incident.logs:
        for line in log.lines:
            add(line.get("at_ms"), log.node, "log", _log_text(log, line))
    for row in incident.loads:
        for sample in samples_of(row):
            add(sample[0], row.get("node"), "load", load_text(sample))
    return sorted(timeline, key=lambda record: record["at_ms"])


def _dated_changes(incident: Incident) -> list[ListedChange]:
    """Returns the host changes that have a valid time. An invalid time is decoded as 0."""
    return [change for change in incident.host_changes if change.at_ms]


def _log_text(log: ServiceLog, line: SentLine) -> str:
    return f"{log.label}: {clean(line.get('line'))}"


def change_text(change: ListedChange) -> str:
    """Returns a change's own description, or else one built from its kind, subject, and old and new values."""
    text = clean(change.text)
    if text:
        return text
    before = clean(change.before)
    parts = (clean(change.kind), clean(change.subject), before, "→" if before else "", clean(change.to))
    return " ".join(filter(None, parts))


def command_text(command: AuditFields) -> str:
    """Describes a signed command: its operator, operation, result and reason."""
    action = " ".join(filter(None, (command.operator, command.op)))
    result = ": ".join(filter(None, (command.result, command.reason)))
    return ", ".join(filter(None, (action.replace("_", " "), result)))


def load_text(sample: list[Any]) -> str:
    """Formats a load sample, as in `cpu 97%, memory 40%, disk 12%`."""
    parts = [
        f"{label} {formatting.load_share(label, value / 1000)}"
        for label, value in zip(("cpu", "memory", "disk"), sample[1:4], strict=False)
        if finite_number(value) is not None
    ]
    return ", ".join(parts)


def samples_of(row: PastRow) -> list[list[Any]]:
    """Returns a node's usage samples as `[at_ms, cpu, mem, disk, running, total]`, oldest first. Usage is in permille."""
    samples = row.get("samples")
    if not isinstance(samples, list):
        return []
    return [list(sample) for sample in samples if _is_valid_sample(sample)]


def _is_valid_sample(sample: object) -> bool:
    if not isinstance(sample, list | tuple) or len(sample) < 4:
        return False
    at_ms, *loads = sample[:4]
    has_valid_loads = all(load is None or (type(load) is int and 0 <= load <= 1000) for load in loads)
    return type(at_ms) is int and has_valid_loads


def _op_ids(rows: Iterable[Event | AuditRecord]) -> set[str]:
    return {clean(row.get("op_id")) for row in rows} - {""}


def console_events(incident: Incident) -> list[Event]:
    """Returns the incident's events for the console, plus synthetic events for changes, commands and logged errors."""
    ids = {row.name: row.id for row in incident.nodes}

    def new_event(at_ms: int, kind: str, node: str | None, mesh: str | None, text: str) -> Event:
        name = clean(node)
        return {**blank_event(at_ms, kind), "node": name, "id": ids.get(name), "mesh": mesh, "reason": text}

    events = [event for event in incident.events if isinstance(event.get("at_ms"), int)]
    for change in _dated_changes(incident):
        events.append(new_event(change.at_ms, "change", change.node, change.mesh, change_text(change)))
    event_op_ids = _op_ids(incident.events)
    for command in incident.commands:  # a dead node can't send its own events
        if clean(command.get("op_id")) in event_op_ids or not isinstance(command.get("at_ms"), int):
            continue
        reason = clean(command.get("reason"))
        event = new_event(
            command["at_ms"], "control.received", command.get("node"), command.get("mesh"), reason
        )
        event["op"] = command.get("op")
        event["op_id"] = command.get("op_id")
        event["result"] = command.get("result")
        event["status"] = command.get("status")
        event["code"] = command.get("code")
        event["by"] = command.get("operator")
        events.append(event)
    for log in incident.logs:
        for line in log.lines:
            at_ms = line.get("at_ms")
            if line.get("level") == "error" and isinstance(at_ms, int):
                events.append(new_event(at_ms, "log", log.node, log.mesh, _log_text(log, line)))
    return sorted(events, key=lambda event: event["at_ms"])


def summary(incident: Incident) -> list[str]:
    """Summarises the file's contents, and warns the user to review it before sharing it."""
    span = f"{formatting.date(incident.from_ms)} to {formatting.clock(incident.to_ms)}"
    meshes = sorted({row.mesh for row in incident.nodes} - {""})
    lines = [f"{span}: {_count(len(incident.nodes), 'node')} of {', '.join(meshes) or 'no mesh'}"]
    log_lines = sum(len(log.lines) for log in incident.logs)
    loads = sum(len(samples_of(row)) for row in incident.loads)
    counts = (
        _count(len(incident.events), "event"),
        _count(len(incident.host_changes), "change"),
        _count(len(incident.commands), "command"),
        f"{_count(log_lines, 'log line')} of {_count(len(incident.logs), 'service')}",
        _count(loads, "load value"),
    )
    lines.append(", ".join(counts))
    return [*lines, SHARING_WARNING, *incident.missing]


def _count(count: int, noun: str) -> str:
    """Formats a count with thousands separators, as in `1,200 events`."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"
