"""Formats a host's hardware, images, patches and changes for the panels of its page."""

from collections.abc import Iterable

from agent.host.changes.hint import hint_text, is_bookkeeping
from agent.protocol.lists.images import ListedImage
from agent.protocol.lists.patches import PATCHES
from agent.text import formatting
from agent.text.safe_text import pad, shorten, wrap
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line, line_width
from agent.views.lists.hardware import VERDICTS, HardwareRow
from agent.views.lists.patches import PatchRow
from agent.views.tables.table import CellContext
from discovery.text import clean
from discovery.wording import counted
from tui.model.host_page import selection
from tui.model.host_page.node_details import NodeDetails
from tui.model.host_page.node_sections import wrapped
from tui.model.host_page.report import HostReport
from tui.model.page_parts import column_cells, name_cell, overflow_lines

ROWS_MAX = 8
PACKAGES_MAX = 8
CHANGES_MAX = 8


def hardware(report: HostReport, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a row for each device, with any problem explained below it. Healthy sensors share one line."""
    devices = selection.devices(report)
    healthy_sensors = [
        device for device in devices if (device.fields.kind, device.fields.state) == ("sensor", "ok")
    ]
    others = [device for device in devices if device not in healthy_sensors]
    shown = others[:ROWS_MAX]
    name_cells = column_cells((device.name for device in shown), max(10, cells // 2))

    lines: list[Line] = []
    for device in shown:
        lines.append(_device_line(device, name_cells, cells, glyphs))
        reason = wrap(device.reason.strip(), cells - 7)
        lines += [[("     ", "text"), (part, "text")] for part in reason if part]
    lines += overflow_lines(len(others) - ROWS_MAX, "qd hardware")
    if healthy_sensors:
        hottest = max(healthy_sensors, key=lambda row: row.fields.temperature or 0.0)
        text = (
            f"{counted(len(healthy_sensors), 'healthy sensor')}; hottest: {hottest.name}, {hottest.degrees}"
        )
        lines += [[(f"   {part}", "soft")] for part in wrap(text, cells - 4)]
    return lines


def _device_line(device: HardwareRow, name_cells: int, cells: int, glyphs: Glyphs) -> Line:
    context = CellContext(glyphs=glyphs)
    line: Line = [(" ", "text"), *VERDICTS.lead(device, context), (" ", "text")]
    line.append((name_cell(device.name, name_cells, glyphs) + "  ", "name"))
    line += [(pad(text, 7), role) for text, role in VERDICTS.cell(device, context, 7)]
    line.append((f" {device.degrees:>6}  ", "text"))
    room = max(0, cells - line_width(line) - 1)
    return [*line, (shorten(device.fields.model or "", room, glyphs.ellipsis), "soft")]


def image_summary(images: Iterable[ListedImage]) -> str:
    """Counts the host's pending images, as in `2 images pending, 1 unknown`; empty if the host checks none."""
    states = [image.state for image in images]
    pending = states.count("pending")
    unknown = states.count("unknown")
    if pending:
        summary = f"{counted(pending, 'image')} pending"
        return f"{summary}, {unknown} unknown" if unknown else summary
    if unknown:
        return f"{counted(unknown, 'image')} unknown"
    return "image tags unchanged" if "current" in states else ""


def patch_lines(report: HostReport, cells: int) -> list[Line]:
    """Returns a summary of the host's pending upgrades, followed by the first few packages."""
    rows = (PatchRow(data, 0.0) for data in report.rows(PATCHES))
    row = next((row for row in rows if row.fields.reboot_needed is not None), None)
    if row is None:  # the host hasn't checked its packages yet
        return []

    headline = row.headline
    if row.fields.lists_age_ms is not None:
        headline += f", package index {formatting.age(row.fields.lists_age_ms)} old"
    lines = wrapped(headline, cells)
    for remark in row.remarks:
        lines += wrapped(remark, cells)
    for package in row.fields.packages[:PACKAGES_MAX]:
        mark: Line = [("  security", "degraded")] if package.security else []
        lines.append([(f"   {shorten(str(package), cells - 14)}", "text"), *mark])
    return lines + overflow_lines(len(row.fields.packages) - PACKAGES_MAX, f"qd patches {row.node}")


def changes_before(page: NodeDetails, cells: int) -> list[Line]:
    """Lists the changes made on the host shortly before its problem began, newest first.

    Each entry also names other hosts on which the same change was made.
    """
    rows = [change for change in selection.related_changes(page) if not is_bookkeeping(change)]
    lines: list[Line] = []
    for row in rows[:CHANGES_MAX]:
        text = clean(hint_text(row, row.before_ms or 0))
        lines += wrapped(text, cells)
    if len(rows) > CHANGES_MAX:
        lines.append([(f" and {len(rows) - CHANGES_MAX} more; `qd changes` lists them", "soft")])
    return lines
