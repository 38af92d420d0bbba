"""Declares `ViewSpec`, which defines a view's rows, columns and order independently of any screen."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from agent.protocol.lists.list_spec import AnyRow, ListSpec
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator, Schema
from agent.views.filters.row_filter import check_columns
from agent.views.tables.polled_rows import PolledRow, PolledRows
from agent.views.tables.table import CellContext, Column, Table
from agent.views.tables.tabs import view_title

EXPLANATION = "REASON"
"""Heading of the extra column in text output that holds each row's `detail`."""


class ViewRow(Protocol):
    """The attributes that the rows of every view have."""

    id: str

    @property
    def data(self) -> Mapping[str, object]:
        """The raw row as it was received, for JSON output."""

    @property
    def search(self) -> str:
        """The row's searchable text, in lower case. A plain word in a filter, such as `nginx`, is looked up in it."""


@dataclass(frozen=True, kw_only=True)
class ViewSpec[T: ViewRow]:
    """The definition of a view, shared by the console, `qd view`, list commands and alert rules."""

    name: str
    about: str
    columns: tuple[Column[T], ...]
    hidden: tuple[Column[T], ...] = ()
    values: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The possible values of each enumerated column, for validating filters."""
    items: Callable[[Iterable[Any], float], list[T]]
    """Builds the rows from the received ones, whose type differs from view to view."""
    order: Callable[[T], object]
    facts: Callable[[list[T], str], frozenset[str]]
    """Returns the `Column.needs` names that apply, given the rows and the id of the connected node."""
    tags: Callable[[T], Mapping[str, str]] = lambda item: {}
    detail: Callable[[T, float], str] | None = None
    """Returns the line below a row, which explains its state."""
    height: Callable[[T], int] = lambda item: 1
    text_columns: Callable[[list[T], str], list[Column[T]]] | None = None
    """Selects the columns for text output, if they differ from the console's."""
    searches_cells: bool = False
    """True if words match the text of all cells outside the console too. No alert rule may select the view's rows."""

    @property
    def title(self) -> str:
        return view_title(self.name)

    @property
    def schema(self) -> Schema:
        """The columns that filters and sorting can use, by key, including hidden ones."""
        return {column.key: column.schema for column in (*self.columns, *self.hidden)}

    def new_table(self) -> Table[T]:
        """Returns an empty table of this view."""
        return Table(
            (*self.columns, *self.hidden), lambda item: item.search, self.tags, self.order, self.height
        )

    def select_rows(self, documents: Iterable[AnyRow], locator: Locator, now: float = 0.0) -> list[T]:
        """Parses, filters and sorts received rows. Raises LocatorError if the filter or sort order doesn't fit this view."""
        table = self.new_table()
        table.searches_cells = self.searches_cells
        check_columns(locator, table.schema)
        table.items = {item.id: item for item in self.items(documents, now)}
        table.set_locator(locator, now)
        return [table.items[row_id] for row_id in table.order]

    def shown_columns(self, items: Sequence[T], me: str = "") -> list[Column[T]]:
        """Returns the columns that have content."""
        if self.text_columns is not None:
            return self.text_columns(list(items), me)
        facts = self.facts(list(items), me)
        return [column for column in self.columns if not column.needs or column.needs in facts]

    def row_texts(
        self,
        items: Sequence[T],
        now: float = 0.0,
        me: str = "",
        *,
        columns: Sequence[Column[T]] = (),
        explained: bool = False,
        zoned: bool = False,
        wall_ms: float | None = None,
    ) -> tuple[list[str], list[list[str]]]:
        """Formats rows as plain text, and returns (headings, rows of cells).

        `columns` defaults to the columns with content. `explained` adds a last column with each row's `detail`, and
        `zoned` adds the time zone to times. Times include their date unless `wall_ms`, the current time, is given.
        """
        facts = self.facts(list(items), me)
        context = CellContext(now, me, None, facts=facts, zoned=zoned, wall_ms=wall_ms, for_scripts=True)
        shown = columns or self.shown_columns(items, me)
        titles = [column.title or column.key.upper() for column in shown]
        rows = [[column.text(item, context) for column in shown] for item in items]
        details = [self.detail(item, now) for item in items] if explained and self.detail else []
        if any(details):
            titles.append(EXPLANATION)
            rows = [[*row, detail] for row, detail in zip(rows, details, strict=True)]
        return titles, rows

    def text_table(
        self, documents: Iterable[AnyRow], locator: Locator, now: float = 0.0, me: str = ""
    ) -> list[list[str]]:
        """Returns the table as texts: the titles first, then a list for each row."""
        titles, rows = self.row_texts(self.select_rows(documents, locator, now), now, me, explained=True)
        return [titles, *rows]

    def select_documents(
        self, documents: Iterable[AnyRow], locator: Locator, now: float = 0.0
    ) -> list[Mapping[str, object]]:
        """Filters and sorts rows like `select_rows`, but returns them as they were received, for JSON output."""
        return [item.data for item in self.select_rows(documents, locator, now)]


@dataclass(frozen=True, kw_only=True)
class PolledView[P: PolledRow](ViewSpec[P]):
    """A view whose rows the console polls while the view is visible. `list_view` builds one from a `ListSpec`."""

    of: ListSpec | None = None
    """The list that supplies the rows. None for the audit view, which uses its own paginated request."""
    model: Callable[[], PolledRows[P]]
    noun: tuple[str, str]
    """The singular and plural noun for a row, such as `("process", "processes")`."""
    every_s: int = 5
    lead: Callable[[P, CellContext], Line] = lambda item, context: [(context.glyphs.bullet, "dim")]
    """Returns the icon in front of a row."""
    summary: Callable[[list[P]], Line] = lambda items: []
    """Summarises the rows for the view's title, as in `3 firing`."""
    empty: tuple[str, ...] = ()
    """The lines that the console shows if there are no rows. Commands are enclosed in backticks."""
    printed: tuple[Column[P], ...] = ()
    """Columns for the list's CLI command, which then prints rows in response order. If empty, the view's own are used."""
    footnotes: Callable[[list[P]], list[str]] = lambda items: []
    """Returns the lines that the list's CLI command prints below the table."""
    none: str = ""
    """The message that the list's CLI command prints if there are no rows."""


type AnyView = ViewSpec[Any]
"""A view that is chosen by name at run time. Its rows are only read through its columns."""
