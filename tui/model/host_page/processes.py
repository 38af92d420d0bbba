"""Formats a host's busiest processes, and finds the service of each."""

import re
from collections.abc import Sequence

from agent.protocol.lists.processes import ListedProcess
from agent.text import formatting
from agent.text.quantities import size_text
from agent.text.safe_text import pad, shorten
from agent.views.drawing.cells import load_role
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line, line_width
from agent.views.lists.daemons import DaemonRow
from tui.model.page_parts import column_cells, name_cell

ROWS_MAX = 20
OWNER_FROM_CELLS = 60
"""A narrower list of processes has no ages, owners or folders of programs, to leave room for the commands."""


def process_lines(processes: Sequence[ListedProcess], cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a header and a line for each process, busiest first, with its usage, its service or user, and its command."""
    rows = processes[:ROWS_MAX]
    owners = [row.service or row.user or "" for row in rows]
    owner_cells = column_cells(owners, min(24, max(8, cells // 4)))
    owner_cells = max(owner_cells, len("OWNER"))
    is_wide = cells >= OWNER_FROM_CELLS
    lines: list[Line] = []
    for row, owner in zip(rows, owners, strict=True):
        memory = formatting.UNKNOWN if row.mem_bytes is None else size_text(row.mem_bytes)
        pid = formatting.UNKNOWN if row.pid is None else row.pid
        line: Line = [(f" {formatting.share(row.cpu):>4}", load_role(row.cpu))]
        line += [(f" {memory:>6}", "text"), (f" {pid:>7} ", "soft")]
        command = row.command or ""
        if is_wide:
            line.append((f"{formatting.age(row.since_ms):>4}", "text"))
            line.append((f"  {name_cell(owner, owner_cells, glyphs)}  ", "name"))
        else:
            command = re.sub(r"^/\S*/", "", command)
        room = cells - line_width(line) - 1
        line.append((shorten(command, max(8, room), glyphs.ellipsis), "text"))
        lines.append(line)
    if not lines:
        return []
    owner_titles = f" FOR  {pad('OWNER', owner_cells)}  " if is_wide else ""
    return [[(f"  CPU    MEM     PID {owner_titles}COMMAND", "head")], *lines]


def service_of_process(process: ListedProcess, candidates: list[DaemonRow]) -> DaemonRow | None:
    """Returns the service that owns a process. A service that isn't in `candidates` is built from the process's fields."""
    name = process.service
    if not name:
        return None
    for service in candidates:
        if service.fields.label == name:
            return service
    kind = "unit" if name.endswith(".service") else "container"
    received = max((service.received for service in candidates), default=0.0)
    return DaemonRow(
        {**process.data, "name": name, "kind": kind, "state": "running", "reason": None}, received
    )
