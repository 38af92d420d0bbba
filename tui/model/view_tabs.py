"""Lays out the keys and names of the views in one line."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from agent.views.spans import Line, line_width

KEPT_LONGEST = (
    *("fleet", "daemons", "alerts", "map", "meshes", "checks", "disks", "events", "patches"),
    *("logs", "hardware", "changes", "jobs", "failures", "audit", "chains"),
)
"""Views in the order in which they get a tab on a narrow terminal."""


class Tab(NamedTuple):
    begin: int
    end: int
    view: str


def view_tabs(
    views: Sequence[tuple[str, str, str]], here: str, cells: int, go_key: str
) -> tuple[Line, list[Tab]]:
    """Returns the line, and the columns of each view. `views`: (key, name, title); `here`: the view on screen.

    A view without a key is there only while it is shown. Views that have no room are counted after `go_key`, which leads to
    each of them.
    """
    views = [view for view in views if view[0] or view[1] == here]
    names = {name for _, name, _ in views}
    kept = [name for name in dict.fromkeys((here, *KEPT_LONGEST, *sorted(names))) if name in names]
    line, tabs = _tabs(views, here)
    for count in range(len(kept) - 1, 0, -1):
        if line_width(line) <= cells:
            break
        line, tabs = _tabs([view for view in views if view[1] in kept[:count]], here)
        line.append((f"  {go_key} {len(kept) - count} more", "soft"))
    return line, tabs


def _tabs(views: Sequence[tuple[str, str, str]], here: str) -> tuple[Line, list[Tab]]:
    line, tabs = Line(), list[Tab]()
    for key, name, title in views:
        line.append(("  " if line else " ", "text"))
        begin = line_width(line)
        line.append((key, "key" if name == here else "soft"))
        line.append((" " * bool(key) + title, "title" if name == here else "text"))
        tabs.append(Tab(begin, line_width(line), name))
    return line, tabs
