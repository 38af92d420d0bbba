"""Parses the view locator: one line that names a view, filters it and sorts it.

    fleet state:degraded cpu>80 sort:-cpu @beta

Words, `/regex/`, `column:value` (a comma means or), `column>n` and `tag.key=value` must all match; `!`
negates the next one. `sort:` sorts, with `-` descending; `@mesh` selects a mesh. `cpu > 80` equals `cpu>80`
if the view has that column. A syntax error gives its position.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Protocol, TypeVar

import msgspec

from agent.core.lists.listing import ROWS_PER_NODE, Query

Kind = Literal["text", "word", "number", "share", "duration", "flag", "nested"]
"""Type of a column's values. `word` matches from the start (states, kinds, ids), `text` anywhere.

Shares are typed in percent; durations are typed as `30s`, `5m` or `2d` and stored in milliseconds. Numbers may end in K, M,
G or T, also with B or iB behind that.
"""
FIGURE_KINDS = ("number", "share", "duration")
Value = str | float | bool | None
Op = Literal[">", ">=", "<", "<=", "="]
T = TypeVar("T")


class LocatorError(ValueError):
    """Says what is wrong, and at which character."""

    def __init__(self, pos: int, text: str) -> None:
        super().__init__(text)
        self.pos = pos
        self.text = text


@dataclass(frozen=True)
class Term:
    """Holds one condition. `kind` says which of the fields count; positions are ignored in comparisons."""

    kind: Literal["word", "regex", "match", "compare", "tag"]
    value: str
    column: str = ""
    op: Op = "="
    negated: bool = False
    pos: int = field(default=0, compare=False)
    value_pos: int = field(default=0, compare=False)


class Host(Protocol):
    """The attributes of a host by which filters select the host's rows."""

    @property
    def kind(self) -> str: ...
    @property
    def tags(self) -> Mapping[str, str]: ...


FindHost = Callable[[str], Host | None]
"""Returns the host with an id, or None if it is unknown."""


@dataclass(frozen=True)
class Locator:
    """Holds a parsed line. `view` is None if the line names none."""

    view: str | None = None
    terms: tuple[Term, ...] = ()
    sort: tuple[tuple[str, bool], ...] = ()
    """(column, descending), the most important first."""
    mesh: str | None = None
    sort_pos: int = field(default=0, compare=False)
    find_host: FindHost | None = field(default=None, compare=False, repr=False)
    """Supplies the tags and kind for rows that belong to a host, such as disks."""
    is_legacy: bool = False
    """True to select as version 0.5.0 did: without wildcards, lists of tag values, or the tags of a row's host."""

    def with_hosts(self, find_host: FindHost | None) -> Locator:
        return replace(self, find_host=find_host)

    def as_legacy(self) -> Locator:
        return replace(self, is_legacy=True)

    def with_sort(self, *sort: tuple[str, bool]) -> Locator:
        return replace(self, sort=sort)

    def query(self, mesh: str | None) -> Query:
        """Returns the question for the rows that this selects from. A filter needs all that nodes can list."""
        return Query(mesh=mesh, limit=ROWS_PER_NODE if self.terms else None, path=self.value_of("folder"))

    def value_of(self, column: str) -> str | None:
        """Returns the value that a condition asks of a column; None if none does."""
        return next((term.value for term in self.terms if term.column == column and not term.negated), None)

    def filter_text(self) -> str:
        """Returns the conditions alone, as `/` edits them."""
        return " ".join(map(_term_text, self.terms))

    def text(self) -> str:
        """Returns a line that parses to this locator again."""
        parts = [self.view] if self.view else []
        for term in self.terms:
            # Quoted, because the first word could be read as a view.
            bare = not parts and term.kind == "word" and not term.negated
            parts.append(_quoted(term.value, always=True) if bare else _term_text(term))
        if self.sort:
            parts.append("sort:" + ",".join(("-" if down else "") + column for column, down in self.sort))
        if self.mesh:
            parts.append(f"@{self.mesh}")
        return " ".join(parts)


class Field(msgspec.Struct, frozen=True):
    """Says how to filter and sort by a column: its kind, and how to get its value at `now`."""

    kind: Kind
    value: Callable[[Any, float], Value]
    weight: Callable[[Any], float] | None = None
    """Sort value instead of the field's own, such as the severity of a state; lowest first."""


Schema = Mapping[str, Field]
Predicate = Callable[[T, float], bool]

_IDENT = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*")
_OPERATOR = re.compile(r":|>=|<=|>|<|=")
_COMPARISON = re.compile(r"\s+(>=|<=|>|<|=)")
_MESH = re.compile(r"[a-z0-9][a-z0-9-]{0,63}")
_PATH = r"/[\w.~%-]+(/[\w.~%-]+([/?]\S*)?(\s|$)|(\?[^\s/]*)?(\s[^/]*)?$)"
"""Two or more path segments, or a single one that no later slash could close."""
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
    return f"{sign}tag.{term.column}=" + ",".join(map(_quoted, split_values(term.value)))


def split_values(value: str) -> list[str]:
    """Returns the alternatives of a value. They are joined by NUL, which no line can contain."""
    return value.split("\0")


class _Scanner:
    def __init__(self, text: str) -> None:
        self.text = text
        self.at = 0

    def skip_blanks(self) -> bool:
        while self.at < len(self.text) and self.text[self.at].isspace():
            self.at += 1
        return self.at < len(self.text)

    def peek(self) -> str:
        return self.text[self.at : self.at + 1]

    def take(self, pattern: re.Pattern[str]) -> str:
        found = pattern.match(self.text, self.at)
        if not found:
            return ""
        self.at = found.end()
        return found[0]

    def run(self, stop: str = "") -> str:
        """Returns the text up to a blank, or up to a character of `stop`."""
        start = self.at
        while (
            self.at < len(self.text) and not self.text[self.at].isspace() and self.text[self.at] not in stop
        ):
            self.at += 1
        return self.text[start : self.at]

    def quoted(self) -> str:
        start = self.at
        self.at += 1
        out: list[str] = []
        while self.at < len(self.text):
            char = self.text[self.at]
            if char == '"':
                self.at += 1
                return "".join(out)
            if char == "\\" and self.at + 1 < len(self.text):
                self.at += 1
                char = self.text[self.at]
            out.append(char)
            self.at += 1
        raise LocatorError(start, 'the " is not closed')

    def value(self, stop: str = "") -> str:
        return self.quoted() if self.peek() == '"' else self.run(stop)


def parse(
    text: str, views: Collection[str] = (), schema: Callable[[str | None], Schema] = lambda view: {}
) -> Locator:
    """Parses a line; raises LocatorError for a syntax error. `check_columns` checks the columns, once the
    view is known.

    `schema` returns the columns of a view, or for None those of the current one. Only before these may a
    comparison have blanks.
    """
    scan = _Scanner(text.replace("\0", " "))
    view: str | None = None
    mesh: str | None = None
    terms: list[Term] = []
    sort: list[tuple[str, bool]] = []
    sort_pos = 0
    first = True
    while scan.skip_blanks():
        start = scan.at
        negated = scan.peek() == "!"
        if negated:
            scan.at += 1
            if not scan.peek().strip():
                raise LocatorError(start, "nothing after !")
            if scan.peek() in "!@":
                raise LocatorError(scan.at, f"! can't negate {scan.peek()}")
        if scan.peek() == "@":
            scan.at += 1
            name = scan.run()
            if not _MESH.fullmatch(name):
                raise LocatorError(start, "a mesh is @ and its name: a-z, 0-9 and -")
            if mesh not in (None, name):
                raise LocatorError(start, "one mesh at a time")
            mesh = name
        elif scan.peek() == "/" and _is_path(scan, schema(view)):
            pos = scan.at
            terms.append(Term("word", scan.run(), negated=negated, pos=start, value_pos=pos))
        elif scan.peek() == "/":
            terms.append(_regex(scan, start, negated))
        elif scan.peek() == '"':
            pos = scan.at
            value = scan.quoted()
            if not value:
                raise LocatorError(pos, "nothing between the quotes")
            terms.append(Term("word", value, negated=negated, pos=start, value_pos=pos))
        else:
            term = _term(scan, start, negated, schema(view))
            if isinstance(term, Term):
                bare = term.kind == "word" and not negated
                if first and bare and term.value in views:
                    view = term.value
                else:
                    terms.append(term)
            elif negated:
                raise LocatorError(start, "! can't reverse a sort order; use sort:-column")
            else:
                sort.extend(term)
                sort_pos = start
        first = False
    return Locator(view, tuple(terms), tuple(sort), mesh, sort_pos)


def _is_path(scan: _Scanner, schema: Schema) -> bool:
    """Returns True if the text at a slash is a path to search for, such as `/page/12`, and no regular expression.

    Only logs take paths. In other views, stored alerts and silences have to keep their meaning.
    """
    is_log = "line" in schema and "level" in schema
    return is_log and re.match(_PATH, scan.text[scan.at :]) is not None


def _regex(scan: _Scanner, start: int, negated: bool) -> Term:
    pos = scan.at
    scan.at += 1
    begin = scan.at
    while scan.at < len(scan.text) and scan.text[scan.at] != "/":
        scan.at += 2 if scan.text[scan.at] == "\\" else 1
    if scan.at >= len(scan.text):
        raise LocatorError(pos, "the / is not closed")
    source = scan.text[begin : scan.at]
    scan.at += 1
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


def _term(scan: _Scanner, start: int, negated: bool, schema: Schema) -> Term | list[tuple[str, bool]]:
    """Parses a word, a condition on a column or tag, or the columns of `sort:`."""
    begin = scan.at
    column = scan.take(_IDENT)
    op = (scan.take(_OPERATOR) or _apart(scan, column, schema)) if column else ""
    if not op:
        scan.at = begin
        word = scan.run()
        return Term("word", word, negated=negated, pos=start, value_pos=begin)
    if op != ":":
        scan.skip_blanks()
    pos = scan.at
    if column == "sort" and op == ":":
        return _sort(scan)
    values = [scan.value(",") if op in (":", "=") else scan.value()]
    while op in (":", "=") and scan.peek() == ",":
        scan.at += 1
        values.append(scan.value(","))
    if scan.at < len(scan.text) and not scan.peek().isspace():
        raise LocatorError(scan.at, "a space is missing here")
    if len(values) == 1 and scan.at == pos:
        raise LocatorError(pos, f"nothing after {column}{op}")
    if column.startswith("tag.") and len(column) > 4:
        if op not in (":", "="):
            raise LocatorError(pos - len(op), "a tag takes = only")
        return Term("tag", "\0".join(values), column[4:], negated=negated, pos=start, value_pos=pos)
    column = column.lower()
    if op == ":":
        return Term("match", "\0".join(values), column, negated=negated, pos=start, value_pos=pos)
    kept: Op = op  # type: ignore[assignment]
    return Term("compare", "\0".join(values), column, kept, negated, start, pos)


def _apart(scan: _Scanner, column: str, schema: Schema) -> str:
    """Returns the comparison that follows a column after blanks; empty if these are words to search for, as
    in `reason <none>`."""
    found, held = _COMPARISON.match(scan.text, scan.at), schema.get(column.lower())
    if not found or not schema:
        return ""
    if found[1] == "=":
        takes = held is not None or column.startswith("tag.")
    else:
        takes = held is not None and held.kind in FIGURE_KINDS
    if takes:
        scan.at = found.end()
    return found[1] if takes else ""


def _sort(scan: _Scanner) -> list[tuple[str, bool]]:
    keys = []
    at = scan.at
    for part in scan.run().split(","):
        down = part.startswith("-")
        name = part[1:] if down else part
        if not _IDENT.fullmatch(name):
            raise LocatorError(at, "sort: takes columns, with - before one for descending")
        keys.append((name.lower(), down))
        at += len(part) + 1
    return keys


def sort_key(locator: Locator, schema: Schema, now: float) -> list[tuple[Callable[[Any], Any], bool]]:
    """Returns (key, descending) for each sort column, to be applied from last to first. Unknown values always
    come last."""
    keys: list[tuple[Callable[[Any], Any], bool]] = []
    for column, down in reversed(locator.sort):
        keys.append((_key(schema[column], now, down), down))
    return keys


_LAST_TEXT = chr(0x10FFFF)


def _key(column: Field, now: float, down: bool) -> Callable[[Any], Any]:
    """Returns plain floats or strings, because Python sorts lists of one such type several times faster than
    tuples."""
    get = column.value
    if column.weight is not None:
        return column.weight
    if column.kind in ("text", "word", "nested"):
        last = "" if down else _LAST_TEXT
        return lambda item: get(item, now) or last
    unknown = -math.inf if down else math.inf

    def figure(item: Any) -> float:
        value = get(item, now)
        return float(value) if isinstance(value, (int, float)) else unknown

    return figure
