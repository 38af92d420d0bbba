"""Texts of the view Logs: its title, and what it says when it has no lines."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from agent.core.safe_text import elide
from agent.views.locator import Locator
from agent.views.spans import Line, justify, line_width
from discovery.wording import counted


def describe_logs(names: Sequence[str]) -> str:
    """Describes the selected logs: `web on alpha.broker.1`, `4 logs`."""
    if len(names) != 1:
        return f"{len(names)} logs"
    node, _, daemon = names[0].partition("/")
    return f"{daemon} on {node}" if daemon else f"events of {node}"


def title(names: Sequence[str], locator: Locator, find: str, count: str, right: Line, cells: int) -> Line:
    """Returns the title: the logs, the filter, the text that is searched for, and the number of lines."""
    left: Line = [(" logs", "title")]
    status: Line = []
    if locator.mesh:
        status.append((f"  @{locator.mesh}", "accent"))
    if locator.terms:
        status.append((f"  {locator.filter_text()}", "accent"))
    if find:
        status.append((f"  find {find}", "accent"))
    status.append((f"  {count}", "text"))
    if names:
        description = describe_logs(names)
        room = cells - line_width(status) - line_width(right) - 9
        left.append((f"  {elide(description, room) if room > 8 else description}", "accent"))
    return justify([*left, *status], right, cells)


def lines_shown(total: int, shown: int, newest: bool, numbers: tuple[int, int] | None) -> str:
    """Returns the number of lines for the title. `newest`: older ones are on disk alone. `numbers`: those of the first and
    the last line in their log."""
    if total != shown:
        return f"{shown} of {total} lines"
    part = f", {numbers[0]} to {numbers[1]}" if numbers else ", the newest" if newest else ""
    return f"{counted(total, 'line')}{part}"


def no_log_selected(key: Callable[[str], str]) -> list[Line]:
    """Returns the keys that open a log. `key` returns the key of an action."""
    return [
        [("   no log selected", "text")],
        [("   ", "text"), (key("view_daemons"), "key"), (" Services: ", "soft"), (key("open"), "key"),
         (" opens the log of one;  ", "soft"), (key("mark"), "key"), (" marks several", "soft")],
        [("   ", "text"), (key("view_fleet"), "key"), (" Fleet: ", "soft"), (key("mark"), "key"),
         (" marks nodes, to see their events", "soft")],
        [("   ", "text"), (key("view_logs"), "key"), (" then opens the logs of all marked rows", "soft")],
    ]  # fmt: skip


def no_line_matches(locator: Locator, up: str) -> list[Line]:
    """Returns the keys that help when the filter hides all lines. `up`: the key that looks for older ones, if any."""
    lines: list[Line] = [
        [("   no line matches ", "text"), (locator.filter_text(), "name")],
        [("   Esc", "key"), (" clears the filter", "soft")],
    ]
    return [*lines, [("   ", "text"), (up, "key"), (" looks for older lines", "soft")]] if up else lines
