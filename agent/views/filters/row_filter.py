"""Compiles the conditions of a locator into a test for rows, and validates them against a view's columns."""

import operator
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any
lazy from difflib import get_close_matches

from agent.text.quantities import SUFFIXES, duration_ms, with_short_unit
from agent.text.wildcards import matches_pattern
from agent.views.filters.host_terms import HOST_KIND, UNIT_COLUMNS, has_wildcard, host_ids, is_host_kind
from agent.views.filters.locator import (
    NUMERIC_KINDS,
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

MILLISECOND_COLUMNS = frozenset({"took", "rtt"})
"""Columns whose plain numbers are milliseconds."""


def check_columns(locator: Locator, schema: Schema) -> None:
    """Raises LocatorError if a filter names a column that the view lacks, or a value that the column can't hold."""
    compile_filter(locator, schema, lambda item: "", lambda item: {})
    for column, _ in locator.sort:
        if column not in schema:
            raise LocatorError(locator.sort_pos, _unknown_column_message(column, schema))


def _unknown_column_message(column: str, schema: Schema) -> str:
    similar = get_close_matches("node" if column == "host" else column, schema, 1)
    advice = f"did you mean {similar[0]}?" if similar else "quote it to search for the text"
    return f'no column "{column}"; {advice}'


def compile_filter[T](
    locator: Locator,
    schema: Schema,
    search: Callable[[T], str],
    tags: Callable[[T], Mapping[str, str]],
) -> Predicate[T] | None:
    """Compiles a locator's filter into a predicate `(row, now)`. Returns None if there is nothing to filter by.

    `search` returns a row's lower-case text, and `tags` returns its own tags.
    """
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


def _compile[T](
    term: Term,
    locator: Locator,
    schema: Schema,
    search: Callable[[T], str],
    tags: Callable[[T], Mapping[str, str]],
) -> Predicate[T]:
    if locator.is_literal:
        tests = [_literal(term, schema, search, tags)]
    else:
        tests = _alternatives(term, locator, schema, search, tags)
    if len(tests) == 1 and not term.negated:
        return tests[0]
    return lambda item, now: any(test(item, now) for test in tests) != term.negated


def _alternatives[T](
    term: Term,
    locator: Locator,
    schema: Schema,
    search: Callable[[T], str],
    tags: Callable[[T], Mapping[str, str]],
) -> list[Predicate[T]]:
    """Returns a test for each way in which a row can match the term, ignoring negation."""
    tests: list[Predicate[T]] = []
    filters_host_kind = is_host_kind(term, schema)
    if "kind" in schema or not filters_host_kind:
        tests.append(_literal(term, schema, search, tags))
    if term.kind in ("word", "regex") and locator.shown_text is not None:
        tests.append(_literal(term, schema, locator.shown_text, tags))
    elif term.kind == "tag":
        tests.append(_tag_test(term, locator, tags))
    elif filters_host_kind:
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


def _tag_test[T](term: Term, locator: Locator, own_tags: Callable[[T], Mapping[str, str]]) -> Predicate[T]:
    # A tag's value may itself contain commas.
    patterns = {*split_values(term.value), ",".join(split_values(term.value))}

    def has_tag(tags: Mapping[str, str]) -> bool:
        value = tags.get(term.column)
        return value is not None and any(matches_pattern(pattern, value) for pattern in patterns)

    return lambda item, now: (
        has_tag(own_tags(item)) or any(has_tag(host.tags) for host in _hosts(item, locator))
    )


def _name_tests(term: Term, column: Field) -> list[Predicate[Any]]:
    """Returns row predicates for the non-literal ways in which a filter term can match a name.

    These are a wildcard (`web-*`), a systemd unit without its suffix (`nginx` for `nginx.service`), and a node's id
    instead of its name. A row matches if any predicate is true.
    """
    values = split_values(term.value.lower())
    is_exact = term.kind == "compare"  # `column=value`, as opposed to `column:value`
    patterns = [value for value in values if "*" in value] if has_wildcard(term) else []
    if term.column in UNIT_COLUMNS:
        # `name:nginx` already matches a part of the name. Only exact values and wildcards need the suffix.
        patterns += [f"{value}.service" for value in (values if is_exact else patterns)]

    def matches_name(item: Any, now: float) -> bool:
        name = str(column.value(item, now) or "").lower()
        return bool(name) and any(matches_pattern(pattern, name) for pattern in patterns)

    tests: list[Predicate[Any]] = [matches_name] if patterns else []
    if term.column == "node" and is_exact:
        tests.append(lambda item, now: any(node_id in values for node_id in host_ids(item)))
    return tests


def _literal[T](
    term: Term, schema: Schema, search: Callable[[T], str], tags: Callable[[T], Mapping[str, str]]
) -> Predicate[T]:
    """Compiles a filter term into a row predicate, without expanding patterns such as `web-*`.

    The caller applies any `!` negation.
    """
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
    column = schema.get(term.column)
    if column is None:
        raise LocatorError(term.pos + term.negated, _unknown_column_message(term.column, schema))
    if term.kind == "match":
        return _match(term, column)
    return _compare(term, column)


def _match(term: Term, column: Field) -> Predicate[Any]:
    """Compiles a `column:value` filter term into a predicate `(row, now)`. Any one of the term's values must match.

    The column's kind decides how: flags match yes or no, numbers match at the displayed precision, `word` columns match
    by prefix, and other text by substring. `_EMPTY_VALUES` has the words that match an empty cell.
    """
    wanted = [value.lower() for value in split_values(term.value)]
    get_value = column.value
    kind = column.kind
    if kind == "flag":
        if not set(wanted) <= _FLAGS.keys():
            raise LocatorError(term.value_pos, f"{term.column} is yes or no")
        flags = {_FLAGS[value] for value in wanted}
        return lambda item, now: get_value(item, now) in flags
    if kind in NUMERIC_KINDS:
        numbers = [None if value in _EMPTY_VALUES else _parse_number(value, kind, term) for value in wanted]
        return lambda item, now: any(
            _equals_as_displayed(get_value(item, now), expected, kind) for expected in numbers
        )

    def test(item: Any, now: float) -> bool:
        value = get_value(item, now)
        if value is None or value == "":
            return any(expected in _EMPTY_VALUES for expected in wanted)
        text = str(value).lower()
        return any(text.startswith(expected) if kind == "word" else expected in text for expected in wanted)

    return test


def check_values(locator: Locator, schema: Schema, choices: Mapping[str, Collection[str]]) -> None:
    """Raises LocatorError for a term that can never match, such as `state:deda` or `cpuu > 80`.

    `choices` has the possible values of enumerated columns, including `none` if the column can be empty.
    """
    previous: Term | None = None
    for term in locator.terms:
        if (
            previous is not None
            and previous.kind == term.kind == "word"
            and term.value in ("=", *_COMPARISONS)
        ):
            _check_unparsed_comparison(previous, schema)
        if term.kind in ("match", "compare") and not has_wildcard(term) and not is_host_kind(term, schema):
            _check_choice(term, choices.get(term.column, ()))
        previous = term


def _check_unparsed_comparison(left: Term, schema: Schema) -> None:
    """Raises LocatorError to explain why text such as `cpuu > 80` was parsed as search words."""
    pos = left.pos + left.negated
    column = left.value.lower()
    if column not in schema:
        raise LocatorError(pos, _unknown_column_message(column, schema))
    # A numeric column only gets here if the user quoted the comparison on purpose.
    if schema[column].kind not in NUMERIC_KINDS:
        raise LocatorError(pos, f"{column} is not numeric; use {column}:value")


def _check_choice(term: Term, choices: Collection[str]) -> None:
    if not choices:
        return
    for value in split_values(term.value.lower()):
        if term.kind == "match" and value and any(choice.startswith(value) for choice in choices):
            continue
        normalised = "none" if value in _EMPTY_VALUES else value
        if normalised not in choices:
            *first, last = choices
            raise LocatorError(
                term.value_pos, f'{term.column} is never "{value}"; it is {", ".join(first)} or {last}'
            )


_EMPTY_VALUES = ("-", "–", "none", "unknown")
_FLAGS: dict[str, bool | None] = {"yes": True, "true": True, "no": False, "false": False}
_FLAGS |= dict.fromkeys(_EMPTY_VALUES)


def comparison_value(term: Term, kind: Kind) -> float:
    """Returns a comparison's number in the column's unit, such as 0.8 for `cpu>80`. Raises LocatorError if it is invalid."""
    return _parse_number(term.value, kind, term)


def _parse_number(text: str, kind: Kind, term: Term) -> float:
    number: float | None
    try:
        if kind == "duration" or (term.column in MILLISECOND_COLUMNS and text.endswith("s")):
            number = duration_ms(text, None)
        elif kind == "number":
            size = with_short_unit(text).upper()
            suffix = size[-1:]
            number = float(size[:-1]) * SUFFIXES[suffix] if suffix in SUFFIXES else float(text)
        else:
            number = float(text.rstrip("%") if kind == "share" else text)
    except ValueError:
        number = None
    if number is None or number != number:  # only NaN differs from itself
        example = {"duration": "30s, 5m or 2d", "share": "80 (percent)"}.get(kind, "4")
        raise LocatorError(term.value_pos, f"{term.column} takes a value such as {example}")
    return number / 100 if kind == "share" else number


def _equals_as_displayed(value: Value, expected: float | None, kind: Kind) -> bool:
    """Tests for equality at the displayed precision: whole percent for shares, and whole seconds for durations."""
    if value is None or expected is None or isinstance(value, str):
        return value is None and expected is None
    if kind == "share":
        return round(value * 100) == round(expected * 100)
    return round(value / 1000) == round(expected / 1000) if kind == "duration" else value == expected


def _compare(term: Term, column: Field) -> Predicate[Any]:
    """Compiles a term with a comparison operator, such as `cpu>80` or `name=web-1`."""
    get_value = column.value
    kind = column.kind
    op = term.op
    if kind in ("text", "word", "flag"):
        if op != "=":
            raise LocatorError(
                term.pos + term.negated, f"{term.column} is not numeric; use {term.column}:value"
            )
        if kind == "flag":
            return _match(term, column)
        wanted = set(split_values(term.value.lower()))
        return lambda item, now: str(get_value(item, now) or "").lower() in wanted
    number = _parse_number(term.value, kind, term)
    if op == "=":
        return lambda item, now: _equals_as_displayed(get_value(item, now), number, kind)
    test = _COMPARISONS[op]

    def compare(item: Any, now: float) -> bool:
        value = get_value(item, now)
        return isinstance(value, (int, float)) and test(value, number)

    return compare


_COMPARISONS: dict[str, Callable[[float, float], bool]] = {
    ">": operator.gt,
    ">=": operator.ge,
    "<": operator.lt,
    "<=": operator.le,
}
