"""Describes a view: its rows, its columns, and a table that works without a screen."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, Protocol, TypeVar

from agent.core.lists.list_spec import ListSpec
from agent.views.locator import Locator, Schema
from agent.views.polled_rows import PolledRow, PolledRows
from agent.views.row_filter import check_columns
from agent.views.spans import Line, line_text
from agent.views.table import CellContext, Column, Table
from agent.views.tabs import TABS

Docs = Iterable[Mapping[str, object]]
"""Rows in their wire form."""
EXPLANATION = "REASON"
"""Title of the column for the line that the console shows below a row."""


class ViewRow(Protocol):
    """The attributes that the rows of every view have."""

    id: str

    @property
    def data(self) -> Mapping[str, object]:
        """The row in its wire form, for JSON output."""

    @property
    def search(self) -> str:
        """The lower-case text that filters search."""


T = TypeVar("T", bound=ViewRow)
P = TypeVar("P", bound=PolledRow)


@dataclass(frozen=True, kw_only=True)
class ViewSpec(Generic[T]):
    """The console, `qd view`, the commands that list, and alerts all use the same one."""

    name: str
    about: str
    columns: tuple[Column[T], ...]
    hidden: tuple[Column[T], ...] = ()
    values: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """All values that some columns can have."""
    items: Callable[[Iterable[Any], float], list[T]]
    """Builds the rows from their wire form, whose type differs from view to view."""
    order: Callable[[T], object]
    facts: Callable[[list[T], str], frozenset[str]]
    """Returns the optional columns that have content, for the rows and the id of the attached node."""
    tags: Callable[[T], Mapping[str, str]] = lambda item: {}
    detail: Callable[[T, float], str] | None = None
    """Returns the line below a row, which explains its state."""
    height: Callable[[T], int] = lambda item: 1
    text_columns: Callable[[list[T], str], list[Column[T]]] | None = None
    """Returns the columns for scripts and files, where these aren't those of the console."""

    @property
    def key(self) -> str:
        """Its key in the console; empty if it has none."""
        return TABS[self.name][0] if self.name in TABS else ""

    @property
    def title(self) -> str:
        return TABS[self.name][1] if self.name in TABS else self.name.capitalize()

    @property
    def schema(self) -> Schema:
        """Columns, as filters use them."""
        return {column.key: column.schema for column in (*self.columns, *self.hidden)}

    def new_table(self) -> Table[T]:
        """Returns an empty table of this view."""
        return Table(
            (*self.columns, *self.hidden), lambda item: item.search, self.tags, self.order, self.height
        )

    def select_rows(self, documents: Docs, locator: Locator, now: float = 0.0) -> list[T]:
        """Returns the rows that the locator selects, in its order. Raises LocatorError if it doesn't fit this
        view."""
        table = self.new_table()
        check_columns(locator, table.schema)
        table.items = {item.id: item for item in self.items(documents, now)}
        table.set_locator(locator, now)
        return [table.items[node] for node in table.order]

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
        """Returns the titles, and a list of texts for each row; nothing is cut. `columns`: by default those that have
        content. `explained`: the last column is the line that the console shows below a row. `zoned`: times have
        their zone. `wall_ms`: the time now, without which every time has its date."""
        facts = self.facts(list(items), me)
        context = CellContext(now, me, None, facts=facts, zoned=zoned, wall_ms=wall_ms, for_scripts=True)
        shown = columns or self.shown_columns(items, me)
        titles = [column.title or column.key.upper() for column in shown]
        rows = [[_cell(column, item, context) for column in shown] for item in items]
        details = [self.detail(item, now) for item in items] if explained and self.detail else []
        if any(details):
            titles.append(EXPLANATION)
            rows = [[*row, detail] for row, detail in zip(rows, details, strict=True)]
        return titles, rows

    def text_table(
        self, documents: Docs, locator: Locator, now: float = 0.0, me: str = ""
    ) -> list[list[str]]:
        """Returns the table as texts: the titles first, then a list for each row."""
        titles, rows = self.row_texts(self.select_rows(documents, locator, now), now, me, explained=True)
        return [titles, *rows]

    def select_documents(
        self, documents: Docs, locator: Locator, now: float = 0.0
    ) -> list[Mapping[str, object]]:
        """Returns the documents that the locator selects, in its order."""
        return [item.data for item in self.select_rows(documents, locator, now)]


@dataclass(frozen=True, kw_only=True)
class PolledView(ViewSpec[P]):
    """A view whose rows the console asks for while it is shown. `list_view` makes one for a list."""

    of: ListSpec | None = None
    """None for the audit, which is read page by page."""
    model: Callable[[], PolledRows[P]]
    noun: tuple[str, str]
    """One row, and several."""
    every_s: int = 5
    lead: Callable[[P, CellContext], Line] = lambda item, context: [(context.glyphs.bullet, "dim")]
    """Returns the sign in front of a row."""
    summary: Callable[[list[P]], Line] = lambda items: []
    """Returns what the title says of all rows."""
    empty: tuple[str, ...] = ()
    """Lines for a view without rows. Commands stand in backticks."""
    printed: tuple[Column[P], ...] = ()
    """Columns of its command, which then keeps the order of the answer. By default it prints the view."""
    footnotes: Callable[[list[P]], list[str]] = lambda items: []
    """Returns lines that its command prints below the table."""
    none: str = ""
    """The line that its command prints if there are no rows."""


AnyView = ViewSpec[Any]
"""A view that is chosen by name at run time. Its rows are only read through its columns."""


def _cell(column: Column[T], item: T, context: CellContext) -> str:
    cells = column.widths[0] if column.key == "cpu" else 4096 if column.ideal else column.widths[-1]
    return " ".join(line_text(column.cell(item, context, cells)).split())
