"""Formats problems as aligned lines: host, title, age and cause."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from agent.text import formatting
from agent.text.safe_text import elide, pad, shorten, shorten_reason, width, wrap
from agent.views.drawing.glyphs import RANK, UNICODE, Glyphs
from agent.views.drawing.spans import Line, fit, line_width
from agent.views.events.node_causes import plain_reason
from agent.views.status.overview import BUSY, NAMES_MAX, ProblemLine, name_list
from agent.views.status.problem_text import problem_summary
from discovery.wording import counted
from tui.model.charts.failure_ring import shorten_cause, without_exit_status
from tui.model.page_parts import column_cells, name_cell

SEPARATE_HOSTS_MAX = 3
"""Up to this many hosts in the same state get a line each, with their own reason."""
DETAIL_MIN_CELLS = 8
GAP = "  "


@dataclass(frozen=True)
class ProblemItem:
    """One entry of a Problems panel. All texts are already free of control characters."""

    role: str
    """The node state whose glyph and colour it has: `dead`, `degraded`, … Empty for a notice."""
    title: str
    """`nginx failed`. Empty for a notice, whose `detail` is a whole sentence."""
    host: str = ""
    age_ms: float | None = None
    detail: str = ""
    retry: str = ""
    """`retry in 0:28`, shown if there is room."""
    hint: str = ""
    """A second line, shown if there is room."""
    badge: str = ""
    """`new` or `2 new`."""
    brief: str = ""
    """The item's short name in the panel's `N more:` line. Defaults to the host and title."""
    count: int = 1
    """Number of problems that the item represents; 0 for a note."""
    view: str = ""
    """The view that shows the problem's details."""
    row_id: str = ""
    """The id of the problem's row in `view`."""
    key: str = ""
    """The key that opens `view`."""
    key_label: str = ""


def problem_items(problems: Iterable[ProblemLine], idle_ms: float | None = None) -> list[ProblemItem]:
    """Converts a fleet's problems to entries of the Problems panel. `idle_ms` is the time since the console was last used.

    Hosts that are only busy are omitted, because high load isn't a problem, and the table of hosts already shows it.
    """
    return [
        _item(part, idle_ms)
        for problem in problems
        if problem.rank != BUSY
        for part in _split_by_host(problem)
    ]


def state_title(word: str) -> str:
    """Returns the title for a host's state in the Problems panel.

    `dead` becomes `No response`, because the machine may still be running while its agent is frozen, killed or cut off.
    """
    return "No response" if word == "dead" else word.capitalize()


def _split_by_host(problem: ProblemLine) -> list[ProblemLine]:
    is_about_few_hosts = problem.view == "fleet" and 1 < len(problem.cases) <= SEPARATE_HOSTS_MAX
    if not is_about_few_hosts or problem.reason or problem.is_note:
        return [problem]
    return [
        replace(problem, names=(name,), cases=(case,), reason=plain_reason(case.reason))
        for name, case in zip(problem.names, problem.cases, strict=True)
    ]


def _item(problem: ProblemLine, idle_ms: float | None) -> ProblemItem:
    """Converts a problem into an entry of the Problems panel, choosing the texts for its host and title columns.

    `problem.names` are the affected hosts, services or checks.
    """
    item = ProblemItem(
        role=problem.role,
        title="",
        detail=problem.reason,
        retry=problem.wait,
        badge=_badge(problem, idle_ms),
        brief=problem_summary(problem),
        count=0 if problem.is_note else max(1, len(problem.cases)),
        view=problem.view,
        row_id=next(iter(problem.ids), ""),
    )
    if not problem.names:
        return replace(item, detail=problem.status)
    if len(problem.names) > 1:
        detail = "; ".join(filter(None, (name_list(problem.names, NAMES_MAX), problem.reason)))
        return replace(item, title=item.brief, detail=detail)

    item = replace(item, age_ms=min((ms for ms in problem.since_ms if ms is not None), default=None))
    # Exactly one thing is affected. In the view `fleet`, that thing is a host.
    if problem.view == "fleet":
        return replace(item, host=problem.names[0], title=state_title(problem.status))
    hosts = sorted({case.node for case in problem.cases} - {""})
    if not hosts and problem.view == "checks":
        return replace(item, host=problem.names[0], title=f"Check {problem.status}")
    if not hosts:
        return replace(item, title=item.brief)
    subject = problem.cases[0].subject.removesuffix(".service")
    # Don't repeat a name that the host column already shows.
    title = problem.status if subject in hosts else f"{subject} {problem.status}".rstrip()
    host = ", ".join(hosts) if len(hosts) <= 2 else f"{len(hosts)} hosts"
    return replace(item, host=host, title=title)


def _badge(problem: ProblemLine, idle_ms: float | None) -> str:
    count = problem.count_new(idle_ms)
    if not count:
        return ""
    return "new" if count == len(problem.cases) else f"{count} new"


def count_label(items: Sequence[ProblemItem]) -> Line:
    """Returns the number of problems for a panel's title, such as `2` or `2 and 1 note`; empty if it is 0.

    Notes are informational items, which don't count as problems.
    """
    count = sum(item.count for item in items)
    if not count:
        return []
    role = "error+bold" if any(item.role == "dead" for item in items) else "warn+bold"
    label: Line = [(str(count), role)]
    notes = sum(not item.count for item in items)
    if notes:
        label.append((f" and {counted(notes, 'note')}", "soft"))
    return label


def shown_items(items: Sequence[ProblemItem], height: int) -> Sequence[ProblemItem]:
    """Returns the items that fit into `height` lines. If some don't fit, leaves a line free for naming them."""
    return items if len(items) <= height else items[: max(1, height - 1)]


def problem_lines(
    items: Sequence[ProblemItem], cells: int, height: int, glyphs: Glyphs = UNICODE
) -> list[tuple[Line, ProblemItem]]:
    """Formats the Problems panel as at most `height` (line, item shown on that line) pairs.

    If some items don't fit, the last line names them. Spare lines are used to wrap long causes and to show hints.
    """
    if height < 1:
        return []
    shown = shown_items(items, height)
    columns = _Columns(shown, cells, glyphs)
    spare = height - len(items)
    result: list[tuple[Line, ProblemItem]] = []
    for item in shown:
        lines = columns.lines(item, spare)
        spare -= len(lines) - 1
        result += [(line, item) for line in lines]

    hidden = items[len(shown) :]
    if hidden and len(result) < height:
        names = ", ".join(item.brief or f"{item.host} {item.title}".strip() for item in hidden)
        label = f"{GAP}{len(hidden)} more: "
        names = shorten(names, max(0, cells - width(label)), glyphs.ellipsis)
        result.append(([(label, "soft"), (names, "text")], hidden[0]))
    return result


class _Columns:
    """Formats the visible items of a Problems panel with shared column widths, so that they line up."""

    def __init__(self, items: Sequence[ProblemItem], cells: int, glyphs: Glyphs) -> None:
        self._cells = cells
        self._glyphs = glyphs
        self._host_cells = column_cells((item.host for item in items), cells * 3 // 10)
        # A title that is too long for the column doesn't widen it, which would shorten every other cause.
        title_widths = [width(item.title) for item in items]
        self._title_cells = max((each for each in title_widths if each <= cells * 3 // 10), default=0)
        self._label_cells = max((width(item.key_label) for item in items), default=0)
        self._has_ages = any(item.age_ms is not None for item in items)

    def lines(self, item: ProblemItem, spare: int) -> list[Line]:
        """Formats one problem as a main line, plus up to `spare` lines for a long cause (`item.detail`) and a hint."""
        end = self._end(item)
        cells = max(0, self._cells - line_width(end))
        line = self._start(item, cells)
        indent = line_width(line)
        room = cells - indent
        below: list[Line] = []
        role = "text" if item.title else item.role or "text"
        is_cut = width(without_exit_status(item.detail)) > max(0, room)
        if is_cut and spare > 0:
            parts = wrap(without_exit_status(item.detail), max(2, room))
            if len(parts) == 2 or not item.title:
                # Start the cause on the main line, and continue it below.
                line += [(parts[0], role), (GAP, "text")]
                below.append(self._continuation(" ".join(parts[1:]), role, indent))
            else:
                # The column is too narrow, so the cause gets the whole width of the next line.
                below.append(self._continuation(item.detail, role, indent))
        elif item.detail and room >= DETAIL_MIN_CELLS:
            line += [(shorten_cause(item.detail, room, self._glyphs.ellipsis), role), (GAP, "text")]
        if item.retry and line_width(line) + width(item.retry) <= cells:
            line.append((item.retry, "soft"))
        if item.hint and spare > len(below):
            below.append(self._continuation(item.hint, "soft", indent))
        return [[*fit(line, cells), *end], *below]

    def _start(self, item: ProblemItem, cells: int) -> Line:
        glyph = self._glyphs.state(item.role) if item.role in RANK else "!"
        line: Line = [(f"{glyph} ", item.role or "degraded")]
        if not item.title:
            return line
        title_cells = self._title_cells
        if item.host:
            line.append((name_cell(item.host, self._host_cells, self._glyphs) + GAP, "name"))
        elif self._host_cells:
            title_cells += self._host_cells + len(GAP)
        # A long title pushes its own cause to the right instead of being cut.
        title = elide(item.title, max(1, cells - line_width(line)), self._glyphs.ellipsis)
        line.append((pad(title, max(title_cells, width(title))), item.role or "text"))
        if self._has_ages:
            age = "" if item.age_ms is None else formatting.age(item.age_ms)
            line.append((f" {age:>3}", "soft"))
        return [*line, (GAP, "text")]

    def _end(self, item: ProblemItem) -> Line:
        line: Line = []
        if item.badge:
            line.append((GAP + item.badge, "accent"))
        if item.key:
            # Without brackets, `4 Services` would read as a count.
            line += [(" [", "dim"), (item.key, "key"), ("]", "dim")]
        if item.key_label:
            line.append((" " + pad(item.key_label, self._label_cells), "soft"))
        return line

    def _continuation(self, text: str, role: str, indent: int) -> Line:
        if indent + width(text) > self._cells:
            indent = len(GAP)
        text = shorten_reason(text, max(1, self._cells - indent), self._glyphs.ellipsis)
        return [(" " * indent + text, role)]
