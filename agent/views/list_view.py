"""Makes the rows, the columns and the view of a list from its declaration."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Generic, TypedDict, TypeVar, Unpack

from agent.core import formatting
from agent.core.lists.list_spec import NAMES, FieldKind, Listed, ListField, ListSpec
from agent.core.lists.problem import Rank
from agent.core.lists.typed_row import typed_row
from agent.core.safe_text import clean, elide
from agent.views.locator import Kind, Value
from agent.views.polled_rows import PolledRows, ReportedRow
from agent.views.spans import Line
from agent.views.table import CellContext, Column, ColumnOptions, hidden_column, text_column
from agent.views.view_spec import PolledView

FIGURES: dict[FieldKind, tuple[Kind, int, Callable[[float | None], str]]] = {
    "number": ("number", 7, lambda value: formatting.UNKNOWN if value is None else f"{value:.15g}"),
    "share": ("share", 4, formatting.share),
    "size": ("number", 10, formatting.size),
    "duration": ("duration", 4, formatting.age),
    "time": ("number", 19, formatting.date),
}
"""For each kind of figure: its kind in filters, its width, and its text."""
AGES = ("age_ms", "since_ms")
"""Fields that count on by the viewer's clock."""
IDS = ("node_id", "boot", "machine")
"""Fields that mean nothing to a reader."""
R = TypeVar("R", bound=Listed)
T = TypeVar("T", bound=ReportedRow)


class ListRow(ReportedRow, Generic[R]):
    """Shows a row by its declared fields."""

    __slots__ = ("_fields", "at_ms", "name", "spec")
    spec: ListSpec[R]

    def __init__(self, spec: ListSpec[R], data: Mapping[str, object], now: float) -> None:
        super().__init__(data, now)
        self.spec = spec
        self.id = clean(spec.id_of(data))
        self.name = next(filter(None, map(self.text, (*NAMES, *spec.identity[-1:]))), "")
        self.at_ms = self.figure("at_ms")
        self._fields: R | None = None

    @property
    def fields(self) -> R:
        """The row as its declared struct, with clean text. It is decoded at first use."""
        if self._fields is None:
            self._fields = typed_row(self.spec.row, self.data)
        return self._fields

    def paragraph(self, now: float) -> str:
        """Returns all fields that are known, as one paragraph."""
        return "; ".join(f"{label} {text}" for label, text in self.known_fields(now))

    def known_fields(self, now: float) -> list[tuple[str, str]]:
        """Returns the label and text of each field that has a value."""
        fields = (
            field for field in self.spec.fields.values() if field.kind != "nested" and field.key not in IDS
        )
        known = (field for field in fields if value_of(field, self, now) not in (None, False))
        return [(column_key(field).replace("_", " "), text_of(field, self, now)) for field in known]

    def search_words(self) -> list[str]:
        return [self.text(key) for key, field in self.spec.fields.items() if field.kind in ("text", "word")]


def column_key(field: ListField) -> str:
    """Returns the name of a field in filters: without its unit."""
    return (
        "time"
        if field.key == "at_ms"
        else field.key.removesuffix("_ms").removesuffix("_bytes").removesuffix("_at")
    )


def value_of(field: ListField, row: ReportedRow, now: float) -> Value:
    """Returns a field as filters and sorting use it."""
    if field.kind == "flag":
        return row.data.get(field.key) is True
    if field.kind not in FIGURES:
        return row.text(field.key) or None
    value = row.figure(field.key)
    return value + (now - row.received) * 1000 if value is not None and field.key in AGES else value


def is_failing(row: ReportedRow, now: float) -> bool:
    return row.problems[0].rank >= Rank.FAILING


def text_of(field: ListField, row: ReportedRow, now: float) -> str:
    value = value_of(field, row, now)
    if isinstance(value, bool):
        return "yes" if value else "no"
    return (
        FIGURES[field.kind][2](value)
        if field.kind in FIGURES and not isinstance(value, str)
        else str(value or "")
    )


@dataclass(frozen=True)
class Fields(Generic[T]):
    """Makes the columns for the fields of one list, whose rows are of type `T`."""

    spec: ListSpec

    def __call__(
        self,
        name: str,
        title: str = "",
        widths: tuple[int, ...] = (),
        priority: int = 2,
        *,
        role: str = "text",
        cut: Callable[[str, int, str], str] = elide,
        key: str = "",
        about: str = "",
        **options: Unpack[ColumnOptions[T]],
    ) -> Column[T]:
        """Returns the column of the field `name`. By default `key` and `about` follow from its declaration."""
        field = self.spec.fields[name]
        key = key or column_key(field)
        about = about or field.described()
        value = partial(value_of, field)
        title = title or column_key(field).upper().replace("_", " ")
        if field.kind in ("text", "word", "nested"):
            widths = widths or (max(len(title), 8), 60)
            made: Column[T] = text_column(
                key, title, widths, priority, lambda row: row.text(name), about, role=role, cut=cut
            )
            options.setdefault("kind", field.kind)
            options.setdefault("grows", (priority,))
            return replace(made, **options)

        def cell(row: ReportedRow, context: CellContext, cells: int) -> Line:
            return [(text_of(field, row, context.now), "soft" if value(row, context.now) is None else role)]

        kind, cells = FIGURES[field.kind][:2] if field.kind in FIGURES else ("flag", 3)
        widths = widths or (max(len(title), cells),)
        made = Column(key, title, kind, widths, priority, cell, value, about, right=field.kind != "time")
        return replace(made, **options)

    def mesh(self, priority: int = 6) -> Column[T]:
        """Returns the column MESH, which is shown if there are several, and kept if names alone are ambiguous."""
        return self("mesh", "", (5, 16), priority, role="soft", needs="meshes", urgent="namesakes")

    def hidden(self, name: str, key: str = "") -> Column[T]:
        column = self(name)
        return hidden_column(key or column.key, column.kind, column.about, column.value)


def or_blank(column: Column[T]) -> Column[T]:
    """Returns a column that shows nothing, and no dash, where it has no value."""
    return replace(
        column,
        cell=lambda row, context, cells: (
            column.cell(row, context, cells) if column.value(row, context.now) else []
        ),
    )


@dataclass(frozen=True)
class States:
    """Shows the field `state` of rows by colour and sign."""

    roles: Mapping[str, str]
    """For each state, the state of a node that has the same meaning."""
    counted: tuple[str, ...]
    """States whose rows the title counts."""

    def lead(self, row: ReportedRow, context: CellContext) -> Line:
        role = self.roles.get(row.text("state"))
        return [(context.glyphs.state(role or "leaving"), role or "text")]

    def cell(self, row: ReportedRow, context: CellContext, cells: int) -> Line:
        state = row.text("state")
        return [(elide(state, cells) or formatting.UNKNOWN, self.roles.get(state, "text"))]

    def summary(self, rows: Sequence[ReportedRow]) -> Line:
        """Returns `3 firing  1 acked`, in colour."""
        found, out = Counter(row.text("state") for row in rows), Line()
        for state in filter(found.get, self.counted):
            out += [(f"{found[state]} {state}", self.roles[state]), ("  ", "text")]
        return out[:-1]


class ViewOptions(TypedDict, Generic[T], total=False):
    """The fields of `PolledView` that the caller of `list_view` may override."""

    values: Mapping[str, tuple[str, ...]]
    order: Callable[[T], object]
    facts: Callable[[list[T], str], frozenset[str]]
    detail: Callable[[T, float], str]
    text_columns: Callable[[list[T], str], list[Column[T]]]
    noun: tuple[str, str]
    every_s: int
    lead: Callable[[T, CellContext], Line]
    summary: Callable[[list[T]], Line]
    empty: tuple[str, ...]
    printed: tuple[Column[T], ...]
    footnotes: Callable[[list[T]], list[str]]
    none: str


def list_view(
    spec: ListSpec,
    *columns: Column[T],
    hidden: tuple[Column[T], ...] = (),
    model: Callable[[], PolledRows[T]] | None = None,
    **options: Unpack[ViewOptions[T]],
) -> PolledView[T]:
    """Returns the view of a list. Without `columns` it shows each field. Fields that have no column become hidden ones.
    Without `model` the rows are of type `ListRow`."""
    field: Fields[T] = Fields(spec)
    plain = [name for name, each in spec.fields.items() if each.kind != "nested" and name != "node_id"]
    columns = columns or tuple(
        field.mesh() if name == "mesh" else field(name, priority=at) for at, name in enumerate(plain)
    )
    given = {column.key for column in (*columns, *hidden)}
    hidden += tuple(each for each in map(field.hidden, plain) if each.key not in given)
    if "node_id" in spec.fields and "id" not in given | spec.fields.keys():
        hidden += (field.hidden("node_id", "id"),)
    new_model: Callable[[], PolledRows[Any]] = model or (lambda: PolledRows(partial(ListRow, spec)))

    def facts(rows: list[T], me: str) -> frozenset[str]:
        found = {c.needs for c in columns if c.needs and any(_has_content(c, row) for row in rows)} - {
            "meshes"
        }
        return frozenset(found | mesh_facts(rows))

    view: PolledView[Any] = PolledView(
        name=spec.name,
        about=spec.about,
        of=spec,
        columns=columns,
        hidden=hidden,
        values={column_key(each): each.words for each in spec.fields.values() if each.words},
        model=new_model,
        items=lambda documents, now: new_model().read_once(documents, now),
        order=lambda row: (row.node, row.name),
        facts=facts,
        none=f"no {spec.name}",
        noun=(spec.name.removesuffix("s"), spec.name),
    )
    detail = options.get("detail")
    if detail is not None:
        view = replace(view, height=lambda row: 2 if detail(row, row.received) else 1)
    return replace(view, **options)


def mesh_facts(rows: Sequence[ReportedRow]) -> set[str]:
    """Returns `meshes` for rows of several meshes, and `namesakes` if only the mesh tells two of them apart."""
    if len({row.mesh for row in rows}) < 2:
        return set()
    places = {(row.mesh, row.node, getattr(row, "name", "")) for row in rows}
    has_namesakes = len({place[1:] for place in places}) < len(places)
    return {"meshes", "namesakes"} if has_namesakes else {"meshes"}


def _has_content(column: Column[T], row: T) -> bool:
    value = column.value(row, row.received)
    return bool(value) and (isinstance(value, str) or (value or 0) > 0)
