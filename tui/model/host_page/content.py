"""The typed content of a panel with selectable rows, and its loading and error states."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from agent.protocol.lists.processes import ListedProcess
from agent.text import formatting
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator, Term
from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.checks import CheckRow
from agent.views.lists.daemons import DaemonRow
from tui.model.host_page.node_details import NodeDetails
from tui.model.host_page.report import PAGE, HostReport


@dataclass(frozen=True)
class PanelRow:
    """A selectable row of a panel. User actions apply to its `process`, `service` or `check`, or else to the host."""

    key: str
    lines: Sequence[Line]
    service: DaemonRow | None = None
    check: CheckRow | None = None
    link_target: Locator | None = None
    process: ListedProcess | None = None


@dataclass(frozen=True)
class PanelContent:
    """Everything that a panel shows. Without rows it shows `notice`."""

    title: str
    rows: Sequence[PanelRow] = ()
    detail: str | Line = ""
    note: str | Line = ""
    warning: str = ""
    """Says why the rows are incomplete or outdated."""
    header: Line = field(default_factory=list)
    notice: str = ""
    notice_kind: Literal["empty", "loading", "error"] = "empty"
    starts_at_end: bool = False

    @property
    def line_count(self) -> int:
        return sum(len(row.lines) for row in self.rows) + (1 if self.header else 0)


@dataclass(frozen=True)
class HostState:
    """The input of the host page's panels: the host's row, the data fetched about the host, the fleet and the time."""

    row: NodeRow
    report: HostReport
    fleet: Fleet
    now: float
    wall_ms: float
    glyphs: Glyphs
    is_stale: bool = False
    """True if the console has lost its agent."""
    shows_system_units: bool = False
    with_keys: Callable[[str], str] = str
    """Replaces the commands that a text suggests with the console's keys."""

    @property
    def services(self) -> list[DaemonRow]:
        return self.report.services(is_online=self.row.present)

    @property
    def page(self) -> NodeDetails:
        """The details that were fetched about the node, or an empty placeholder until they arrive."""
        return self.report.page or NodeDetails()

    @property
    def page_elapsed_ms(self) -> float:
        return self.report.elapsed_ms(PAGE, self.now)

    def locator(self, view: str) -> Locator:
        """Returns a link (`Locator`) that opens `view`, filtered to this host."""
        if view == "checks":
            return Locator(view, (Term("word", self.row.name),))
        return Locator(view, (Term("compare", self.row.name, "node"),))

    def lines_with_keys(self, lines: list[Line]) -> list[Line]:
        return [[(self.with_keys(text), role) for text, role in line] for line in lines]


def text_rows(lines: Iterable[Line], link_target: Locator | None = None) -> list[PanelRow]:
    return [PanelRow(str(index), [line], link_target=link_target) for index, line in enumerate(lines)]


def with_load_state(content: PanelContent, host: HostState, *names: str) -> PanelContent:
    """Adds a loading or error message to a panel, so that missing data never looks like an empty list.

    `names` are the requests that supply the panel's data, as keys of `host.report.sources`. A panel without rows shows
    the message as its body. Existing rows stay visible, and are dimmed if the console has lost its agent
    (`host.is_stale`).
    """
    loading = [name for name in names if host.report.sources[name].is_loading]
    warning = _source_warning(host, names)
    if host.is_stale and not content.rows and not warning:
        warning = "Unknown: the data is out of date"
    if not content.rows and warning:
        return replace(content, detail="", note="", notice=warning, notice_kind="error")
    if not content.rows and loading:
        return replace(content, detail="", note="", notice="Loading…", notice_kind="loading")
    if loading:
        content = replace(content, detail="", note=f"loading {', '.join(loading)}…")
    if host.is_stale:
        content = replace(content, rows=[_dimmed(row) for row in content.rows])
    return replace(content, warning=warning)


def _source_warning(host: HostState, names: Sequence[str]) -> str:
    """Joins the first request error and all warnings of the named sources into one text."""
    sources = host.report.sources
    warnings = [sources[name].warning for name in names if sources[name].warning]
    failed = [name for name in names if sources[name].error]
    if failed:
        first = sources[failed[0]]
        age = f" ({formatting.age(host.report.elapsed_ms(failed[0], host.now))} old)" if first.rows else ""
        warnings.insert(0, f"Can't load {', '.join(failed)}{age}: {first.error}")
    return "; ".join(warnings)


def with_report_age(
    content: PanelContent, host: HostState, age_ms: float | None, *, is_reported: bool = False
) -> PanelContent:
    """Labels an offline host's panel with the age of its data.

    `age_ms` is the age that the data had on arrival. `is_reported` is True if the host's last report covers this panel.
    An empty panel then means that there was nothing to list, and not that the data is unknown.
    """
    if not content.rows and not is_reported:
        content = replace(content, detail="", note="", notice="Unknown while offline")
    elif age_ms is not None:
        age = formatting.age(age_ms + host.report.elapsed_ms(PAGE, host.now))
        content = replace(content, note=[(f"as of {age} ago", "warn")])
    else:
        content = replace(content, note=[("last known", "warn")])
    return with_load_state(content, host, PAGE)


def _dimmed(row: PanelRow) -> PanelRow:
    return replace(row, lines=[[(text, "dim") for text, _ in line] for line in row.lines])
