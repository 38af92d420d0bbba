"""Formats a node's units, containers and busiest processes as sections of its page."""

from __future__ import annotations

from collections.abc import Mapping

from agent.core import formatting
from agent.core.lists.listing import Listing
from agent.core.lists.processes import PROCESSES, ListedProcess
from agent.core.lists.services import SERVICES, with_services
from agent.core.lists.typed_row import typed_row
from agent.core.quantities import size_text
from agent.core.safe_text import elide, pad, shorten, width, wrap
from agent.views import daemon_columns
from agent.views.daemons import DaemonRow, Daemons, daemon_key
from agent.views.fleet_columns import load_role
from agent.views.glyphs import Glyphs
from agent.views.plumbing import is_plumbing
from agent.views.spans import Line
from tui.model.ops.service_ref import as_last_known
from tui.model.page_data import PageData, PageLists, rows_of

ROWS_MAX = 20


def host_services(doc: PageLists) -> list[DaemonRow]:
    """Returns the units and containers on a node's host, trouble first, without those that are daemons of the
    spec."""
    rows = rows_of(doc, SERVICES)
    last = doc.get("last_seen")
    if isinstance(last, Mapping):
        rows = [as_last_known(row) for row in rows or rows_of(last, SERVICES)]
    found = with_services(Listing(), [dict(row) for row in rows])
    return sorted(Daemons.read(found.rows), key=daemon_key)


def services(doc: PageData, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a row for each unit or container, with its reason below. The system's own units need `unfolded`."""
    every = [one for one in host_services(doc) if doc.get("unfolded") or not is_plumbing(one)]
    most = len(every) if doc.get("unfolded") else ROWS_MAX
    name_cells = min(max((width(one.name) for one in every[:most]), default=0), max(10, cells // 2))
    lines: list[Line] = []
    for one in every[:most]:
        line: Line = [(" ", "text"), *daemon_columns.daemon_lead(one, glyphs), (" ", "text")]
        line += [(pad(elide(one.name, name_cells, glyphs.ellipsis), name_cells), "name")]
        line += [
            (f"  {pad(one.word, 14 if one.is_lost else 10)}", one.role),
            (f"{formatting.age(one.age_ms(0.0)):>4}", "text"),
        ]
        cpu = one.fields.cpu
        memory = one.fields.mem_bytes
        if memory and cells - sum(width(text) for text, _ in line) > 14:
            line += [
                (f"  {formatting.share(cpu):>4}", load_role(cpu)),
                (f" {size_text(memory):>6}", "text"),
            ]
        why = one.detail(0.0)
        more: list[Line] = (
            [[("     ", "text"), (part, "text")] for part in wrap(why, cells - 7)] if why else []
        )
        lines += [line, *more]
    return lines + ([[(f"   and {len(every) - most} more", "soft")]] if len(every) > most else [])


def processes(doc: PageLists, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a header and a line for each process, the busiest first: its usage, its service or user, and its command."""
    rows = [typed_row(ListedProcess, data) for data in rows_of(doc, PROCESSES)[:ROWS_MAX]]
    facts = [(row, row.service or row.user or "") for row in rows]
    owner_cells = min(max((width(of) for _, of in facts), default=0), 24, max(8, cells // 4))
    owner_cells = max(owner_cells, len("OWNER"))
    lines: list[Line] = []
    for row, of in facts:
        cpu = row.cpu
        memory = row.mem_bytes
        pid = row.pid
        line: Line = [(f" {formatting.share(cpu):>4}", load_role(cpu))]
        line.append((f" {formatting.UNKNOWN if memory is None else size_text(memory):>6}", "text"))
        line.append((f" {formatting.UNKNOWN if pid is None else pid:>7}", "soft"))
        line.append((f" {formatting.age(row.since_ms):>4}", "text"))
        line.append((f"  {pad(elide(of, owner_cells, glyphs.ellipsis), owner_cells)}  ", "name"))
        room = cells - sum(width(text) for text, _ in line) - 1
        line.append((shorten(row.command or "", max(8, room), glyphs.ellipsis), "text"))
        lines.append(line)
    if not lines:
        return []
    return [
        [("  CPU    MEM     PID  FOR  ", "head"), (pad("OWNER", owner_cells), "head"), ("  COMMAND", "head")],
        *lines,
    ]


def service_of_process(row: Mapping[str, object], every: list[DaemonRow]) -> DaemonRow | None:
    """Returns the service that owns a process. If `every` lacks that service, builds it from the process's row."""
    name = typed_row(ListedProcess, row).service
    if not name:
        return None
    if (known := next((one for one in every if one.name == name), None)) is not None:
        return known
    kind = "unit" if name.endswith(".service") else "container"
    received = max((service.received for service in every), default=0.0)
    return DaemonRow({**row, "name": name, "kind": kind, "state": "running", "reason": None}, received)
