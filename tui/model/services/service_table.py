"""The console's table of services: its columns, and containers grouped below their Compose project."""

from collections.abc import Callable, Mapping
from dataclasses import replace

from agent.text.safe_text import elide, shorten, shorten_reason, width
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator
from agent.views.lists.daemon_columns import VIEW, ports_text
from agent.views.lists.daemons import DaemonRow
from agent.views.tables.table import CellContext, Column, Table, text_column
from tui.model.services.compose_projects import ProjectRow, group_by_project, project_id


def with_projects(services: Mapping[str, DaemonRow]) -> dict[str, DaemonRow]:
    """Returns the services by id, plus a heading for each Compose project."""
    return {row.id: row for row in group_by_project(services.values())}


class ServiceTable(Table[DaemonRow]):
    """The table of services, in which containers are grouped below a heading row for their Compose project.

    Only containers that match the filter are shown. Sorting by a column turns the grouping off.
    """

    def __init__(self) -> None:
        self._branches: dict[str, str] = {}
        """Tree line in front of each grouped container, by row id."""
        self._is_narrow = False
        self.shown_services: list[DaemonRow] = []
        """The rows that match the filter, without headings."""
        super().__init__(self._build_columns(), _search_text, VIEW.tags, VIEW.order)

    def set_narrow(self, is_narrow: bool) -> None:
        """Sets whether problems are explained on a second line, because a narrow STATUS column would cut them off."""
        self._is_narrow = is_narrow
        self.height = VIEW.height if is_narrow else lambda service: 1
        self.heights_changed()

    def facts(self, services: list[DaemonRow]) -> frozenset[str]:
        """Returns the names of the optional columns, such as `ports`, for which any of the services has a value."""
        facts = set(VIEW.facts(services, ""))
        if any(service.fields.image for service in services):
            facts.add("image")
        if any(service.fields.ports for service in services):
            facts.add("ports")
        if any(service.kind != "daemon" for service in services):
            facts.add("kind")
        if not self._is_narrow and any(service.detail(service.received) for service in services):
            facts |= {"status", "problem"}
        return frozenset(facts)

    def mark_all(self, leave_out: Callable[[DaemonRow], bool] = lambda row: False) -> None:
        # A marked heading would include the containers that the filter hides.
        super().mark_all(lambda row: isinstance(row, ProjectRow) or leave_out(row))

    def _order_changed(self) -> None:
        rows = (self.items[row_id] for row_id in self.order)
        self.shown_services = [row for row in rows if not isinstance(row, ProjectRow)]
        groups: dict[str, list[str]] = {}
        for service in self.shown_services:
            heading = project_id(service)
            if heading is not None and heading in self.items and not self.locator.sort:
                groups.setdefault(heading, []).append(service.id)
            else:
                groups[service.id] = []
        self.order = []
        self._branches = {}
        for row_id, containers in groups.items():
            self.order += [row_id, *containers]
            for container in containers:
                self._branches[container] = "└ " if container == containers[-1] else "├ "
        previous_cursor = self.cursor
        super()._order_changed()
        if self.cursor != previous_cursor:
            self._leave_partial_project()

    def set_locator(self, locator: Locator, now: float) -> None:
        super().set_locator(locator, now)
        self._leave_partial_project()

    def _leave_partial_project(self) -> None:
        """Moves the cursor from a Compose project's heading to its first visible container, if others are hidden."""
        row = self.current
        if isinstance(row, ProjectRow) and any(member.id not in self.index for member in row.members):
            self._last_index = self.index[row.id] + 1
            self.cursor = self.order[self._last_index]

    def _name_cell(self, service: DaemonRow, context: CellContext, cells: int) -> Line:
        branch = self._branches.get(service.id, "")
        name = elide(service.name, cells - len(branch), context.glyphs.ellipsis)
        if branch:
            return [(branch, "dim"), (name, "text")]
        return [(name, "name")]

    def _name_width(self, service: DaemonRow, context: CellContext) -> int:
        return len(self._branches.get(service.id, "")) + width(service.name)

    def _status_text(self, service: DaemonRow, now: float) -> str:
        problem = service.detail(now)
        if problem and self._is_narrow:
            return service.status
        return problem or service.status or service.reason

    def _status_cell(self, service: DaemonRow, context: CellContext, cells: int) -> Line:
        text = shorten_reason(self._status_text(service, context.now), cells, context.glyphs.ellipsis)
        return [(text, "text" if service.has_problem else "soft")]

    def _build_columns(self) -> list[Column[DaemonRow]]:
        """Returns the columns of `qd view services` in the console's order, with kind, ports and image shown."""
        columns = {column.key: column for column in (*VIEW.columns, *VIEW.hidden)}
        name = replace(columns.pop("name"), cell=self._name_cell, ideal=self._name_width)
        kind = _optional_column(columns.pop("kind"), (9,), 7, lambda row: row.kind)
        leading = [name, columns.pop("node"), columns.pop("mesh"), replace(kind, kind="word")]
        trailing = [
            _optional_column(columns.pop("ports"), (5, 16), 4, ports_text),
            _optional_column(columns.pop("image"), (11, 24, 48), 4, lambda row: row.fields.image or ""),
            replace(
                columns.pop("status"),
                cell=self._status_cell,
                ideal=lambda row, context: width(self._status_text(row, context.now)),
                widths=(12, 40, 200),
                grows=(5,),
                urgent="problem",
            ),
        ]
        columns["state"] = replace(columns["state"], cell=_state_cell)
        columns["next"] = replace(columns["next"], title="RETRY", widths=(5,), right=True)
        for key in ("cpu", "mem"):
            columns[key] = _in_metric_colour(columns[key])
        for key in ("health", "saturation", "pid"):  # the Details panel has these
            columns[key] = replace(columns[key], priority=8)
        return [*leading, *columns.values(), *trailing]


def _optional_column(
    hidden: Column[DaemonRow], widths: tuple[int, ...], priority: int, text_of: Callable[[DaemonRow], str]
) -> Column[DaemonRow]:
    """Returns a visible version of the table column `hidden`. Its cells are blank for services without a value."""

    def cell(service: DaemonRow, context: CellContext, cells: int) -> Line:
        return [(shorten(text_of(service), cells, context.glyphs.ellipsis), "soft")]

    key = hidden.key
    return text_column(
        key, key.upper(), widths, priority, text_of, hidden.about, cell=cell, needs=key, grows=(priority,)
    )


def _in_metric_colour(column: Column[DaemonRow]) -> Column[DaemonRow]:
    """Colours the values of the column `cpu` or `mem`, unless they are high enough for a warning colour."""

    def cell(service: DaemonRow, context: CellContext, cells: int) -> Line:
        [(text, role)] = column.cell(service, context, cells)
        if column.value(service, context.now) is None:
            return [(text, "dim")]
        return [(text, role if role in ("load-warm", "load-high") else column.key)]

    return replace(column, cell=cell)


def _search_text(service: DaemonRow) -> str:
    fields = service.fields
    return " ".join(filter(None, (service.search, fields.project, fields.image))).lower()


def _state_cell(service: DaemonRow, context: CellContext, cells: int) -> Line:
    shows_health = service.is_unhealthy and not isinstance(service, ProjectRow)
    text = service.health_word if shows_health else service.word
    return [(elide(text, cells, context.glyphs.ellipsis), service.role)]
