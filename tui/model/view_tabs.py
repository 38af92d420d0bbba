"""Lays out the keys and names of all views in one line."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

from agent.core.views.spans import Line, Span, line_width

SHORT = {
    "meshes": "Mesh", "daemons": "Serv", "chains": "Chain", "failures": "Fail", "events": "Event", "alerts": "Alert",
}  # fmt: skip
"""Shorter titles for a narrow terminal, by view."""


class Tab(NamedTuple):
    begin: int
    end: int
    view: str


def view_tabs(
    views: Sequence[tuple[str, str, str]], here: str, cells: int, after: Sequence[Span] = ()
) -> tuple[Line, list[Tab]]:
    """Returns the line, and the columns of each view. `views`: (key, name, title); `here`: the view on screen; `after`: what
    stands behind them.

    A view without a key is there only while it is shown. Without enough room, views with a letter as their key are left out
    first. A narrow terminal then shows the keys closer to the names, then shorter names, and at last only the name of the
    view on screen. No view with a digit is left out.
    """
    line: Line = []
    tabs: list[Tab] = []
    none = {name: "" for _, name, _ in views}
    forms: tuple[tuple[int, str, dict[str, str]], ...] = (
        (2, " ", {}), (1, " ", {}), (1, "", {}), (1, "", SHORT), (1, "", none),
    )  # fmt: skip
    views = [view for view in views if view[0] or view[1] == here]
    main = [view for view in views if view[0].isdigit() or view[1] == here]
    for (gap, blank, shorter), shown in product(forms, (views, main)):
        line, tabs = [(" ", "text")], []
        for key, name, title in shown:
            begin = line_width(line)
            label = title if name == here else shorter.get(name, title)
            line.append((key, "key" if name == here else "soft"))
            line.append((blank * bool(key) + label, "title" if name == here else "text"))
            tabs.append(Tab(begin, line_width(line), name))
            line.append((" " * gap, "text"))
        line = [*line, *after] if after else line[:-1]
        if line_width(line) <= cells:
            break
    return line, tabs
