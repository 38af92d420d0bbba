"""Formats the last report that a dead node sent to its neighbours."""

from agent.protocol.lists.processes import PROCESSES
from agent.text import formatting
from agent.text.log_levels import level_of
from agent.text.quantities import size_text
from agent.text.safe_text import shorten, width, wrap
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line
from tui.model.host_page.node_details import LastLine, LastReport, Loads
from tui.model.host_page.processes import process_lines

LINES_MAX = 12
NEARLY_FULL_SHARE = 0.9
"""Used share from which a disk is shown as nearly full."""
NOT_ALLOWED = "Its processes, commands and log lines require the operate role or higher."


def last_seen(report: LastReport | None, cells: int, glyphs: Glyphs) -> list[Line]:
    """Formats a dead node's last metrics, log lines, processes and commands. Returns no lines if `report` is None."""
    if report is None:
        return []
    lines: list[Line] = [[(f" {part}", "text")] for part in wrap(_loads_text(report), cells - 2) if part]
    if report.processes is None and report.lines is None and report.commands is None:
        return [*lines, *([(f" {part}", "soft")] for part in wrap(NOT_ALLOWED, cells - 2))]
    for line in (report.lines or [])[-LINES_MAX:]:
        lines.append(_reported_line(line, line.source, cells, glyphs))
    lines += process_lines(PROCESSES.decode(report.processes or ()), cells, glyphs)
    if report.commands:
        lines.append([(" commands", "head")])
        lines += [
            _reported_line(command, command.by, cells, glyphs) for command in report.commands[-LINES_MAX:]
        ]
    return lines


def short_text(report: LastReport | None, max_lines: int) -> list[str]:
    """Summarises the last report in `max_lines` lines: the metrics, the largest process and the last log lines."""
    if report is None:
        return []
    loads = _loads_text(report)
    summary = [loads] if loads else []
    for process in PROCESSES.decode((report.processes or [])[:1]):
        size = size_text(process.mem_bytes or 0)
        summary.append(f"largest process: {size} {process.service or process.command or ''}")
    lines = [_line_text(line) for line in report.lines or ()]
    return [*summary, *lines[max(0, len(lines) - max_lines + len(summary)) :]]


def _line_text(line: LastLine) -> str:
    """Returns `SOURCE: TEXT` for a log line, without repeating the source if systemd has already prepended it."""
    return f"{line.source}: {line.text.removeprefix(f'{line.source}: ')}"


def load_phrases(report: Loads) -> list[str]:
    """Returns a phrase such as `cpu 97%` for CPU, memory and disk use, omitting unknown values."""
    loads = (("cpu", "cpu", report.cpu), ("mem", "memory", report.mem), ("disk", "disk", report.disk))
    return [
        f"{label} {formatting.load_share(key, value)}" for key, label, value in loads if value is not None
    ]


def _loads_text(report: LastReport) -> str:
    phrases = load_phrases(report)
    if report.load is not None:
        phrases.append(f"load {report.load:.1f}")
    for disk in report.disks:
        if disk.used is not None and disk.used >= NEARLY_FULL_SHARE:
            phrases.append(f"{disk.path} {formatting.fill(disk.used)} full")
    return ", ".join(phrases)


def _reported_line(line: LastLine, source: str, cells: int, glyphs: Glyphs) -> Line:
    """Returns the time, source and text of a log line or command. The source of a command is its operator."""
    text = line.text.removeprefix(f"{source}: ")
    head: Line = [(f" {formatting.date(line.at_ms, year=False)}", "soft"), (f"  {source}  ", "name")]
    room = max(8, cells - sum(width(part) for part, _ in head) - 1)
    is_error = level_of(text) == "error" or source == "kernel"
    return [*head, (shorten(text, room, glyphs.ellipsis), "hot" if is_error else "text")]
