"""Formats the drives, arrays, pools and sensors of a host as a section of its node's page."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agent.core.formatting import mappings
from agent.core.lists.hardware import HARDWARE
from agent.core.safe_text import elide, pad, shorten, width, wrap
from agent.views.glyphs import Glyphs
from agent.views.hardware import VERDICTS, HardwareRow, hardware_key
from agent.views.spans import Line, line_width
from agent.views.table import CellContext
from discovery.wording import counted

ROWS_MAX = 8


def hardware(doc: Mapping[str, Any], cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a row for each device, trouble first and with its reason below. Sensors without trouble share a line."""
    every = sorted(
        (HardwareRow(HARDWARE, row, 0.0) for row in mappings(doc.get("hardware"))), key=hardware_key
    )
    calm = [row for row in every if (row.text("kind"), row.text("state")) == ("sensor", "ok")]
    rows = [row for row in every if row not in calm]
    name_cells = min(max((width(row.name) for row in rows[:ROWS_MAX]), default=0), max(10, cells // 2))
    context, lines = CellContext(glyphs=glyphs), list[Line]()
    for row in rows[:ROWS_MAX]:
        line: Line = [(" ", "text"), *VERDICTS.lead(row, context), (" ", "text")]
        line.append((pad(elide(row.name, name_cells, glyphs.ellipsis), name_cells) + "  ", "name"))
        line += [(pad(text, 7), role) for text, role in VERDICTS.cell(row, context, 7)]
        line.append((f" {row.degrees:>6}  ", "text"))
        line.append(
            (shorten(row.text("model"), max(0, cells - line_width(line) - 1), glyphs.ellipsis), "soft")
        )
        lines += [
            line,
            *([("     ", "text"), (part, "text")] for part in wrap(row.reason, cells - 7) if part),
        ]
    if len(rows) > ROWS_MAX:
        lines.append([(f"   and {len(rows) - ROWS_MAX} more; `qd hardware` lists them", "soft")])
    if calm:
        hottest = max(calm, key=lambda row: row.figure("temperature") or 0.0)
        text = (
            f"{counted(len(calm), 'sensor')} without trouble; the hottest: {hottest.name}, {hottest.degrees}"
        )
        lines += [[(f"   {part}", "soft")] for part in wrap(text, cells - 4)]
    return lines
