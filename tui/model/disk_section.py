"""Formats the file systems and the load of a host as parts of its node's page."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agent.core import formatting
from agent.core.formatting import figure_text, mappings, number
from agent.core.host_figures import FIGURES
from agent.core.lists.disks import DISKS, OK
from agent.core.safe_text import elide, pad, width, wrap
from agent.views.disks import SIGNS, DiskRow, disk_key
from agent.views.fleet import NodeRow
from agent.views.fleet_columns import load_role
from agent.views.glyphs import Glyphs, bar
from agent.views.spans import Line
from agent.views.table import CellContext
from tui.model import page_rows

ROWS_MAX = 8
FIGURES_CELLS, BAR_CELLS = 38, 12
"""Width of a row without its folder and its bar, and of a bar."""
_SENTENCES = {
    "load": {"load": "{}", "swap": "swap {}", "temperature": "{}"},
    "pressure": {"pressure.cpu": "cpu {}", "pressure.mem": "memory {}", "pressure.io": "disk {}"},
    "network": {"net_in_bytes_s": "{} in", "net_out_bytes_s": "{} out"},
    "drives": {"read_bytes_s": "{} read", "write_bytes_s": "{} written"},
}


def disks_of(doc: Mapping[str, Any]) -> list[DiskRow]:
    """Returns the file systems in a node's page, trouble first."""
    return sorted((DiskRow(DISKS, row, 0.0) for row in mappings(doc.get("disks"))), key=disk_key)


def disks(doc: Mapping[str, Any], cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a row for each file system, with the reason for its state below."""
    every = disks_of(doc)
    shown = every[:ROWS_MAX]
    name_cells = min(max((width(disk.name) for disk in shown), default=0), max(10, cells - FIGURES_CELLS))
    bar_cells = BAR_CELLS if cells >= name_cells + FIGURES_CELLS + BAR_CELLS + 2 else 0
    lines: list[Line] = []
    for disk in shown:
        used = disk.figure("used")
        line: Line = [(" ", "text"), *SIGNS.lead(disk, CellContext(glyphs=glyphs)), (" ", "text")]
        line.append((pad(elide(disk.name, name_cells, glyphs.ellipsis), name_cells), "name"))
        if bar_cells:
            filled, rest = bar(used, bar_cells, glyphs)
            line += [("  ", "text"), (filled, load_role(used, "spark")), (rest, "track")]
        line.append((f" {formatting.fill(used):>4}", load_role(used)))
        if used is not None:
            free, size = (formatting.size(disk.figure(key)) for key in ("free_bytes", "size_bytes"))
            line += [(f"  {free:>9} free", "text"), (f" of {size}", "soft")]
        why = disk.reason if disk.state == OK else f"{disk.state.replace('_', '-')}: {disk.reason}"
        more: list[Line] = [[("     ", "text"), (part, "text")] for part in wrap(why, cells - 7) if part]
        lines += page_rows.row_lines([line, *more], disk.id)
    return lines + ([[(f"   and {len(every) - ROWS_MAX} more", "soft")]] if len(every) > ROWS_MAX else [])


def figure_facts(row: NodeRow) -> list[tuple[str, str]]:
    """Returns a label and a text for load, pressure and traffic, as far as they are known."""
    known = {
        each.key: figure_text(value, each.unit)
        for each in FIGURES
        if (value := number(each.of(row.data))) is not None
    }
    facts = (
        (label, ", ".join(form.format(known[key]) for key, form in forms.items() if key in known))
        for label, forms in _SENTENCES.items()
    )
    return [(label, text) for label, text in facts if text]
