"""Lays out the names of the views in one line."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from agent.views.spans import Line, line_width
from agent.views.tabs import BAR, ON_DEMAND, TABS


class Tab(NamedTuple):
    begin: int
    end: int
    view: str


def tab_names(here: str, filled: Collection[str] = ()) -> list[str]:
    """Returns the views that have a tab now. `here`, the view on screen, always has one. `filled`: those with rows."""
    names = [name for name in BAR if name == here or name in filled or name not in ON_DEMAND]
    return names if here in names else [*names, here]


def view_tabs(names: Sequence[str], here: str, cells: int, go_key: str) -> tuple[Line, list[Tab]]:
    """Returns the line, and the columns of each view. The last ones leave if there is no room; `go_key` leads to all."""
    shown, more = list(names), [(f"  {go_key}", "key"), (" more", "soft")]
    while line_width(_tabs(shown, here)[0] + more) > cells and len(shown) > 1:
        shown.remove(next(name for name in reversed(shown) if name != here))
    line, tabs = _tabs(shown, here)
    return line + more, tabs


def _tabs(names: Sequence[str], here: str) -> tuple[Line, list[Tab]]:
    """The view on screen stands in brackets, so that it shows without colours too."""
    line, tabs = Line(), list[Tab]()
    for name in names:
        begin, title = line_width(line), TABS[name][1] if name in TABS else name.capitalize()
        line.append((f"[{title}]", "title") if name == here else (f" {title} ", "text"))
        tabs.append(Tab(begin, line_width(line), name))
    return line, tabs
