"""Lays out the left part of the header: the product name and a tab for each view."""

from collections.abc import Mapping
from typing import NamedTuple

from agent.views.drawing.spans import Line, line_width
from agent.views.tables.tabs import view_title

WIDE_HEADER = 130
"""Terminal width from which the header has the product name."""


class Tab(NamedTuple):
    """The horizontal position of a view's tab in the header line, in terminal cells."""

    begin: int
    end: int
    view: str


def view_tabs(
    keys: Mapping[str, str], current: str, width: int, reserved: int = 0, firing: int = 0
) -> tuple[Line, list[Tab]]:
    """Returns (tab bar, position of each tab), leaving `reserved` cells of the terminal's `width` free.

    `keys` has the key of each view that gets a tab, or an empty string. If the tabs don't fit, they lose their padding,
    then their titles from the right, and then their keys. The current tab stays whole, and so does the Alerts tab while
    alerts are `firing`.
    """
    lead = " Quarterdeck  " if width >= WIDE_HEADER else " "
    titles = {name: view_title(name) for name in keys}
    line, tabs = _layout(lead, keys, titles, current, firing, padding=" ")
    if line_width(line) <= width - reserved:
        return line, tabs
    pinned = {current, "alerts"} if firing else {current}
    droppable = [name for name in keys if name not in pinned]
    steps = droppable * 2
    while True:
        line, tabs = _layout(lead, keys, titles, current, firing, padding="")
        if line_width(line) <= width - reserved or not steps:
            return line, tabs
        name = steps.pop()
        if keys[name] and titles[name]:
            titles[name] = ""
        else:
            titles.pop(name, None)


def _layout(
    lead: str, keys: Mapping[str, str], titles: Mapping[str, str], current: str, firing: int, padding: str
) -> tuple[Line, list[Tab]]:
    line: Line = [(lead, "accent")]
    tabs = []
    for name, title in titles.items():
        key = f"{keys[name]} " if keys[name] and title else keys[name]
        begin = line_width(line)
        count = f"({firing})" if name == "alerts" and firing else ""
        label: Line = [(padding + key, "key"), (title, "text"), (count, "error+bold"), (padding, "soft")]
        line += [(text, "tab" if name == current else role) for text, role in label if text]
        tabs.append(Tab(begin, line_width(line), name))
        if not padding:
            line.append((" ", "soft"))  # a blank of the role `text` would extend the highlighted tab
    return line, tabs
