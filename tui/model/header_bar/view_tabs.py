"""Lays out the left part of the header: the product name and a tab for each view."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from agent.views.spans import Line, line_width
from agent.views.tabs import BAR, ON_DEMAND, TABS

WIDE_HEADER = 130
"""Terminal width from which the header has the product name and gaps between the tabs."""


class Tab(NamedTuple):
    """The horizontal position of a view's tab in the header line, in terminal cells."""

    begin: int
    end: int
    view: str


def tab_names(current: str, filled: Collection[str] = ()) -> list[str]:
    """Returns the names of the views that get a tab in the header. The current view always gets one.

    `filled` names the views that have rows. The views in ON_DEMAND are hidden while they are empty.
    """
    names = [name for name in BAR if name == current or name in filled or name not in ON_DEMAND]
    return names if current in names else [*names, current]


def view_tabs(
    names: Sequence[str], current: str, width: int, reserved: int = 0, firing: int = 0
) -> tuple[Line, list[Tab]]:
    """Returns (tab bar, position of each tab), leaving `reserved` cells of the terminal's `width` free.

    Tabs that don't fit are dropped from the right. The current tab always stays, and so does the Alerts tab while
    alerts are `firing`.
    """
    pinned = {current, "alerts"} if firing else {current}
    shown = list(names)
    droppable = [name for name in names if name not in pinned]
    while True:
        line, tabs = _layout(shown, current, firing, width >= WIDE_HEADER)
        if line_width(line) <= width - reserved or not droppable:
            return line, tabs
        shown.remove(droppable.pop())


def _layout(names: Sequence[str], current: str, firing: int, is_wide: bool) -> tuple[Line, list[Tab]]:
    line: Line = [(" Quarterdeck   " if is_wide else " ", "accent")]
    tabs = []
    for name in names:
        begin = line_width(line)
        title = TABS[name][1] if name in TABS else name.capitalize()
        line.append((f" {title} ", "tab" if name == current else "text"))
        if name == "alerts" and firing:
            line.append((f"{firing} ", "tab" if name == current else "error+bold"))
        tabs.append(Tab(begin, line_width(line), name))
        if is_wide:
            line.append((" ", "soft"))  # a blank of the role `text` would extend the highlighted tab
    return line, tabs
