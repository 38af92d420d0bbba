"""Draws the recent states of a check as a bar."""

from agent.views.drawing.spans import Line, merge_spans

_SEVERITY = "-upd"
_CELLS = {"-": ("─", "track"), "u": ("▮", "ok"), "p": ("◆", "warn"), "d": ("■", "error")}
"""The shapes differ too, for terminals without colour."""


def uptime_bar(states: str, cells: int) -> Line:
    """Draws a check's uptime as a bar `cells` wide. Each cell shows the worst of the `states` (letters) that it covers."""
    line: Line = []
    for cell in range(cells):
        first = cell * len(states) // cells
        end = max(first + 1, (cell + 1) * len(states) // cells)
        state = max(states[first:end], key=_SEVERITY.find, default="-")
        line.append(_CELLS.get(state, _CELLS["-"]))
    return list(merge_spans(line))
