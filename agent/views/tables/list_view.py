"""Generates the rows, columns and view of a list from its `ListSpec`."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypedDict, Unpack

from agent.protocol.lists.list_spec import NAME_FIELDS, AnyRow, FieldKind, Listed, ListField, ListSpec
from agent.protocol.lists.problem import Rank
from agent.text import formatting
from agent.text.safe_text import elide
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Kind, Value
from agent.views.tables.polled_rows import PolledRows, ReportedRow
from agent.views.tables.table import CellContext, Column, ColumnOptions, hidden_column, text_column
from agent.views.tables.view_spec import PolledView
from discovery.text import clean

NUMBER_FORMATS: dict[FieldKind, tuple[Kind, int, Callable[[float | None], str]]] = {
    "number": ("number", 7, lambda value: formatting.UNKNOWN if value is None else f"{value:.15g}"),
    "share": ("share", 4, formatting.share),
    "size": ("number", 10, formatting.size),
    "duration": ("duration", 4, formatting.age),
    "time": ("number", 19, formatting.date),
}
"""For each numeric field type: (kind in filters, column width, formatter)."""
AGES = ("age_ms", "since_ms")
"""Duration fields to which the time since the row's arrival is added."""
UNDESCRIBED = ("node_id", "boot", "machine", "start_ticks", "host", "root")
"""Opaque identifiers and facts about the agent, which are left out of a row's description."""


class ListRow[R: Listed = Any](ReportedRow[R]):
    """A generic row for any list, driven by the fields in the list's `ListSpec`."""

    __slots__ = ("at_ms", "name", "spec")

    def __init__(self, spec: ListSpec[R], row: AnyRow, now: float) -> None:
        super().__init__(spec.row.decode(row), now)
        self.spec = spec
        self.id = clean(spec.id_of(self.data))
        self.name = next(filter(None, map(self.text, (*NAME_FIELDS, *spec.identity[-1:]))), "")
        self.at_ms = self.number("at_ms")

    def paragraph(self, now: float) -> str:
        """Returns all fields that have a value as one paragraph."""
        return "; ".join(f"{label} {text}" for label, text in self.labelled_values(now))

    def labelled_values(self, now: float) -> list[tuple[str, str]]:
        """Returns (label, text) for each field that has a value."""
        pairs = []
        for field in self.spec.fields.values():
            if field.kind == "nested" or field.key in UNDESCRIBED:
                continue
            if value_of(field, self, now) not in (None, False):
                pairs.append((column_key(field).replace("_", " "), text_of(field, self, now)))
        return pairs

    def search_words(self) -> list[str]:
        return [self.text(key) for key, field in self.spec.fields.items() if field.kind in ("text", "word")]


def column_key(field: ListField) -> str:
    """Returns a field's name in filters, which omits suffixes such as `_ms` and `_bytes`."""
    if field.key == "at_ms":
        return "time"
    return field.key.removesuffix("_ms").removesuffix("_bytes").removesuffix("_at")


def value_of(field: ListField, row: ReportedRow, now: float) -> Value:
    """Returns the value of a row's field for filtering and sorting."""
    if field.kind == "flag":
        return row.data.get(field.key) is True
    if field.kind not in NUMBER_FORMATS:
        return row.text(field.key) or None
    value = row.number(field.key)
    if value is not None and field.key in AGES:
        return value + (now - row.received) * 1000
    return value


def is_failing(row: ReportedRow, now: float) -> bool:
    return row.problems[0].rank >= Rank.FAILING


def text_of(field: ListField, row: ReportedRow, now: float) -> str:
    value = value_of(field, row, now)
    if isinstance(value, bool):
        return "yes" if value else "no"
    if field.kind in NUMBER_FORMATS and not isinstance(value, str):
        _, _, format_number = NUMBER_FORMATS[field.kind]
        return format_number(value)
    return str(value or "")


@dataclass(frozen=True)
class Fields[T: ReportedRow]:
    """A factory that creates columns from the field declarations of one list."""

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
        """Builds a table column for the list's field `name`.

        `key` is the column's name in filters, and `about` is its description. Both default to values from the field's
        declaration.
        """
        field = self.spec.fields[name]
        key = key or column_key(field)
        about = about or field.describe()
        value = partial(value_of, field)
        title = title or column_key(field).upper().replace("_", " ")
        if field.kind in ("text", "word", "nested"):
            widths = widths or (max(len(title), 8), 60)
            column: Column[T] = text_column(
                key, title, widths, priority, lambda row: row.text(name), about, role=role, cut=cut
            )
            options.setdefault("kind", field.kind)
            options.setdefault("grows", (priority,))
            return replace(column, **options)

        def cell(row: ReportedRow, context: CellContext, cells: int) -> Line:
            return [(text_of(field, row, context.now), "soft" if value(row, context.now) is None else role)]

        kind, cells = NUMBER_FORMATS[field.kind][:2] if field.kind in NUMBER_FORMATS else ("flag", 3)
        widths = widths or (max(len(title), cells),)
        column = Column(key, title, kind, widths, priority, cell, value, about, right=field.kind != "time")
        return replace(column, **options)

    def mesh(self, priority: int = 6) -> Column[T]:
        """Returns the MESH column. It appears if the rows span several meshes, with high priority if names are ambiguous."""
        return self("mesh", "", (5, 16), priority, role="soft", needs="meshes", urgent="namesakes")

    def hidden(self, name: str, key: str = "") -> Column[T]:
        column = self(name)
        return hidden_column(key or column.key, column.kind, column.about, column.value)


def or_blank[T: ReportedRow](column: Column[T]) -> Column[T]:
    """Returns a copy of the column whose empty values are left blank instead of showing a dash."""
    return replace(
        column,
        cell=lambda row, context, cells: (
            column.cell(row, context, cells) if column.value(row, context.now) else []
        ),
    )


@dataclass(frozen=True)
class States:
    """Maps the `state` field of a list's rows to icons and colours."""

    roles: Mapping[str, str]
    """For each state, the node state whose icon and colour it uses."""
    counted: tuple[str, ...]
    """The states that are counted in the view's title."""

    def lead(self, row: ReportedRow, context: CellContext) -> Line:
        role = self.roles.get(row.text("state"))
        return [(context.glyphs.state(role or "leaving"), role or "text")]

    def cell(self, row: ReportedRow, context: CellContext, cells: int) -> Line:
        state = row.text("state")
        return [(elide(state, cells) or formatting.UNKNOWN, self.roles.get(state, "text"))]

    def summary(self, rows: Sequence[ReportedRow]) -> Line:
        """Counts the rows by state for the view's title, as in `3 firing  1 acked`."""
        counts = Counter(row.text("state") for row in rows)
        line: Line = []
        for state in filter(counts.get, self.counted):
            line += [(f"{counts[state]} {state}", self.roles[state]), ("  ", "text")]
        return line[:-1]


class ViewOptions[T: ReportedRow](TypedDict, total=False):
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
    searches_cells: bool


def list_view[T: ReportedRow](
    spec: ListSpec,
    *columns: Column[T],
    hidden: tuple[Column[T], ...] = (),
    model: Callable[[], PolledRows[T]] | None = None,
    **options: Unpack[ViewOptions[T]],
) -> PolledView[T]:
    """Builds the view of a list.

    Without `columns`, every field is shown. Otherwise the remaining fields become hidden columns. Without `model`,
    the rows are of type `ListRow`.
    """
    columns, hidden = _complete_columns(spec, columns, hidden)
    new_model: Callable[[], PolledRows[Any]] = model or (lambda: PolledRows[Any](partial(ListRow, spec)))

    def facts(rows: list[T], me: str) -> frozenset[str]:
        names = mesh_facts(rows)
        for column in columns:
            if column.needs not in ("", "meshes") and any(_has_content(column, row) for row in rows):
                names.add(column.needs)
        return frozenset(names)

    view: PolledView[Any] = PolledView(
        name=spec.name,
        about=spec.about,
        of=spec,
        columns=columns,
        hidden=hidden,
        values={column_key(field): field.choices for field in spec.fields.values() if field.choices},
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


def _complete_columns[T: ReportedRow](
    spec: ListSpec, columns: tuple[Column[T], ...], hidden: tuple[Column[T], ...]
) -> tuple[tuple[Column[T], ...], tuple[Column[T], ...]]:
    """Returns (visible columns, hidden columns), extended so that every scalar field of the list has a column."""
    factory: Fields[T] = Fields(spec)
    names = [name for name, field in spec.fields.items() if field.kind != "nested" and name != "node_id"]
    if not columns:
        columns = tuple(
            factory.mesh() if name == "mesh" else factory(name, priority=index)
            for index, name in enumerate(names)
        )

    used_keys = {column.key for column in (*columns, *hidden)}
    hidden += tuple(column for column in map(factory.hidden, names) if column.key not in used_keys)
    if "node_id" in spec.fields and "id" not in used_keys | spec.fields.keys():
        hidden += (factory.hidden("node_id", "id"),)
    return columns, hidden


def mesh_facts(rows: Sequence[ReportedRow]) -> set[str]:
    """Returns the flags that decide whether a table shows its MESH column.

    The set contains `meshes` if the rows come from several meshes. It also contains `namesakes` if rows of different
    meshes have the same node and name.
    """
    if len({row.mesh for row in rows}) < 2:
        return set()
    places = {(row.mesh, row.node, getattr(row, "name", "")) for row in rows}
    has_namesakes = len({(node, name) for _, node, name in places}) < len(places)
    return {"meshes", "namesakes"} if has_namesakes else {"meshes"}


def _has_content[T: ReportedRow](column: Column[T], row: T) -> bool:
    value = column.value(row, row.received)
    return bool(value) and (isinstance(value, str) or (value or 0) > 0)
