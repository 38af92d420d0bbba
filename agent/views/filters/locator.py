"""Parses the view locator: one line that names a view, filters it and sorts it.

    fleet state:degraded cpu>80 sort:-cpu @beta

Words, `/regex/`, `column:value` (a comma means or), `column>n` and `tag.key=value` must all match; `!`
negates the next one. A comma before a condition is the same as a space. `sort:` sorts, with `-` descending; `@mesh`
selects a mesh. `cpu > 80` equals `cpu>80` if the view has that column. A syntax error gives its position.
"""

import math
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Protocol

import msgspec

from agent.protocol.lists.listing import ROWS_PER_NODE, Query

type Kind = Literal["text", "word", "number", "share", "duration", "flag", "nested"]
"""The type of a column's values. Filters match a `word` by prefix, and a `text` by substring.

Users enter a `share` in percent, and a `duration` as `30s`, `5m` or `2d`. A `number` may have a suffix such as K,
MB or GiB.
"""
NUMERIC_KINDS = ("number", "share", "duration")
HOST_COLUMNS = ("kind", "node")
type Value = str | float | bool | None
type Op = Literal[">", ">=", "<", "<=", "="]


class LocatorError(ValueError):
    """Raised for an invalid locator (a view name, filter and sort order). `pos` is the index of the offending character."""

    def __init__(self, pos: int, text: str) -> None:
        super().__init__(text)
        self.pos = pos
        self.text = text


@dataclass(frozen=True)
class Term:
    """One condition of a filter, such as `cpu>80`. The positions are for error messages, and don't affect equality."""

    kind: Literal["word", "regex", "match", "compare", "tag"]
    value: str
    column: str = ""
    op: Op = "="
    negated: bool = False
    pos: int = field(default=0, compare=False)
    value_pos: int = field(default=0, compare=False)


class Host(Protocol):
    """The kind and tags of a host. Filters use them to select rows by their host, as in `disks kind:compute`."""

    @property
    def kind(self) -> str: ...
    @property
    def tags(self) -> Mapping[str, str]: ...


type FindHost = Callable[[str], Host | None]
"""Returns the host with an id, or None if it is unknown."""


@dataclass(frozen=True)
class Locator:
    """A parsed view name, filter and sort order. `view` is None if the text doesn't name a view."""

    view: str | None = None
    terms: tuple[Term, ...] = ()
    sort: tuple[tuple[str, bool], ...] = ()
    """(column, descending), the most important first."""
    mesh: str | None = None
    sort_pos: int = field(default=0, compare=False)
    find_host: FindHost | None = field(default=None, compare=False, repr=False)
    """Supplies the tags and kind for rows that belong to a host, such as disks."""
    shown_text: Callable[[Any], str] | None = field(default=None, compare=False, repr=False, kw_only=True)
    """Returns the lower-case text of a row's cells, which words then match too. Rules and silences never set it."""
    is_literal: bool = False
    """True to select without wildcards, lists of tag values, or the tags of a row's host."""

    def with_hosts(self, find_host: FindHost | None) -> Locator:
        return replace(self, find_host=find_host)

    def with_sort(self, *sort: tuple[str, bool]) -> Locator:
        return replace(self, sort=sort)

    def query(self, mesh: str | None) -> Query:
        """Returns the query that fetches the rows. With a filter, it requests the maximum number of rows per node."""
        return Query(mesh=mesh, limit=ROWS_PER_NODE if self.terms else None, path=self.value_of("folder"))

    def value_of(self, column: str) -> str | None:
        """Returns the value of the first non-negated term for the column, or None if there is none."""
        return next((term.value for term in self.terms if term.column == column and not term.negated), None)

    def filter_text(self) -> str:
        """Formats only the filter terms, without the view, sort order and mesh."""
        return " ".join(map(_term_text, self.terms))

    def text(self) -> str:
        """Formats the view name, filter and sort order as one line, which `parse` converts back to this locator."""
        parts = [self.view] if self.view else []
        for term in self.terms:
            # Quoted, because the first word could be read as a view.
            is_first_bare_word = not parts and term.kind == "word" and not term.negated
            parts.append(_quoted(term.value, always=True) if is_first_bare_word else _term_text(term))
        if self.sort:
            parts.append(
                "sort:" + ",".join(("-" if descending else "") + column for column, descending in self.sort)
            )
        if self.mesh:
            parts.append(f"@{self.mesh}")
        return " ".join(parts)


class Field(msgspec.Struct, frozen=True):
    """The part of a column that filtering and sorting need: its type, and a function `value(row, now)`."""

    kind: Kind
    value: Callable[[Any, float], Value]
    weight: Callable[[Any], float] | None = None
    """Returns a custom sort value for a row, such as the severity of its state. Lower values come first."""


type Schema = Mapping[str, Field]
type Predicate[T] = Callable[[T, float], bool]

_IDENT = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*")
_TAG_KEY = re.compile(r'[^\s=:<>,"]+')
_COLUMN = re.compile(rf'tag\.(?:{_TAG_KEY.pattern}|"(?:\\.|[^"\\])+")|{_IDENT.pattern}')
_COMMA = re.compile(r"\s*,\s*")
_CONDITION = re.compile(rf"({_COLUMN.pattern})(:|\s*[=<>])")
_OPERATOR = re.compile(r":|>=|<=|>|<|=")
_COMPARISON = re.compile(r"\s+(>=|<=|>|<|=)")
_SORT_PREFIX = re.compile("sort:")
_MESH = re.compile(r"[a-z0-9][a-z0-9-]{0,63}")
_PATH = r"/[\w.~%-]+(/[\w.~%-]+([/?]\S*)?(\s|$)|(\?[^\s/]*)?(\s[^/]*)?$)"
"""Matches text that is a path rather than a `/regex/`: it has several segments, or no closing slash."""
_BARE = re.compile(r"[^\s\"!@/:<>=,\\-][^\s\":<>=,\\]*")


def _quoted(text: str, always: bool = False) -> str:
    if not always and _BARE.fullmatch(text):
        return text
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _term_text(term: Term) -> str:
    sign = "!" if term.negated else ""
    if term.kind == "word":
        return sign + _quoted(term.value)
    if term.kind == "regex":
        return f"{sign}/{term.value}/"
    if term.kind == "match":
        return f"{sign}{term.column}:" + ",".join(_quoted(v) if v else '""' for v in split_values(term.value))
    if term.kind == "compare":
        return f"{sign}{term.column}{term.op}" + ",".join(map(_quoted, split_values(term.value)))
    key = term.column if _TAG_KEY.fullmatch(term.column) else _quoted(term.column, always=True)
    return f"{sign}tag.{key}=" + ",".join(map(_quoted, split_values(term.value)))


def split_values(value: str) -> list[str]:
    """Splits a term's value into its alternatives. They are stored joined by NUL, which can't occur in a parsed value."""
    return value.split("\0")


class _Scanner:
    def __init__(self, text: str) -> None:
        self.text = text
        self.pos = 0

    def skip_blanks(self) -> bool:
        """Skips whitespace. Returns True if any text remains."""
        while self.pos < len(self.text) and self.text[self.pos].isspace():
            self.pos += 1
        return self.pos < len(self.text)

    def peek(self) -> str:
        return self.text[self.pos : self.pos + 1]

    def take(self, pattern: re.Pattern[str]) -> str:
        match = pattern.match(self.text, self.pos)
        if not match:
            return ""
        self.pos = match.end()
        return match[0]

    def read_until(self, stop: str = "") -> str:
        """Consumes and returns the text up to the next whitespace or character in `stop`."""
        start = self.pos
        while (
            self.pos < len(self.text)
            and not self.text[self.pos].isspace()
            and self.text[self.pos] not in stop
        ):
            self.pos += 1
        return self.text[start : self.pos]

    def read_quoted(self) -> str:
        start = self.pos
        self.pos += 1
        characters: list[str] = []
        while self.pos < len(self.text):
            char = self.text[self.pos]
            if char == '"':
                self.pos += 1
                return "".join(characters)
            if char == "\\" and self.pos + 1 < len(self.text):
                self.pos += 1
                char = self.text[self.pos]
            characters.append(char)
            self.pos += 1
        raise LocatorError(start, 'the " is not closed')

    def read_value(self, stop: str = "") -> str:
        return self.read_quoted() if self.peek() == '"' else self.read_until(stop)


def parse(
    text: str, views: Collection[str] = (), schema: Callable[[str | None], Schema] = lambda view: {}
) -> Locator:
    """Parses a view name, filter and sort order.

    Raises LocatorError for a syntax error, but leaves unknown columns to `check_columns`.

    `schema` returns the columns of a view, or of the current view for None. It is needed to distinguish `cpu > 80` from
    three search words.
    """
    scan = _Scanner(text.replace("\0", " "))
    view: str | None = None
    mesh: str | None = None
    terms: list[Term] = []
    sort: list[tuple[str, bool]] = []
    sort_pos = 0
    scan.skip_blanks()
    first_pos = scan.pos

    while scan.skip_blanks():
        start = scan.pos
        negated = _parse_negation(scan)
        if scan.peek() == "@":
            mesh = _parse_mesh(scan, mesh)
        elif scan.peek() == "/":
            terms.append(_parse_path_or_regex(scan, start, negated, schema(view)))
        elif scan.peek() == '"':
            terms.append(_parse_quoted_word(scan, start, negated))
        elif scan.take(_SORT_PREFIX):
            sort += _parse_sort(scan)
            sort_pos = start
            if negated:
                raise LocatorError(start, "! can't reverse a sort order; use sort:-column")
        else:
            term = _parse_term(scan, start, negated, schema(view))
            is_first_word = start == first_pos and term.kind == "word" and not negated
            if is_first_word and term.value in views:
                view = term.value
            else:
                terms.append(term)
    return Locator(view, tuple(terms), tuple(sort), mesh, sort_pos)


def _parse_negation(scan: _Scanner) -> bool:
    """Consumes a leading `!`. Returns True if there was one."""
    if scan.peek() != "!":
        return False
    scan.pos += 1
    if not scan.peek().strip():
        raise LocatorError(scan.pos - 1, "nothing after !")
    if scan.peek() in "!@":
        raise LocatorError(scan.pos, f"! can't negate {scan.peek()}")
    return True


def _parse_mesh(scan: _Scanner, earlier_mesh: str | None) -> str:
    start = scan.pos
    scan.pos += 1
    name = scan.read_until()
    if not _MESH.fullmatch(name):
        raise LocatorError(start, "a mesh is @ and its name: a-z, 0-9 and -")
    if earlier_mesh not in (None, name):
        raise LocatorError(start, "one mesh at a time")
    return name


def _parse_quoted_word(scan: _Scanner, start: int, negated: bool) -> Term:
    pos = scan.pos
    value = scan.read_quoted()
    if not value:
        raise LocatorError(pos, "nothing between the quotes")
    return Term("word", value, negated=negated, pos=start, value_pos=pos)


def _is_path(scan: _Scanner, schema: Schema) -> bool:
    """Returns True if the next text is a path to search for, such as `/page/12`, rather than a `/regex/`.

    This applies only to the logs view. In other views, it would change the meaning of filters that are already stored
    in alert rules and silences.
    """
    is_log = "line" in schema and "level" in schema
    return is_log and re.match(_PATH, scan.text[scan.pos :]) is not None


def _parse_path_or_regex(scan: _Scanner, start: int, negated: bool, schema: Schema) -> Term:
    pos = scan.pos
    if _is_path(scan, schema):
        return Term("word", scan.read_until(), negated=negated, pos=start, value_pos=pos)

    scan.pos += 1
    begin = scan.pos
    while scan.pos < len(scan.text) and scan.text[scan.pos] != "/":
        scan.pos += 2 if scan.text[scan.pos] == "\\" else 1
    if scan.pos >= len(scan.text):
        raise LocatorError(pos, "the / is not closed")
    source = scan.text[begin : scan.pos]
    scan.pos += 1
    if not source:
        raise LocatorError(pos, "nothing between the slashes")
    try:
        re.compile(source)
    except (re.error, OverflowError, RecursionError) as error:
        at = getattr(error, "pos", None)
        raise LocatorError(
            begin + (at or 0), f"not a regular expression: {getattr(error, 'msg', error)}"
        ) from error
    return Term("regex", source, negated=negated, pos=start, value_pos=begin)


def _parse_term(scan: _Scanner, start: int, negated: bool, schema: Schema) -> Term:
    """Parses a search word, or a condition on a column or tag."""
    begin = scan.pos
    column = scan.take(_COLUMN)
    op = ""
    if column:
        op = scan.take(_OPERATOR) or _parse_spaced_operator(scan, column, schema)
    if not op:
        scan.pos = begin
        return Term("word", scan.read_until(), negated=negated, pos=start, value_pos=begin)

    if op != ":":
        scan.skip_blanks()
    pos = scan.pos
    value = _parse_values(scan, column, schema)
    if scan.pos == pos:
        raise LocatorError(pos, f"nothing after {column}{op}")

    if column.startswith("tag.") and column != "tag.":
        if op not in (":", "="):
            raise LocatorError(pos - len(op), "a tag takes = only")
        key = _Scanner(column.removeprefix("tag.")).read_value()
        return Term("tag", value, key, negated=negated, pos=start, value_pos=pos)
    if op == ":":
        return Term("match", value, column.lower(), negated=negated, pos=start, value_pos=pos)
    comparison: Op = op  # type: ignore[assignment]
    return Term("compare", value, column.lower(), comparison, negated, start, pos)


def _parse_values(scan: _Scanner, column: str, schema: Schema) -> str:
    """Parses the value after an operator. Comma-separated alternatives are returned joined by NUL."""
    values = [scan.read_value(",")]
    while scan.take(_COMMA):
        if _begins_condition(scan, column, schema):
            return "\0".join(values)
        values.append(scan.read_value(","))
    if scan.peek().strip():
        raise LocatorError(scan.pos, "a space is missing here")
    return "\0".join(values)


def _begins_condition(scan: _Scanner, column: str, schema: Schema) -> bool:
    """Returns True if the text after a comma is a new condition, rather than another value of `column`."""
    if scan.peek() == "!":
        return True
    match = _CONDITION.match(scan.text, scan.pos)
    if not match:
        return False
    # Values such as `redis:7` and `db-1:5432` have a colon, but no kind or host name has one.
    name, operator = match[1].lower(), match[2]
    is_known = name in schema or name in HOST_COLUMNS or name.startswith("tag.")
    return is_known or operator != ":" or column.lower() in HOST_COLUMNS


def _parse_spaced_operator(scan: _Scanner, column: str, schema: Schema) -> str:
    """Consumes and returns an operator that follows whitespace, as in `cpu > 80`.

    Returns an empty string if the column doesn't support the operator, so that `reason <none>` remains a text search.
    """
    match = _COMPARISON.match(scan.text, scan.pos)
    if not match or not schema:
        return ""

    operator = match[1]
    definition = schema.get(column.lower())
    if operator == "=":
        is_supported = definition is not None or column.startswith("tag.")
    else:
        is_supported = definition is not None and definition.kind in NUMERIC_KINDS
    if not is_supported:
        return ""
    scan.pos = match.end()
    return operator


def _parse_sort(scan: _Scanner) -> list[tuple[str, bool]]:
    keys = []
    pos = scan.pos
    for part in scan.read_until().split(","):
        descending = part.startswith("-")
        name = part[1:] if descending else part
        if not _IDENT.fullmatch(name):
            raise LocatorError(pos, "sort: takes columns, with - before one for descending")
        keys.append((name.lower(), descending))
        pos += len(part) + 1
    return keys


def sort_key(locator: Locator, schema: Schema, now: float) -> list[tuple[Callable[[Any], Any], bool]]:
    """Returns (key function, descending) for each sort column, least significant first, for successive stable sorts.

    Unknown values always sort last.
    """
    return [
        (_column_sort_key(schema[column], now, descending), descending)
        for column, descending in reversed(locator.sort)
    ]


_LAST_TEXT = chr(0x10FFFF)


def _column_sort_key(column: Field, now: float, descending: bool) -> Callable[[Any], Any]:
    """Returns a column's sort key function. Keys are plain floats or strings, which sort several times faster than
    tuples.
    """
    get_value = column.value
    if column.weight is not None:
        return column.weight
    if column.kind in ("text", "word", "nested"):
        last = "" if descending else _LAST_TEXT
        return lambda item: get_value(item, now) or last
    unknown = -math.inf if descending else math.inf

    def numeric_key(item: Any) -> float:
        value = get_value(item, now)
        return float(value) if isinstance(value, (int, float)) else unknown

    return numeric_key


def selects_guests(locator: Locator) -> bool:
    """Returns True if a filter explicitly asks for guests, such as virtual machines, as in `services kind:guest`."""
    terms = [
        term for term in locator.terms if (term.kind, term.column) == ("match", "kind") and not term.negated
    ]
    return locator.view == "daemons" and any("guest" in split_values(term.value.lower()) for term in terms)
