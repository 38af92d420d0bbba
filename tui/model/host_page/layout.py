"""Chooses the panels of the host page that fit the terminal, and their heights."""

from collections.abc import Mapping
from dataclasses import dataclass

OVERVIEW = "overview"
"""The charts. While they have the focus, the host itself is selected."""
SIDE_PANELS = ("disks", "checks", "patches")
LOWER_PANELS = ("failures", "events", "log")
PANELS = ("problems", "services", "processes", *SIDE_PANELS, *LOWER_PANELS)
"""The panels with rows, in focus order."""
BORDER_LINES = 2
MIN_PANEL_LINES = 3
FRAME_CELLS = 4
"""Border and margin on both sides."""
FULL_SIZE = (100, 30)
COMPACT_SIZE = (70, 15)
COMPACT_CHARTS_FROM_LINES = 20
PROCESSES_FROM_CELLS = 150
"""On a narrower page, the processes replace the services while they have the focus."""
EVENTS_FROM_CELLS = 200


@dataclass(frozen=True)
class Layout:
    """The arrangement of the host page's panels for one terminal size and focus.

    A small terminal gets a compact page, which shows only the panels near the focused one and a line of panel names.
    """

    width: int
    height: int
    focus: str = OVERVIEW
    needs_log: bool = False
    """True if the log panel must stay visible in the overview, for example to show a dead host's last report."""
    needs_charts: bool = False
    """True while the user interacts with the charts, so that other panels are hidden first."""

    @property
    def is_compact(self) -> bool:
        return self.width < FULL_SIZE[0] or self.height < FULL_SIZE[1]

    @property
    def focus_order(self) -> tuple[str, ...]:
        if self.width >= EVENTS_FROM_CELLS and not self.is_compact:
            return (OVERVIEW, *PANELS)
        return (OVERVIEW, *(name for name in PANELS if name != "events"))

    @property
    def visible(self) -> tuple[str, ...]:
        """The names of the panels that are on screen."""
        if not self.is_compact and self.width >= PROCESSES_FROM_CELLS:
            return self.focus_order
        if not self.is_compact:
            hidden = "services" if self.focus == "processes" else "processes"
            return tuple(name for name in self.focus_order if name != hidden)
        if self.width < COMPACT_SIZE[0] or self.height < COMPACT_SIZE[1]:
            if self.focus == OVERVIEW:
                return ("problems", "log" if self.needs_log else OVERVIEW)
            return (self.focus,)
        if self.focus in SIDE_PANELS:
            return ("problems", *SIDE_PANELS)
        if self.focus == "processes":
            return ("problems", "processes")
        if self.focus == "failures":
            return ("problems", "services", "failures")
        if self.focus == "services" and (self.height >= COMPACT_CHARTS_FROM_LINES or self.needs_charts):
            return (OVERVIEW, "services", "log")  # the charts show the selected service
        if self.focus != OVERVIEW:
            return ("problems", "services", "log")
        return self._compact_overview()

    def _compact_overview(self) -> tuple[str, ...]:
        """Returns the names of the panels to show on a small terminal while the host's overview has the focus."""
        if self.needs_log:
            return ("problems", OVERVIEW, "log")
        if self.height >= COMPACT_CHARTS_FROM_LINES:
            return ("problems", OVERVIEW, "services", *SIDE_PANELS)
        if self.needs_charts:
            return ("problems", OVERVIEW, "services")
        return ("problems", "services", *SIDE_PANELS)

    @property
    def problem_lines(self) -> int:
        """The maximum number of lines that the Problems panel shows without scrolling."""
        if self.is_compact and self.focus == "problems":
            return max(1, self.height // 3)
        return max(1, self.height // 6)

    def cells(self, name: str) -> int:
        """Returns the width of a panel's content."""
        columns: tuple[str, ...] = ()
        if name in LOWER_PANELS:
            columns = LOWER_PANELS
        elif name != "problems":
            columns = ("services", "processes", "disks")
        count = len(set(columns).intersection(self.visible))
        return max(8, self.width // max(1, count) - FRAME_CELLS)

    def heights(self, line_counts: Mapping[str, int]) -> dict[str, int]:
        """Returns the height of each visible panel including its border, given the number of content lines in each."""
        visible = self.visible
        room = self.height - 1 if self.is_compact else self.height
        if len(visible) == 1:
            return {visible[0]: room}
        wanted = {name: max(1, count) + BORDER_LINES for name, count in line_counts.items()}
        heights = {}
        if "problems" in visible:
            heights["problems"] = min(wanted["problems"], self.problem_lines + BORDER_LINES)
            room -= heights["problems"]
        if len(visible) == 2:
            return heights | {visible[1]: room}
        if OVERVIEW in visible:
            heights[OVERVIEW] = max(5, round(room * (0.35 if "problems" in visible else 0.3)))
            room -= heights[OVERVIEW]

        heights |= self._heights_below_charts(wanted, room)
        return {name: heights[name] for name in visible}

    def _heights_below_charts(self, wanted: Mapping[str, int], room: int) -> dict[str, int]:
        """Divides `room` lines between the middle row (services, processes and side panels) and the lower row."""
        visible = self.visible
        side = {name: wanted[name] for name in SIDE_PANELS if name in visible}
        middle = room if side or "services" in visible else 0
        if middle and set(LOWER_PANELS).intersection(visible):
            max_share = 0.5 if self.is_compact else 0.6
            longest = max(wanted["services"], sum(side.values()))
            middle = max(room // 2, min(longest, round(room * max_share)), len(side) * MIN_PANEL_LINES)
        heights = dict.fromkeys(("services", "processes"), middle)
        heights |= dict.fromkeys(LOWER_PANELS, room - middle)
        return heights | share_lines(side, middle)


def share_lines(wanted: Mapping[str, int], total: int) -> dict[str, int]:
    """Divides `total` lines among stacked panels, and returns their heights by name.

    Panels below their `wanted` height grow first. Any remaining lines go to the shortest panels.
    """
    if not wanted:
        return {}
    heights = dict.fromkeys(wanted, MIN_PANEL_LINES)
    for _ in range(total - sum(heights.values())):
        receiver = min(heights, key=lambda name: (heights[name] >= wanted[name], heights[name]))
        heights[receiver] += 1
    return heights
