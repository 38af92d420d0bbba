"""The declaration of a list, and of the fields of its rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Generic, Literal, NamedTuple, TypeVar, get_args

import msgspec

from agent.core.api.lists import ListExtras, ListResponse, OwnListResponse, Query
from agent.core.api.lists import Row as Row
from agent.core.lists.decode_row import decode_row
from agent.core.lists.problem import Problem, Rank, Watch
from agent.core.ops.message import role_suffices
from discovery.rpc import Method, StreamMethod

NAMES = ("name", "subject", "comment", "id", "mount")
"""Fields that name a row; the first that it has is used."""
FieldKind = Literal["text", "word", "number", "share", "size", "duration", "time", "flag", "nested"]


class Doc(NamedTuple):
    """Describes a field of a row, in its `Annotated`."""

    about: str
    role: str = "observe"
    """Below this role the field is null."""
    only: Callable[[Row], bool] | None = None
    """Returns True for the rows in which it needs that role, if not all do."""
    kind: FieldKind | None = None
    """By default it follows from the field's type and the end of its name: `at_ms`, `_ms`, `_bytes`."""
    words: tuple[str, ...] = ()
    """All values that it can have in this version."""
    for_admins: tuple[str, ...] = ()
    """In a list of rows: their keys that are null below the role `admin`."""
    instead: str | None = None
    """Text that stands in place of null for lower roles."""


Node = Annotated[str | None, Doc("the node that reports it")]
NodeId = Annotated[str | None, Doc("the id of its node", kind="word")]
Machine = Annotated[str | None, Doc("the same for all nodes of a mesh that share a machine", kind="word")]
Ago = Annotated[int | None, Doc("if its source isn't responding: the age of this row")]
Mesh = Annotated[str | None, Doc("its mesh", kind="word")]


class Listed(msgspec.Struct, frozen=True, kw_only=True):
    """Base of all rows. Fields stand in the order of `--json`. One that a released version lacks needs a default."""

    @staticmethod
    def derived(row: Row) -> Row:
        """Returns fields that a client computes from the others, so that it has them for agents of every version."""
        return {}


if TYPE_CHECKING:
    import typing_extensions

    # With the default, a plain `ListSpec` or `Listing` means any list. Python 3.11 has no defaults at run time.
    R = typing_extensions.TypeVar("R", bound=Listed, covariant=True, default=Listed)
else:
    R = TypeVar("R", bound=Listed, covariant=True)


class ListField(NamedTuple):
    """A field with all that its `Doc` leaves to defaults."""

    key: str
    about: str
    role: str
    only: Callable[[Row], bool] | None
    kind: FieldKind
    words: tuple[str, ...]
    for_admins: tuple[str, ...] = ()
    instead: str | None = None

    def described(self, unit: str = "") -> str:
        """Returns what it means, with its unit or its values, and the role that it needs."""
        what, semicolon, more = self.about.partition("; ")
        words = f": {', '.join(f'`{word}`' for word in self.words)}" if self.words else ""
        null = "null, if it quotes a command line," if self.only else "null"
        null = f'for a contact, only "{self.instead}"' if self.instead else null
        role = f"; {null} below the role `{self.role}`" if self.role != "observe" else ""
        return f"{what}{unit}{words}{semicolon}{more}{role}"


@dataclass(frozen=True)
class ListSpec(Generic[R]):
    """Declares a list. `name` is that of its method, its view and its command."""

    name: str
    row: type[R]
    about: str
    identity: tuple[str, ...] = ()
    """Keys whose values tell a row from all others. A row that several nodes report is listed once."""
    asks: Literal["hosts", "nodes", "nobody"] = "hosts"
    """The nodes to ask for rows: all but consoles (`hosts`), all (`nodes`), or none, as each has the whole list."""
    role: str = "observe"
    other_meshes: str | None = "operate"
    """Role that another mesh needs. None: only the nodes of a mesh answer for it."""
    redact: Callable[[Row], Row] | None = None
    """Returns a row as roles below `operate` see it, where only a part of a field has to be hidden."""
    timeout_s: float = 6.0
    """Time for one node's answer."""
    refresh_s: float = 0.0
    """Further time for a node's answer with `Query.refresh`."""
    for_alerts: bool = False
    """True if `when` of an alert may name it: its rows are states that last, or events that are reported once."""
    alert_poll_s: float = 5.0
    """Interval at which the list is polled while an alert rule uses it."""
    announces_changes: bool = True
    """False if rows change without an announcement, so that polling for alerts may slow down only in an idle mesh."""
    null_is_unknown: bool = False
    """True if a null metric is a failed reading, which must not resolve an alert. Otherwise it means not applicable."""
    reports_recovery: bool = True
    """False if the rows are past events. Rules on other lists then take priority for the same cause."""
    state_follows_load: bool = False
    """True if a row's state derives from its load, so that an alert on load worsens when the state does."""
    may_quote_commands: bool = False
    """True if alerts about the rows may quote a command or its output, which not every role may read."""
    watch: Watch | None = None
    """What counts as a problem in it, and its built-in alerts."""
    rest: str = ""
    """Says how to get the rows of a `{node}` beyond the `{count}` that were listed."""
    command: str | None = None
    """The command that prints it, if that has another name; empty if none does."""
    single_key: Literal["", "rows", "operators", "specs"] = ""
    """Key of the rows, in lists that released versions serve as one answer and not as a stream."""

    @property
    def method(self) -> Method[Query, ListResponse]:
        """The method that returns the whole list, if the list has a `single_key`."""
        return Method(self.name, Query, ListResponse)

    @property
    def stream_method(self) -> StreamMethod[Query, ListResponse]:
        """The method that streams the whole list, if the list has no `single_key`."""
        return StreamMethod(self.name, Query, ListResponse)

    @property
    def own_method(self) -> Method[Query, OwnListResponse]:
        """The method by which a node reports its own rows."""
        return Method(f"own_{self.name}", Query, OwnListResponse)

    @property
    def command_name(self) -> str:
        return self.name if self.command is None else self.command

    @cached_property
    def fields(self) -> dict[str, ListField]:
        found = (_field(info.encode_name, info.type) for info in msgspec.structs.fields(self.row))
        return {field.key: field for field in found}

    def typed_rows(self, rows: Iterable[Mapping[str, object]]) -> list[R]:
        """Returns a struct for each row. An invalid field has its default, and text isn't cleaned."""
        return [decode_row(self.row, row) for row in rows]

    def parse(self, rows: Iterable[Mapping[str, object]]) -> list[R]:
        """Returns the valid rows as structs."""
        return [found for row in rows if (found := self.parse_one(row)) is not None]

    def parse_one(self, row: Mapping[str, object]) -> R | None:
        """Returns a row as a struct; None if a field has the wrong type, or one without a default is missing."""
        try:
            return msgspec.convert(row, self.row)
        except msgspec.ValidationError:
            # `complete` gives null to the fields that an older agent omits. They get their defaults.
            given = {key: value for key, value in row.items() if value is not None}
            return self.parse_one(given) if len(given) < len(row) else None

    def problems(self, row: Mapping[str, object]) -> list[Problem]:
        """Returns the problems of a row; at least one, which may have the rank HEALTHY."""
        subject = next(filter(None, map(row.get, NAMES)), "")
        about = Problem(str(subject), str(row.get("node") or ""), str(row.get("node_id") or ""))
        try:
            watch = self.watch
            found = watch and list(watch.problems(msgspec.convert(row, watch.row or self.row, strict=False)))
        except msgspec.ValidationError as error:
            found = [
                about._replace(rank=Rank.NOTE, status="not understood", reason=str(error), is_current=False)
            ]
        return [each._replace(is_stale=bool(row.get("ago_ms"))).completed() for each in found or [about]]

    def more_rows(self, more: ListExtras) -> list[Row]:
        return self.watch.more_rows(more) if self.watch else []

    def split_rows(self, rows: list[Row]) -> list[Row]:
        """Returns one row for each object that alerts separately."""
        if self.watch is None or self.watch.split_row is None:
            return rows
        return [part for row in rows for part in self.watch.split_row(row)]

    def complete(self, row: Row) -> Row:
        """Returns a row with every declared key, first and in their order."""
        return {**dict.fromkeys(self.fields), **row, **self.row.derived(row)}

    def for_role(self, rows: list[Row], role: str | None) -> list[Row]:
        """Returns the rows with null in the fields that this role may not see."""
        if self.redact is not None and not role_suffices(role, "operate"):
            rows = [self.redact(row) for row in rows]
        for key, field in self.fields.items():
            if not role_suffices(role, field.role):
                rows = [
                    row if field.only and not field.only(row) else row | {key: field.instead} for row in rows
                ]
            if field.for_admins and not role_suffices(role, "admin"):
                rows = [row | {key: _with_nulls(row.get(key), field.for_admins)} for row in rows]
        return rows

    def unique(self, rows: Iterable[Row]) -> list[Row]:
        """Returns the first of all rows with the same identity."""
        found: dict[object, Row] = {}
        for at, row in enumerate(rows):
            found.setdefault(self.id_of(row) or at, row)
        return list(found.values())

    def id_of(self, row: Mapping[str, object]) -> str:
        return "/".join(str(row.get(key)) for key in self.identity)


def _with_nulls(nested_rows: object, keys: Iterable[str]) -> list[Row] | None:
    """Returns the rows inside a field, with null under these keys."""
    if not isinstance(nested_rows, list | tuple):
        return None
    return [row | dict.fromkeys(keys) for row in nested_rows]


def _field(key: str, annotation: object) -> ListField:
    declared, doc = get_args(annotation)
    return ListField(
        key,
        doc.about,
        doc.role,
        doc.only,
        doc.kind or _kind(key, declared, doc),
        doc.words,
        doc.for_admins,
        doc.instead,
    )


def _kind(key: str, declared: object, doc: Doc) -> FieldKind:
    types = {declared, *get_args(declared)} if type(None) in get_args(declared) else {declared}
    if key.endswith(("_ms", "_bytes")):
        return "time" if key.endswith("at_ms") else "duration" if key.endswith("_ms") else "size"
    if str in types:
        return "word" if doc.words else "text"
    return "flag" if bool in types else "number" if types & {int, float} else "nested"
