"""Finds likely mistakes in a valid spec, such as a duration without a unit or a cron schedule with six fields. Pure.

The parser accepts these, because a spec that is already stored must keep its meaning.
"""

import re
from collections.abc import Iterator
from itertools import pairwise, product
from typing import NamedTuple

from agent.spec.alert_rules import excerpt, with_view
from agent.spec.schedule import has_seconds, times_a_day
from agent.spec.spec_file import AlertSpec, ChainSpec, CheckSpec, FleetSpec, PatchSpec
from agent.views.filters.locator import NUMERIC_KINDS, Schema, Term
from agent.views.registry import VIEWS, LocatorError, parse_locator

type Entry = AlertSpec | ChainSpec | CheckSpec | PatchSpec
TIME_KEYS = {
    "alert": ("for_", "again"),
    "chain": ("keep_for",),
    "check": ("every", "timeout", "heartbeat", "grace"),
    "patch": ("window", "settle"),
}
SIZE_COLUMNS = frozenset({"free", "size", "mem", "net_in", "net_out", "read", "write"})
"""Columns whose numbers are bytes."""
JOINING_WORDS = {
    **dict.fromkeys(("and", "&&"), "all conditions have to match anyway, so leave it out"),
    **dict.fromkeys(("or", "||"), "write values with commas, as in state:full,hanging, or make two alerts"),
}
SIX_FIELDS = "it has six fields, so the first one is seconds"
FIVE_FIELDS = "a crontab has five: minute, hour, day, month and weekday"
_NUMBER = re.compile(r"[0-9]+(\.[0-9]*)?")
_UNIT = re.compile(
    r"%|percent|b|[kmgt](i?b)?(/s)?|ms|[shdwy]"
    r"|((kilo|mega|giga|tera)?byte|(milli)?sec(ond)?|min(ute)?|hr|hour|day|week|month|year)s?"
)


class LintFinding(NamedTuple):
    """A likely mistake in one spec entry, with the message to show."""

    entry: Entry
    text: str
    is_error: bool = False
    """True if the mistake keeps the entry from working as intended; False if it only deserves a warning."""


def lint_spec(spec: FleetSpec) -> Iterator[LintFinding]:
    for alert in spec.alert:
        if alert.enabled:
            for message, is_error in _lint_condition(alert.when or ""):
                yield LintFinding(alert, f"alert {alert.name}: `when`: {message}", is_error)
    for patch in spec.patch:
        if has_seconds(patch.schedule) and (times := times_a_day(patch.schedule)) > 1:
            message = f"{SIX_FIELDS}, and the window opens {times} times a day; {FIVE_FIELDS}"
            yield LintFinding(patch, f"patch {patch.name}: `schedule`: {message}", is_error=True)
    for check in spec.check:
        yield from _lint_check(check)
    yield from _lint_durations(spec)


def _lint_durations(spec: FleetSpec) -> Iterator[LintFinding]:
    for table, keys in TIME_KEYS.items():
        for entry, key in product(getattr(spec, table), keys):
            value = str(getattr(entry, key))
            if _lacks_unit(value):
                label = f"{table} {entry.name}: `{key.rstrip('_')}`"
                yield LintFinding(entry, f"{label}: {_seconds_warning(value)}")


def _lint_check(check: CheckSpec) -> Iterator[LintFinding]:
    if has_seconds(str(check.heartbeat)):
        yield LintFinding(check, f"check {check.name}: `heartbeat`: {SIX_FIELDS}; {FIVE_FIELDS}")
    if check.pause is None:
        return
    if has_seconds(check.pause.schedule):
        yield LintFinding(check, f"check {check.name}: `pause.schedule`: {SIX_FIELDS}; {FIVE_FIELDS}")
    duration = str(check.pause.for_)
    if _lacks_unit(duration):
        yield LintFinding(check, f"check {check.name}: `pause.for`: {_seconds_warning(duration)}")


def _lint_condition(when: str) -> Iterator[tuple[str, bool]]:
    """Yields (message, is_error) for each likely mistake in an alert's condition."""
    when = with_view(when)
    try:
        locator = parse_locator(when)
    except LocatorError:
        return  # validating the spec reports this
    schema = VIEWS[locator.view or "fleet"].schema
    placeholder = Term("word", "")  # precedes the first term
    for previous, term in pairwise((placeholder, *locator.terms)):
        # A quoted or negated word is taken as an intended search.
        is_bare_word = term.kind == "word" and not term.negated and when[term.value_pos] != '"'
        if is_bare_word:
            if fix := _fix_for_word(term.value.lower(), previous, schema):
                yield f"`{excerpt(term.value)}` would be searched for as a word; {fix}", True
        elif warning := _missing_unit_warning(term, schema):
            yield warning, False


def _fix_for_word(word: str, previous: Term, schema: Schema) -> str:
    """Returns advice if a search word is really an operator such as `and`, or a detached unit as in `10 GB`."""
    if word in JOINING_WORDS:
        return JOINING_WORDS[word]
    follows_metric = previous.column in schema and schema[previous.column].kind in NUMERIC_KINDS
    if _UNIT.fullmatch(word) and (follows_metric or _NUMBER.fullmatch(previous.value)):
        return "write the unit without a space, as in 10G, 30d or 5m"
    return ""


def _missing_unit_warning(term: Term, schema: Schema) -> str:
    """Returns a warning if a term compares a duration or size with a plain number; otherwise an empty string."""
    if term.kind == "tag" or term.column not in schema or not _lacks_unit(term.value):
        return ""
    kind = schema[term.column].kind
    if kind == "duration":
        return f"{term.column}: {_seconds_warning(term.value)}"
    if kind == "number" and term.column in SIZE_COLUMNS:
        return f"{term.column}: {term.value} means {term.value} bytes; add a unit: K, M, G or T"
    return ""


def _lacks_unit(value: str) -> bool:
    return bool(_NUMBER.fullmatch(value)) and float(value) > 0


def _seconds_warning(value: str) -> str:
    return f"{value} means {value} seconds; add a unit: s, m, h or d"
