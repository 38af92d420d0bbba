"""Compiles the conditions of a locator into a test for rows, and validates them against a view's columns."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, TypeVar

from agent.core.quantities import SUFFIXES, duration_ms, with_short_unit
from agent.core.wildcards import matches_pattern
from agent.views.host_terms import HOST_KIND, UNIT_COLUMNS, has_wildcard, host_ids, is_host_kind, split_joined
from agent.views.locator import (
    FIGURE_KINDS,
    Field,
    Host,
    Kind,
    Locator,
    LocatorError,
    Predicate,
    Schema,
    Term,
    Value,
    split_values,
)

T = TypeVar("T")
MILLISECOND_COLUMNS = frozenset({"took", "rtt"})
"""Columns whose plain numbers are milliseconds."""


def check_columns(locator: Locator, schema: Schema) -> None:
    """Raises LocatorError if the view lacks a column, or if a column can't hold the value."""
    compile_filter(locator, schema, lambda item: "", lambda item: {})
    for column, _ in locator.sort:
        if column not in schema:
            raise LocatorError(locator.sort_pos, _no_column(column, schema))


def _no_column(column: str, schema: Schema) -> str:
    from difflib import get_close_matches  # late: the agents that send alerts load this module

    near = get_close_matches(column, schema, 1)
    return f'no column "{column}"' + (
        f"; did you mean {near[0]}?" if near else "; quote it to search for the text"
    )


def compile_filter(
    locator: Locator,
    schema: Schema,
    search: Callable[[T], str],
    tags: Callable[[T], Mapping[str, str]],
) -> Predicate[T] | None:
    """Returns a test for an item at `now`; None if every item passes. `search(item)` is its text in lower case."""
    tests = [_compile(term, locator, schema, search, tags) for term in locator.terms]
    if locator.mesh is not None and "mesh" in schema:
        wanted = locator.mesh
        mesh = schema["mesh"].value
        tests.append(lambda item, now: mesh(item, now) == wanted)
    if not tests:
        return None
    if len(tests) == 1:
        return tests[0]
    return lambda item, now: all(test(item, now) for test in tests)


def _compile(
    term: Term,
    locator: Locator,
    schema: Schema,
    search: Callable[[T], str],
    tags: Callable[[T], Mapping[str, str]],
) -> Predicate[T]:
    if locator.is_legacy:
        tests = [_literal(term, schema, search, tags)]
    else:
        tests = _alternatives(term, locator, schema, search, tags)
    if len(tests) == 1 and not term.negated:
        return tests[0]
    return lambda item, now: any(test(item, now) for test in tests) != term.negated


def _alternatives(
    term: Term,
    locator: Locator,
    schema: Schema,
    search: Callable[[T], str],
    tags: Callable[[T], Mapping[str, str]],
) -> list[Predicate[T]]:
    """Returns a test for each way in which a row can match the term, ignoring negation."""
    tests: list[Predicate[T]] = []
    asks_host_kind = is_host_kind(term, schema)
    if "kind" in schema or not asks_host_kind:
        tests.append(_literal(term, schema, search, tags))
    joined = split_joined(term)
    if joined:
        parts = [_compile(part, locator, schema, search, tags) for part in joined]
        tests.append(lambda item, now: all(part(item, now) for part in parts))
    elif term.kind == "tag":
        tests.append(_tag_test(term, locator, tags))
    elif asks_host_kind:
        kind_tests = _name_tests(term, HOST_KIND)
        kind_tests.append(_literal(term, {"kind": HOST_KIND}, search, tags))
        tests.append(
            lambda item, now: any(test(host, now) for host in _hosts(item, locator) for test in kind_tests)
        )
    elif term.column:
        tests += _name_tests(term, schema[term.column])
    return tests


def _hosts(item: object, locator: Locator) -> list[Host]:
    if locator.find_host is None:
        return []
    return [host for host in map(locator.find_host, host_ids(item)) if host is not None]


def _tag_test(term: Term, locator: Locator, own_tags: Callable[[T], Mapping[str, str]]) -> Predicate[T]:
    # A tag's value may itself contain commas.
    patterns = {*split_values(term.value), ",".join(split_values(term.value))}

    def has_tag(tags: Mapping[str, str]) -> bool:
        value = tags.get(term.column)
        return value is not None and any(matches_pattern(pattern, value) for pattern in patterns)

    return lambda item, now: (
        has_tag(own_tags(item)) or any(has_tag(host.tags) for host in _hosts(item, locator))
    )


def _name_tests(term: Term, column: Field) -> list[Predicate[Any]]:
    """Returns tests for the other ways to write a name: with `*`, as a node's id, or as a unit without `.service`."""
    values = split_values(term.value.lower())
    is_exact = term.kind == "compare"
    patterns = [value for value in values if "*" in value] if has_wildcard(term) else []
    if term.column in UNIT_COLUMNS:
        patterns += [f"{value}.service" for value in (values if is_exact else patterns)]

    def matches_name(item: Any, now: float) -> bool:
        name = str(column.value(item, now) or "").lower()
        return bool(name) and any(matches_pattern(pattern, name) for pattern in patterns)

    tests: list[Predicate[Any]] = [matches_name] if patterns else []
    if term.column == "node" and is_exact:
        tests.append(lambda item, now: any(node_id in values for node_id in host_ids(item)))
    return tests


def _literal(
    term: Term, schema: Schema, search: Callable[[T], str], tags: Callable[[T], Mapping[str, str]]
) -> Predicate[T]:
    """Returns the test that takes the term's values literally, ignoring negation."""
    if term.kind == "word":
        needle = term.value.lower()
        return lambda item, now: needle in search(item)
    if term.kind == "regex":
        pattern = re.compile(term.value, re.IGNORECASE)
        return lambda item, now: pattern.search(search(item)) is not None
    if term.kind == "tag":
        key = term.column
        wanted = ",".join(split_values(term.value))
        if wanted == "*":
            return lambda item, now: key in tags(item)
        return lambda item, now: tags(item).get(key) == wanted
    found = schema.get(term.column)
    if found is None:
        raise LocatorError(term.pos + term.negated, _no_column(term.column, schema))
    if term.kind == "match":
        return _match(term, found)
    return _compare(term, found)


def _match(term: Term, column: Field) -> Predicate[Any]:
    wanted = [value.lower() for value in split_values(term.value)]
    get = column.value
    kind = column.kind
    if kind == "flag":
        if any(value not in _FLAGS for value in wanted):
            raise LocatorError(term.value_pos, f"{term.column} is yes or no")
        flags = {_FLAGS[value] for value in wanted}
        return lambda item, now: get(item, now) in flags
    if kind in FIGURE_KINDS:
        wishes = [None if value in _NOTHING else _figure(value, kind, term) for value in wanted]
        return lambda item, now: any(_same(get(item, now), wish, kind) for wish in wishes)

    def test(item: Any, now: float) -> bool:
        value = get(item, now)
        if value is None or value == "":
            return any(wish in _NOTHING for wish in wanted)
        text = str(value).lower()
        return any(text.startswith(wish) if kind == "word" else wish in text for wish in wanted)

    return test


def check_values(locator: Locator, schema: Schema, words: Mapping[str, Collection[str]]) -> None:
    """Raises LocatorError for a condition that no item can ever match.

    This is a value that a column of known `words` never has (`none` among the words: it may be empty), or a
    comparison with figures of something that is no column.
    """
    before: Term | None = None
    for term in locator.terms:
        if before is not None and before.kind == term.kind == "word" and term.value in ("=", *_ORDER):
            at, column = before.pos + before.negated, before.value.lower()
            if column not in schema:
                raise LocatorError(at, _no_column(column, schema))
            if (
                schema[column].kind not in FIGURE_KINDS
            ):  # a figure column here means that the user has quoted the comparison
                raise LocatorError(at, f"{column} is not numeric; use {column}:value")
        known = words.get(term.column, ()) if term.kind in ("match", "compare") else ()
        if has_wildcard(term) or is_host_kind(term, schema):
            known = ()
        for value in split_values(term.value.lower()) if known else ():
            starts = term.kind == "match" and value and any(word.startswith(value) for word in known)
            if not starts and ("none" if value in _NOTHING else value) not in known:
                *first, last = known
                raise LocatorError(
                    term.value_pos, f'{term.column} is never "{value}"; it is {", ".join(first)} or {last}'
                )
        before = term


_NOTHING = ("-", "–", "none", "unknown")
_FLAGS: dict[str, bool | None] = {"yes": True, "true": True, "no": False, "false": False}
_FLAGS |= dict.fromkeys(_NOTHING)


def figure_of(term: Term, kind: Kind) -> float:
    """Returns the figure of a comparison, as the values of its column are. Raises LocatorError."""
    return _figure(term.value, kind, term)


def _figure(text: str, kind: Kind, term: Term) -> float:
    figure: float | None
    try:
        if kind == "duration" or (term.column in MILLISECOND_COLUMNS and text.endswith("s")):
            figure = duration_ms(text, None)
        elif kind == "number" and (size := with_short_unit(text).upper())[-1:] in SUFFIXES:
            figure = float(size[:-1]) * SUFFIXES[size[-1]]
        else:
            figure = float(text.rstrip("%") if kind == "share" else text)
    except ValueError:
        figure = None
    if figure is None or figure != figure:
        example = {"duration": "30s, 5m or 2d", "share": "80 (percent)"}.get(kind, "4")
        raise LocatorError(term.value_pos, f"{term.column} takes a value such as {example}")
    return figure / 100 if kind == "share" else figure


def _same(value: Value, wish: float | None, kind: Kind) -> bool:
    """Compares as exactly as the screen shows: percent and seconds are rounded there."""
    if value is None or wish is None or isinstance(value, str):
        return value is None and wish is None
    if kind == "share":
        return round(value * 100) == round(wish * 100)
    return round(value / 1000) == round(wish / 1000) if kind == "duration" else value == wish


def _compare(term: Term, column: Field) -> Predicate[Any]:
    get, kind, op = column.value, column.kind, term.op
    if kind in ("text", "word", "flag"):
        if op != "=":
            raise LocatorError(
                term.pos + term.negated, f"{term.column} is not numeric; use {term.column}:value"
            )
        if kind == "flag":
            return _match(term, column)
        wanted = set(split_values(term.value.lower()))
        return lambda item, now: str(get(item, now) or "").lower() in wanted
    figure = _figure(term.value, kind, term)
    if op == "=":
        return lambda item, now: _same(get(item, now), figure, kind)
    test = _ORDER[op]

    def compare(item: Any, now: float) -> bool:
        value = get(item, now)
        return isinstance(value, (int, float)) and test(value, figure)

    return compare


_ORDER: dict[str, Callable[[float, float], bool]] = {
    ">": lambda a, b: a > b,
    ">=": lambda a, b: a >= b,
    "<": lambda a, b: a < b,
    "<=": lambda a, b: a <= b,
}
