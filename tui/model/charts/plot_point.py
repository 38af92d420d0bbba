"""The time cursor in a host's charts, and the services that used the most CPU and memory at that time."""

from collections.abc import Sequence
from typing import NamedTuple

from agent.protocol.lists.listing import Query
from agent.protocol.lists.processes import ListedUsage
from agent.text import formatting
from agent.text.quantities import size_text
from agent.text.safe_text import elide
from agent.views.drawing.cells import load_role
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line
from discovery.time_units import MINUTE_MS

STEPS = 60
"""Number of cursor positions in a chart. In a one-hour chart, each step is a minute."""


class PlotPoint(NamedTuple):
    """A position of the time cursor in a chart. It covers the time from `at_ms - step_ms` to `at_ms`.

    `rows` has the CPU and memory usage of the host's services at that time. `note` is shown if there are no rows.
    """

    at_ms: int
    step_ms: int
    rows: Sequence[ListedUsage] = ()
    note: str = "Loading…"

    def query(self, node: str) -> Query:
        """Returns the query for the CPU and memory usage of the node's services at the cursor's time.

        If the cursor covers several minutes, the query selects the busiest of them.
        """
        if self.step_ms <= MINUTE_MS:
            return Query(nodes=(node,), at_ms=self.at_ms - self.step_ms // 2)
        return Query(nodes=(node,), at_ms=self.at_ms, since_ms=self.at_ms - self.step_ms)


def move_point(point: PlotPoint | None, by: int, span_ms: int, now_ms: int) -> PlotPoint | None:
    """Returns a chart's time cursor, moved by `by` steps. Negative steps go back in time.

    None is a hidden cursor. Moving past `now_ms` hides the cursor, and one step back shows it again at `now_ms`.
    """
    step_ms = span_ms // STEPS
    at_ms = (now_ms + step_ms if point is None else point.at_ms) + by * step_ms
    return None if at_ms > now_ms else PlotPoint(max(at_ms, now_ms - span_ms + step_ms), step_ms)


def usage_lines(point: PlotPoint, now_ms: float, cells: int, glyphs: Glyphs) -> tuple[str, str, list[Line]]:
    """Returns (time, caption, lines) for a cursor position, with one line for each service, the busiest first."""
    rows = list(point.rows)
    if not rows:
        return formatting.moment(point.at_ms, now_ms), "", []
    rows.sort(key=lambda row: (-(row.cpu or 0), -(row.mem_bytes or 0)))
    time = formatting.moment(rows[0].at_ms or None, now_ms)  # an invalid time is decoded as 0
    minute = "the busiest minute there" if point.step_ms > MINUTE_MS else "the minute before"
    lines = [
        [
            (f"{formatting.share(row.cpu):>4}", load_role(row.cpu)),
            (f" {size_text(row.mem_bytes or 0):>8}  ", "text"),
            (elide(row.service or row.command or "", max(8, cells - 15), glyphs.ellipsis), "name"),
        ]
        for row in rows
    ]
    return time, minute, lines
