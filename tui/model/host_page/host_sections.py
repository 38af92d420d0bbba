"""Formats the file systems, load, hardware, patches and changes of a host as sections of its node's page."""

from __future__ import annotations

from agent.core import formatting
from agent.core.api.node_page import NodePage
from agent.core.formatting import mappings, metric_text
from agent.core.host_metrics import HOST_METRICS
from agent.core.lists.changes import RelatedChange
from agent.core.lists.decode_row import decode_row
from agent.core.lists.disks import DISKS, OK
from agent.core.lists.hardware import HARDWARE
from agent.core.lists.patches import PATCHES
from agent.core.safe_text import clean, elide, pad, shorten, width, wrap
from agent.host.changes.hint import hint_text, is_bookkeeping
from agent.views.disks import SIGNS, DiskRow, disk_key
from agent.views.fleet_columns import load_role
from agent.views.glyphs import Glyphs, bar
from agent.views.hardware import VERDICTS, HardwareRow, hardware_key
from agent.views.node_row import NodeRow
from agent.views.patches import PatchRow
from agent.views.spans import Line, line_width
from agent.views.table import CellContext
from discovery.wording import counted
from tui.model.host_page.node_sections import wrapped
from tui.model.page_data import PageLists, rows_of

ROWS_MAX = 8
FIGURES_CELLS = 38
"""Width of a disk's row without its mount point and its bar."""
BAR_CELLS = 12
_SENTENCES = {
    "load": {"load": "{}", "swap": "swap {}", "temperature": "{}"},
    "pressure": {"pressure.cpu": "cpu {}", "pressure.mem": "memory {}", "pressure.io": "disk {}"},
    "network": {"net_in_bytes_s": "{} in", "net_out_bytes_s": "{} out"},
    "drives": {"read_bytes_s": "{} read", "write_bytes_s": "{} written"},
}
SHOWN_MAX = 8
CHANGES_MAX = 8


def disks_of(doc: PageLists) -> list[DiskRow]:
    """Returns the file systems in a node's page, trouble first."""
    return sorted((DiskRow(row, 0.0) for row in rows_of(doc, DISKS)), key=disk_key)


def disks(doc: PageLists, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a row for each file system, with the reason for its state below."""
    every = disks_of(doc)
    shown = every[:ROWS_MAX]
    name_cells = min(max((width(disk.name) for disk in shown), default=0), max(10, cells - FIGURES_CELLS))
    bar_cells = BAR_CELLS if cells >= name_cells + FIGURES_CELLS + BAR_CELLS + 2 else 0
    lines: list[Line] = []
    for disk in shown:
        used = disk.fields.used
        line: Line = [(" ", "text"), *SIGNS.lead(disk, CellContext(glyphs=glyphs)), (" ", "text")]
        line.append((pad(elide(disk.name, name_cells, glyphs.ellipsis), name_cells), "name"))
        if bar_cells:
            filled, rest = bar(used, bar_cells, glyphs)
            line += [("  ", "text"), (filled, load_role(used, "spark")), (rest, "track")]
        line.append((f" {formatting.fill(used):>4}", load_role(used)))
        if used is not None:
            free = formatting.size(disk.fields.free_bytes)
            size = formatting.size(disk.fields.size_bytes)
            line += [(f"  {free:>9} free", "text"), (f" of {size}", "soft")]
        why = disk.reason if disk.state == OK else f"{disk.state.replace('_', '-')}: {disk.reason}"
        more: list[Line] = [[("     ", "text"), (part, "text")] for part in wrap(why, cells - 7) if part]
        lines += [line, *more]
    return lines + ([[(f"   and {len(every) - ROWS_MAX} more", "soft")]] if len(every) > ROWS_MAX else [])


def figure_facts(row: NodeRow) -> list[tuple[str, str]]:
    """Returns a label and a text for load, pressure and traffic, as far as they are known."""
    known = {
        each.key: metric_text(value, each.unit)
        for each in HOST_METRICS
        if (value := row.metric(each)) is not None
    }
    facts = (
        (label, ", ".join(form.format(known[key]) for key, form in forms.items() if key in known))
        for label, forms in _SENTENCES.items()
    )
    return [(label, text) for label, text in facts if text]


def hardware(doc: PageLists, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a row for each device, trouble first and with its reason below. Sensors without trouble share a line."""
    every = sorted((HardwareRow(row, 0.0) for row in rows_of(doc, HARDWARE)), key=hardware_key)
    healthy_sensors = [row for row in every if (row.fields.kind, row.fields.state) == ("sensor", "ok")]
    rows = [row for row in every if row not in healthy_sensors]
    name_cells = min(max((width(row.name) for row in rows[:ROWS_MAX]), default=0), max(10, cells // 2))
    context = CellContext(glyphs=glyphs)
    lines: list[Line] = []
    for row in rows[:ROWS_MAX]:
        line: Line = [(" ", "text"), *VERDICTS.lead(row, context), (" ", "text")]
        line.append((pad(elide(row.name, name_cells, glyphs.ellipsis), name_cells) + "  ", "name"))
        line += [(pad(text, 7), role) for text, role in VERDICTS.cell(row, context, 7)]
        line.append((f" {row.degrees:>6}  ", "text"))
        line.append(
            (shorten(row.fields.model or "", max(0, cells - line_width(line) - 1), glyphs.ellipsis), "soft")
        )
        lines += [
            line,
            *([("     ", "text"), (part, "text")] for part in wrap(row.reason, cells - 7) if part),
        ]
    if len(rows) > ROWS_MAX:
        lines.append([(f"   and {len(rows) - ROWS_MAX} more; `qd hardware` lists them", "soft")])
    if healthy_sensors:
        hottest = max(healthy_sensors, key=lambda row: row.fields.temperature or 0.0)
        text = (
            f"{counted(len(healthy_sensors), 'healthy sensor')}; hottest: {hottest.name}, {hottest.degrees}"
        )
        lines += [[(f"   {part}", "soft")] for part in wrap(text, cells - 4)]
    return lines


def patches_of(document: PageLists) -> PatchRow | None:
    """Returns the upgrades in a node's page; None before the host has read its packages."""
    rows = (PatchRow(data, 0.0) for data in rows_of(document, PATCHES))
    return next((row for row in rows if row.fields.reboot_needed is not None), None)


def patch_lines(document: PageLists, cells: int) -> list[Line]:
    """Returns the counts and the first packages."""
    if (row := patches_of(document)) is None:
        return []
    age_ms = row.fields.lists_age_ms
    lines = wrapped(
        row.headline + ("" if age_ms is None else f", package index {formatting.age(age_ms)} old"), cells
    )
    lines += [line for remark in row.remarks for line in wrapped(remark, cells)]
    for package in row.packages[:SHOWN_MAX]:
        mark: Line = [("  security", "degraded")] if package.security else []
        lines.append([(f"   {shorten(str(package), cells - 14)}", "text"), *mark])
    if (more := len(row.packages) - SHOWN_MAX) > 0:
        lines.append([(f"   and {more} more; `qd patches {row.node}` lists them", "soft")])
    return lines


def changes_before(document: NodePage, cells: int) -> list[Line]:
    """Returns the nearest changes, the last one first, each with the hosts that had the same one."""
    changes = (decode_row(RelatedChange, row) for row in mappings(document.get("changes")))
    rows = [row for row in changes if not is_bookkeeping(row)]
    lines: list[Line] = []
    for row in rows[:CHANGES_MAX]:
        text = clean(hint_text(row, row.before_ms or 0))
        lines += wrapped(text, cells)
    if len(rows) > CHANGES_MAX:
        lines.append([(f" and {len(rows) - CHANGES_MAX} more; `qd changes` lists them", "soft")])
    return lines
