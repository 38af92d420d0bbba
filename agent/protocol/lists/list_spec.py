"""The declaration of a list, and of the fields of its rows."""

# No `from __future__ import annotations`: it makes NamedTuple and TypedDict compile each field, which costs memory.

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, Self, get_args

import msgspec

from agent.protocol.api.lists import ListExtras, ListResponse, OwnListResponse, Query
from agent.protocol.api.lists import Row as Row
from agent.protocol.lists.decode_row import decode_row, decode_verbatim, sanitize
from agent.protocol.lists.problem import Problem, Rank, Watch
from agent.protocol.ops.message import role_suffices
from discovery.rpc import Method, StreamMethod

NAME_FIELDS = ("name", "subject", "comment", "id", "mount")
"""The fields that can provide a row's name, in order of preference."""
type FieldKind = Literal["text", "word", "number", "share", "size", "duration", "time", "flag", "nested"]


class Doc(NamedTuple):
    """Documentation and access rules for a row's field, attached with `Annotated`."""

    about: str
    role: str = "observe"
    """The role needed to read the field. Lower roles get null."""
    only: Callable[[Row], bool] | None = None
    """A predicate that limits the `role` requirement to certain rows. With None, it applies to all rows."""
    kind: FieldKind | None = None
    """The kind of value. By default it is inferred from the field's type and suffix: `at_ms`, `_ms` or `_bytes`."""
    choices: tuple[str, ...] = ()
    """The field's possible values in this version, if it is an enumeration."""
    for_admins: tuple[str, ...] = ()
    """For a field that holds nested rows: the nested keys that are null below the role `admin`."""
    instead: str | None = None
    """Placeholder text that lower roles get instead of null."""


Node = Annotated[str | None, Doc("name of the host")]
NodeId = Annotated[str | None, Doc("id of the node", kind="word")]
Machine = Annotated[str | None, Doc("id of the machine that the node runs on", kind="word")]
Ago = Annotated[int | None, Doc("age of the data, if it is outdated")]
Mesh = Annotated[str | None, Doc("name of the mesh", kind="word")]


class _Received:
    """A mixin that stores the raw row beside the decoded fields.

    It uses `__slots__`, because struct fields would be included in comparisons and in the encoded form.
    """

    __slots__ = ("_is_verbatim", "_received")
    _is_verbatim: bool
    _received: Row


class Listed(_Received, msgspec.Struct, frozen=True, kw_only=True):
    """Base class of list rows. Fields are in `--json` order."""

    keeps_text: ClassVar[bool] = False
    """True if `decode` must leave text unchanged, such as a program's output. Clean that text before printing it."""

    @classmethod
    def decode(cls, row: AnyRow, *, clean_text: bool = True) -> Self:
        """Decodes a row into this struct, with text that is safe to print. A missing or invalid field gets its default.

        A row that this method has already decoded is returned unchanged. Pass `clean_text=False` if the text is stored,
        compared, or cleaned later.
        """
        if isinstance(row, Listed):
            if isinstance(row, cls) and hasattr(row, "_received"):
                return row
            row = row.data
        if clean_text and not cls.keeps_text:
            verbatim = decode_verbatim(cls, row)
            decoded = verbatim or decode_row(cls, sanitize(row))
        else:
            verbatim = None
            decoded = decode_row(cls, row)
        msgspec.structs.force_setattr(decoded, "_is_verbatim", verbatim is not None)
        msgspec.structs.force_setattr(decoded, "_received", row)
        return decoded

    @property
    def data(self) -> Row:
        """The raw row as it was received, including keys from newer versions, for `--json`. Its text is not safe to print.

        A struct that doesn't come from `decode`, such as a result of `replace`, has no raw row, and returns its own fields.
        """
        row: Row = self._received if hasattr(self, "_received") else msgspec.to_builtins(self)
        return row

    @property
    def is_verbatim(self) -> bool:
        """True if the fields are known to have exactly the received values: `decode` didn't clean or repair any."""
        return getattr(self, "_is_verbatim", False)

    @staticmethod
    def derived(row: Row) -> Row:
        """Returns the fields that the client computes from a row."""
        return {}


type AnyRow = Listed | Mapping[str, object]
"""A decoded row, or one in its wire form, as in a host's page or an agent's own listing."""


class ListField(NamedTuple):
    """The metadata of one field of a list's rows: its key, description, kind of value and access rules.

    It comes from the field's `Doc` annotation. `kind` is inferred if the annotation doesn't set it.
    """

    key: str
    about: str
    role: str
    only: Callable[[Row], bool] | None
    kind: FieldKind
    choices: tuple[str, ...]
    for_admins: tuple[str, ...] = ()
    instead: str | None = None

    def describe(self, unit: str = "") -> str:
        """Returns the field's documentation, including its unit, its possible values and the role needed to read it."""
        summary, semicolon, details = self.about.partition("; ")
        text = summary + unit
        if self.choices:
            text += ": " + ", ".join(f"`{choice}`" for choice in self.choices)
        text += semicolon + details
        if self.role == "observe":
            return text

        if self.instead:
            return f"{text} (a contact's error requires `{self.role}`)"
        if self.only:
            return f"{text} (values that could reveal commands require `{self.role}`)"
        return f"{text} (requires `{self.role}`)"


@dataclass(frozen=True)
class ListSpec[R: Listed = Any]:
    """Declares a list that agents serve, such as `disks`. Its RPC method, console view and command are all called `name`."""

    name: str
    row: type[R]
    about: str
    identity: tuple[str, ...] = ()
    """The keys that together identify a row. A row that several nodes report is listed once."""
    fan_out: Literal["hosts", "nodes", "none"] = "hosts"
    """The nodes to query: all except consoles (`hosts`), all (`nodes`), or none because each has the whole list."""
    role: str = "observe"
    other_meshes: str | None = "operate"
    """The role that another mesh needs to read the list. With None, nodes serve their rows only within their mesh."""
    has_private_fields: bool = False
    """True if a host sends the fields that need `operate` only for an operator's ticket, and not to any member."""
    redact: Callable[[Row], Row] | None = None
    """Returns a row as roles below `operate` see it, where only a part of a field has to be hidden."""
    timeout_s: float = 6.0
    """Timeout for one node's response."""
    refresh_s: float = 0.0
    """Additional timeout for a request with `Query.refresh`."""
    for_alerts: bool = False
    """True if alert rules may use the list in `when`. Its rows must be lasting states or one-time events."""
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
    """Declares which rows are problems, and the list's built-in alerts."""
    rest: str = ""
    """A hint on how to list the remaining rows after truncation. May contain `{node}` and `{count}`."""
    command: str | None = None
    """The name of the list's `qd` command if it differs from `name`; empty if the list has no command."""
    single_key: Literal["", "rows", "operators", "specs"] = ""
    """The response key of the rows, for lists that are served as one response instead of a stream."""

    @property
    def method(self) -> Method[Query, ListResponse]:
        """The RPC method that returns all rows in one response. Only lists that set `single_key` are served this way."""
        return Method(self.name, Query, ListResponse)

    @property
    def stream_method(self) -> StreamMethod[Query, ListResponse]:
        """The RPC method that streams the list's rows. Lists that set `single_key` use `method` instead."""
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
        fields = {}
        for info in msgspec.structs.fields(self.row):
            key = info.encode_name
            declared, doc = get_args(info.type)
            kind = doc.kind or _infer_kind(key, declared, doc)
            fields[key] = ListField(
                key, doc.about, doc.role, doc.only, kind, doc.choices, doc.for_admins, doc.instead
            )
        return fields

    def decode(self, rows: Iterable[AnyRow]) -> list[R]:
        """Returns all rows as structs, even the invalid ones, for display. See `Listed.decode`."""
        return [self.row.decode(row) for row in rows]

    def parse(self, rows: Iterable[Mapping[str, object]]) -> list[R]:
        """Decodes the valid rows without cleaning their text, and skips the others. For agents that act on the values."""
        return [parsed for parsed in map(self.parse_one, rows) if parsed is not None]

    def parse_one(self, row: Mapping[str, object]) -> R | None:
        """Returns a row as a struct; None if a field has the wrong type, or one without a default is missing."""
        try:
            parsed: R = msgspec.convert(row, self.row)
            return parsed
        except msgspec.ValidationError:
            # `complete` gives null to the fields that a row omits. They get their defaults.
            non_null = {key: value for key, value in row.items() if value is not None}
            return self.parse_one(non_null) if len(non_null) < len(row) else None

    def problems(self, row: AnyRow) -> list[Problem]:
        """Returns the problems of a row. The list is never empty: a healthy row gets a `Problem` with the rank HEALTHY."""
        data = _wire_form(row)
        subject = next(filter(None, map(data.get, NAME_FIELDS)), "")
        healthy = Problem(str(subject), str(data.get("node") or ""), str(data.get("node_id") or ""))
        problems: list[Problem] = []
        if self.watch:
            row_type: type[Listed] = self.watch.row or self.row
            # A repaired row has defaults in place of its invalid values, and could pass for healthy.
            is_valid = isinstance(row, row_type) and row.is_verbatim
            try:
                valid_row = row if is_valid else msgspec.convert(data, row_type, strict=False)
                problems = list(self.watch.problems(valid_row))
            except msgspec.ValidationError as error:
                problems = [
                    healthy._replace(
                        rank=Rank.NOTE, status="not understood", reason=str(error), is_current=False
                    )
                ]
        is_stale = bool(data.get("ago_ms"))
        return [problem._replace(is_stale=is_stale).completed() for problem in problems or [healthy]]

    def more_rows(self, extras: ListExtras) -> list[Row]:
        """Builds rows for the problems in a response's extra fields, such as an uplink outage, so that they can alert."""
        return self.watch.more_rows(extras) if self.watch else []

    def split_rows(self, rows: list[Row]) -> list[Row]:
        """Splits rows into the parts that get separate alerts, such as a command check into one row per host."""
        if self.watch is None or self.watch.split_row is None:
            return rows
        return [part for row in rows for part in self.watch.split_row(row)]

    def complete(self, row: Row) -> Row:
        """Returns a row with all declared keys in order, None for missing values, and the derived fields."""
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

    def unique[T: AnyRow](self, rows: Iterable[T]) -> list[T]:
        """Returns the rows without duplicates. Of rows with the same values in the `identity` fields, the first is kept."""
        by_id: dict[object, T] = {}
        for index, row in enumerate(rows):
            by_id.setdefault(self.id_of(row) or index, row)
        return list(by_id.values())

    def id_of(self, row: AnyRow) -> str:
        data = _wire_form(row)
        return "/".join(str(data.get(key)) for key in self.identity)


def _wire_form(row: AnyRow) -> Mapping[str, object]:
    return row.data if isinstance(row, Listed) else row


def _with_nulls(nested_rows: object, keys: Iterable[str]) -> list[Row] | None:
    """Redacts a list of nested rows by setting `keys` to None in a copy of each. Returns None for a non-list."""
    if not isinstance(nested_rows, list | tuple):
        return None
    return [row | dict.fromkeys(keys) for row in nested_rows]


def _infer_kind(key: str, declared: object, doc: Doc) -> FieldKind:
    """Infers a field's kind from the suffix of its key, or else from its type."""
    if key.endswith("at_ms"):
        return "time"
    if key.endswith("_ms"):
        return "duration"
    if key.endswith("_bytes"):
        return "size"

    types = {declared}
    if type(None) in get_args(declared):
        types.update(get_args(declared))
    if str in types:
        return "word" if doc.choices else "text"
    if bool in types:
        return "flag"
    return "number" if types & {int, float} else "nested"
