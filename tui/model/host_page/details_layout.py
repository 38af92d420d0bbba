"""Arranges the panels of a host's details, and of its agent's state, on tabs that each fill the terminal."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from tui.model.host_page.content import HostState, PanelContent
from tui.model.host_page.details import ENGINE, HOST, PANELS
from tui.model.host_page.details_charts import CHART_TITLES
from tui.model.host_page.layout import (
    BORDER_LINES,
    FRAME_CELLS,
    MIN_PANEL_LINES,
    OVERVIEW,
    Layout,
    share_lines,
)
from tui.model.host_page.problems import problems

type PanelNames = tuple[str, ...]
type Tabs = Mapping[str, list[PanelNames]]
"""The rows of panels on each tab, by the tab's title."""

WIDE_FROM_CELLS = 130
CHART_LINES = 7
_NETWORK = ("net_in_bytes_s", "net_out_bytes_s")
_DISK_TRAFFIC = ("read_bytes_s", "write_bytes_s")
_WIDE: Mapping[str, Tabs] = {
    HOST: {
        "Summary": [
            ("problems",),
            ("facts", "vitals", "load"),
            ("changes",),
            ("processes", "report", "events"),
        ],
        "System": [
            ("pending", "actions"),
            ("services", "failures"),
            ("disks", "hardware"),
            ("checks", "patches"),
        ],
        "Charts": [
            ("cpu", "load", "pressure.cpu", "temperature"),
            ("mem", "swap", "pressure.mem"),
            (*_DISK_TRAFFIC, "pressure.io"),
            (*_NETWORK, "disk"),
        ],
    },
    ENGINE: {"Agent": [("agent", "peers"), ("copies", "avoided", "decisions"), ("counters", "refused")]},
}
_NARROW: Mapping[str, Tabs] = {
    HOST: {
        "Summary": [("problems",), ("facts",), ("vitals", "report")],
        "Processes": [("processes",)],
        "Events": [("changes",), ("events",), ("actions",)],
        "Services": [("pending",), ("services",)],
        "Failures": [("failures",), ("checks",)],
        "System": [("disks",), ("hardware",), ("patches",)],
        "Load": [("cpu", "mem"), ("load", "swap"), ("pressure.cpu", "pressure.mem"), ("temperature",)],
        "I/O": [_NETWORK, _DISK_TRAFFIC, ("disk", "pressure.io")],
    },
    ENGINE: {
        "Agent": [("agent",)],
        "Nodes": [("peers",), ("avoided",)],
        "Copies": [("copies",), ("decisions",)],
        "Counters": [("counters", "refused")],
    },
}
_NEVER_STRETCHED = ("problems", "facts", "changes", "pending")
"""Rows that start with one of these panels leave spare lines to the other rows."""


class Place(NamedTuple):
    x: int
    y: int
    width: int
    height: int


class DetailsLayout:
    """Arranges a host's detail panels on tabs, and selects the tab that has the focused panel.

    `part` is HOST for the host's details, or ENGINE for its agent's state. `omitted` names the panels to hide.
    `focus_order` lists the panels that the cursor visits. Charts can't be focused, so for a tab with only charts it
    lists the tab's title.
    """

    def __init__(self, page: Layout, part: str, omitted: Collection[str] = ()) -> None:
        """Builds the tabs from the template for this width. Each tab is a list of rows of panel names.

        Rows and tabs whose panels are all `omitted` are dropped.
        """
        self._page = page
        is_wide = page.width >= WIDE_FROM_CELLS and not page.is_compact
        self._tabs: dict[str, list[PanelNames]] = {}
        for title, rows in (_WIDE if is_wide else _NARROW)[part].items():
            for row in rows:
                names = tuple(name for name in row if name not in omitted)
                if names:
                    self._tabs.setdefault(title, []).append(names)
        self.focus_order = (OVERVIEW, *(name for title in self._tabs for name in self._focus_stops(title)))
        self.tab_targets = {title: self._focus_stops(title)[0] for title in self._tabs}
        """The panel that gets the focus when a tab is clicked, by the tab's title."""
        focused_tabs = (title for title in self._tabs if page.focus in self._focus_stops(title))
        self.current_tab = next(focused_tabs, next(iter(self._tabs)))

    def _focus_stops(self, title: str) -> list[str]:
        return [name for row in self._tabs[title] for name in row if name not in CHART_TITLES] or [title]

    def contents(self, host: HostState) -> dict[str, PanelContent]:
        """Returns the content of each panel, by name. Includes hidden tabs, so that the cursor can skip empty panels."""
        built = {}
        for name in self.focus_order:
            if name == "problems" and self._page.focus != name:  # it has no limit only while it has the focus
                built[name] = problems(host, self.cells(name), self._page.problem_lines)
            elif name in PANELS:
                built[name] = PANELS[name](host, self.cells(name))
        return built

    def cells(self, name: str) -> int:
        """Returns the width of a panel's content."""
        count = next(len(row) for rows in self._tabs.values() for row in rows if name in row)
        return max(8, self._page.width // count - FRAME_CELLS)

    def places(self, line_counts: Mapping[str, int]) -> dict[str, Place]:
        """Returns the position and size of each panel on the current tab, given the panels' numbers of content lines."""
        rows = self._tabs[self.current_tab]
        room = self._page.height - 1 if len(self._tabs) > 1 else self._page.height
        if room < len(rows) * MIN_PANEL_LINES:
            rows = [next((row for row in rows if self._page.focus in row), rows[0])]
        heights = _row_heights(rows, line_counts, room)
        places = {}
        y = 0
        for row in rows:
            height = heights[row[0]]
            for column, name in enumerate(row):
                left = self._page.width * column // len(row)
                right = self._page.width * (column + 1) // len(row)
                places[name] = Place(left, y, right - left, height)
            y += height
        return places


def _row_heights(rows: list[PanelNames], line_counts: Mapping[str, int], room: int) -> dict[str, int]:
    """Returns the height of each row, by the name of its first panel."""
    wanted = {
        row[0]: max(1, *(line_counts.get(name, CHART_LINES) for name in row)) + BORDER_LINES for row in rows
    }
    fixed = {name: lines for name, lines in wanted.items() if name in _NEVER_STRETCHED}
    stretched = {name: lines for name, lines in wanted.items() if name not in fixed}
    if not stretched or sum(wanted.values()) >= room:
        return share_lines(wanted, room)
    return fixed | share_lines(stretched, room - sum(fixed.values()))
