"""Formats a `CommandRun` for the console's Output view. Pure."""

from collections import Counter
from collections.abc import Iterable
from functools import lru_cache

from agent.text import formatting
from agent.text.safe_text import elide, head, wrap
from agent.views.drawing.spans import Line, justify, line_width
from discovery.wording import counted
from tui.model.ops.command_run import HOST_LINES_MAX, CommandRun, HostRun, OutputLine, RunState

STATE_MARKS: dict[RunState, tuple[str, str]] = {
    "failed": ("✕", "error"),
    "stopped": ("▽", "warn"),
    "running": ("↻", "info"),
    "waiting": ("○", "soft"),
    "succeeded": ("●", "ok"),
}
"""The symbol and theme role of each state, worst first."""
STREAM_ROLES = {"out": "text", "err": "warn"}
PREVIEW_LINES_MIN = 3


def summary_line(run: CommandRun) -> Line:
    """Returns the number of hosts in each state."""
    counts = Counter(host.state for host in run.hosts)
    line: Line = []
    for state, (symbol, role) in STATE_MARKS.items():
        if counts[state]:
            line += [(f"{symbol} {counts[state]} {state}", role), ("  ", "text")]
    return line[:-1]


def host_line(run: CommandRun, host: HostRun, cells: int) -> Line:
    """Returns a row of the host list."""
    symbol, role = STATE_MARKS[host.state]
    result: Line = [(host.result or host.state, role)]
    name = elide(run.label(host), max(4, cells - line_width(result) - 3))
    return justify([(f"{symbol} ", role), (name, "name")], result, cells)


def heading_line(run: CommandRun, host: HostRun, now: float) -> Line:
    """Returns the host's name, result and duration."""
    symbol, role = STATE_MARKS[host.state]
    line: Line = [(f"{symbol} ", role), (run.label(host), "title"), (f"  {host.result or host.state}", role)]
    duration_ms = host.duration_ms(now)
    if duration_ms is not None:
        line.append((f"  {formatting.elapsed(duration_ms)}", "soft"))
    return line


def output_lines(host: HostRun, cells: int) -> list[Line]:
    """Returns all retained output of one host."""
    lines: list[Line] = []
    if host.dropped_lines:
        lines.append(
            [(f"… {counted(host.dropped_lines, 'earlier line')} dropped; `qd run` prints all", "soft")]
        )
    return [*lines, *_wrapped(host.lines(), cells), *_closing_lines(host, cells)]


def overview_lines(run: CommandRun, cells: int, height: int, now: float) -> list[Line]:
    """Returns a heading and the last output lines for each host, dividing `height` evenly among the hosts."""
    preview_count = max(PREVIEW_LINES_MIN, height // len(run.hosts) - 2)  # less a heading and a blank line
    lines: list[Line] = []
    for host in run.hosts:
        output = host.lines()
        heading = heading_line(run, host, now)
        if len(output) > preview_count or host.dropped_lines:
            total = len(output) + host.dropped_lines
            heading.append((f"  last {min(preview_count, len(output))} of {total} lines", "soft"))
        lines.append(heading)
        for line in [*_wrapped(output[-preview_count:], cells - 2), *_closing_lines(host, cells - 2)]:
            lines.append([("  ", "text"), *line])
        lines.append([])
    return lines[:-1]


def _closing_lines(host: HostRun, cells: int) -> list[Line]:
    if host.reason:
        _, role = STATE_MARKS[host.state]
        return [[(part, role)] for part in wrap(host.reason, cells)]
    if host.lines():
        return []
    return [[("no output" if host.is_finished else "no output yet", "dim")]]


def _wrapped(output: Iterable[OutputLine], cells: int) -> list[Line]:
    return [[(part, STREAM_ROLES[line.stream])] for line in output for part in _split(line.text, cells)]


@lru_cache(maxsize=2 * HOST_LINES_MAX)
def _split(text: str, cells: int) -> tuple[str, ...]:
    """Wraps at the last column, as a terminal does, which preserves the alignment of tables."""
    parts = []
    while text:
        part = head(text, cells) or text[0]
        parts.append(part)
        text = text[len(part) :]
    return tuple(parts) or ("",)
