"""The contents of an incident file: what the nodes of a fleet reported about a span of time. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from agent.core import formatting
from agent.core.formatting import number
from agent.core.lists.list_spec import Row
from agent.core.safe_text import clean
from agent.process.system.log_levels import level_of
from agent.views.events import EventRow

CONTENTS = (
    "It has names, addresses, command lines of processes, and log lines. What looks like a password is replaced by •••, "
    "but other secrets may be left: read it before you pass it on. Files with contacts are never read."
)
COMMAND_EVENTS = ("control.received", "control.sent")
"""Kinds of events that the audit has, too."""


class ServiceLog(msgspec.Struct, frozen=True):
    """Log lines of a service on one node, `{at_ms, line}`, oldest first."""

    node_id: str
    node: str
    mesh: str
    name: str
    """Name of a daemon, or `unit:NAME` or `container:NAME`."""
    lines: list[Row]

    @property
    def label(self) -> str:
        return self.name.partition(":")[2] or self.name


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that was collected, as the answering node sent it. Times are Unix milliseconds by that node's clock."""

    from_ms: int
    to_ms: int
    """Time at which it was collected."""
    frame: Row
    """Nodes and meshes at that time, as the first frame of `watch`."""
    events: list[Row] = []
    changes: list[Row] = []
    commands: list[Row] = []
    """Rows of the audit."""
    logs: list[ServiceLog] = []
    loads: list[Row] = []
    """Loads by node, as `past` answers."""
    pages: dict[str, Row] = {}
    """The page of each node, by id."""
    answers: dict[str, list[Row]] = {}
    """Rows of each list but `changes`, by its name."""
    gaps: dict[str, Row] = {}
    """Nodes and rows that are missing in each list, by its name, as in the answer of an agent."""
    missing: list[str] = []
    """Sentences about what could not be collected."""

    @property
    def host_changes(self) -> list[Row]:
        """Returns the changes that are not among the signed commands, too."""
        return [row for row in self.changes if row.get("kind") not in ("command", "copy")]

    @property
    def nodes(self) -> list[Row]:
        """Returns the rows of its nodes."""
        rows = self.frame.get("rows")
        return [row for row in rows if isinstance(row, dict)] if isinstance(rows, list) else []


def reported_logs(pages: Mapping[str, Row], known: Collection[tuple[str, str]]) -> list[ServiceLog]:
    """Returns the log lines in the last reports of dead nodes, without those of services whose log is `known`."""
    found: dict[tuple[str, str], ServiceLog] = {}
    for node_id, page in pages.items():
        last, row = page.get("last_seen"), page.get("node") or {}
        for line in (last.get("lines") if isinstance(last, Mapping) else None) or ():
            source, text = clean(line.get("source")), clean(line.get("text"))
            name = (
                source
                if source == "kernel"
                else f"unit:{source}"
                if source.endswith(".service")
                else f"container:{source}"
            )
            if (node_id, name) not in known:
                log = found.setdefault(
                    (node_id, name),
                    ServiceLog(node_id, clean(row.get("name")), clean(row.get("mesh")), name, []),
                )
                level = "error" if source == "kernel" else level_of(text)
                log.lines.append({"at_ms": line.get("at_ms"), "line": text, "level": level})
    return list(found.values())


def records(incident: Incident) -> list[Row]:
    """Returns everything that has a time, in one order: `{at_ms, node, kind, text}`."""
    return sorted(_records(incident), key=lambda record: record["at_ms"])


def _records(incident: Incident) -> Iterator[Row]:
    known = _op_ids(incident.commands)
    for count, event in enumerate(incident.events):
        if event.get("kind") not in COMMAND_EVENTS or clean(event.get("op_id")) not in known:
            yield from _record(event, "event", EventRow(event, count).sentence)
    for change in incident.host_changes:
        yield from _record(change, "change", change_text(change))
    for command in incident.commands:
        yield from _record(command, "command", command_text(command))
    for log in incident.logs:
        for line in log.lines:
            yield from _record({**line, "node": log.node}, "log", f"{log.label}: {clean(line.get('line'))}")
    for row in incident.loads:
        for sample in samples_of(row):
            yield from _record({"at_ms": sample[0], "node": row.get("node")}, "load", load_text(sample))


def _record(row: Mapping[str, Any], kind: str, text: str) -> Iterator[Row]:
    at_ms = row.get("at_ms")
    if isinstance(at_ms, int):
        yield {"at_ms": at_ms, "node": clean(row.get("node")) or None, "kind": kind, "text": clean(text)}


def change_text(change: Mapping[str, Any]) -> str:
    """Returns a change in words."""
    if text := clean(change.get("text")):
        return text
    old, new = clean(change.get("from")), clean(change.get("to"))
    return " ".join(
        filter(None, (clean(change.get("kind")), clean(change.get("subject")), old, "→" if old else "", new))
    )


def command_text(command: Mapping[str, Any]) -> str:
    """Returns a signed command in words: the operator, what it did, the result and the reason."""
    phrases = [clean(command.get(key)).replace("_", " ") for key in ("operator", "op")]
    result = ": ".join(filter(None, (clean(command.get("result")), clean(command.get("reason")))))
    return ", ".join(filter(None, (" ".join(filter(None, phrases)), result)))


def load_text(sample: list[Any]) -> str:
    """Returns a recorded load in words."""
    parts = [
        f"{label} {formatting.load_share(label, value / 1000)}"
        for label, value in zip(("cpu", "memory", "disk"), sample[1:4], strict=False)
        if number(value) is not None
    ]
    return ", ".join(parts)


def samples_of(row: Mapping[str, Any]) -> list[list[Any]]:
    """Returns the recorded loads of a node, `[at_ms, cpu, mem, disk, running, total]`, oldest first. Loads are permille."""
    given = row.get("samples")
    found = (
        [list(sample) for sample in given if isinstance(sample, list | tuple)]
        if isinstance(given, list)
        else []
    )
    return [
        sample
        for sample in found
        if len(sample) >= 4 and type(sample[0]) is int and all(map(_is_load, sample[1:4]))
    ]


def _is_load(value: object) -> bool:
    return value is None or (type(value) is int and 0 <= value <= 1000)


def _op_ids(rows: Iterable[Row]) -> set[str]:
    return {clean(row.get("op_id")) for row in rows} - {""}


def console_events(incident: Incident) -> list[Row]:
    """Returns the events for the console, with changes and errors in logs among them."""
    ids = {clean(row.get("name")): clean(row.get("id")) for row in incident.nodes}
    found = list(incident.events)
    for change in incident.host_changes:
        found.append(_event(change, "change", change_text(change), ids))
    known = _op_ids(incident.events)
    for command in incident.commands:  # a dead node can't send its own events
        if clean(command.get("op_id")) not in known:
            fields = {key: command.get(key) for key in ("op", "op_id", "result", "status", "code")}
            event = _event(command, "control.received", clean(command.get("reason")), ids)
            found.append({**event, **fields, "by": command.get("operator")})
    for log in incident.logs:
        found += [
            _event(
                {**line, "node": log.node, "mesh": log.mesh},
                "log",
                f"{log.label}: {clean(line.get('line'))}",
                ids,
            )
            for line in log.lines
            if line.get("level") == "error"
        ]
    return sorted(
        (event for event in found if isinstance(event.get("at_ms"), int)), key=lambda event: event["at_ms"]
    )


def _event(row: Mapping[str, Any], kind: str, text: str, ids: Mapping[Any, Any]) -> Row:
    node = clean(row.get("node"))
    return {
        "at_ms": row.get("at_ms"),
        "kind": kind,
        "node": node,
        "id": ids.get(node),
        "mesh": row.get("mesh"),
        "reason": text,
    }


def summary(incident: Incident) -> list[str]:
    """Returns what is in the file, in lines for the person who passes it on."""
    span = f"{formatting.date(incident.from_ms)} to {formatting.clock(incident.to_ms)}"
    meshes = sorted({clean(row.get("mesh")) for row in incident.nodes} - {""})
    lines = [f"{span}: {_count(incident.nodes, 'node')} of {', '.join(meshes) or 'no mesh'}"]
    log_lines = sum(len(log.lines) for log in incident.logs)
    loads = sum(len(samples_of(row)) for row in incident.loads)
    counts = (
        _count(incident.events, "event"),
        _count(incident.host_changes, "change"),
        _count(incident.commands, "command"),
        f"{log_lines:,} log line{'s' * (log_lines != 1)} of {_count(incident.logs, 'service')}",
        f"{loads:,} load value{'s' * (loads != 1)}",
    )
    lines.append(", ".join(counts))
    return [*lines, CONTENTS, *incident.missing]


def _count(items: Iterable[Any], noun: str) -> str:
    count = len(list(items))
    return f"{count:,} {noun}{'s' * (count != 1)}"
