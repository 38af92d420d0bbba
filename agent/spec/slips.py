"""Finds what a valid spec most likely doesn't mean: a unit that is searched for as a word, a schedule with seconds. Pure.

The parser takes all of this, because a spec that is stored keeps its meaning.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from agent.spec.alert_rules import printable, with_view
from agent.spec.schedule import has_seconds, times_a_day
from agent.spec.spec_file import AlertSpec, ChainSpec, CheckSpec, FleetSpec, PatchSpec
from agent.views.host_terms import comma_warning
from agent.views.locator import FIGURE_KINDS, Term
from agent.views.registry import VIEWS, LocatorError, parse_locator

Entry = AlertSpec | ChainSpec | CheckSpec | PatchSpec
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
_FIGURE = re.compile(r"[0-9]+(\.[0-9]*)?")
_UNIT = re.compile(
    r"%|percent|b|[kmgt](i?b)?(/s)?|ms|[shdwy]"
    r"|((kilo|mega|giga|tera)?byte|(milli)?sec(ond)?|min(ute)?|hr|hour|day|week|month|year)s?"
)


class Slip(NamedTuple):
    entry: Entry
    text: str
    is_grave: bool = False
    """True if the entry can't do what it was written for."""


def find_slips(spec: FleetSpec) -> Iterator[Slip]:
    for alert in (alert for alert in spec.alert if alert.enabled):
        for why, is_grave in _slips_in_when(alert.when or ""):
            yield Slip(alert, f"alert {alert.name}: `when`: {why}", is_grave)
    for entry in spec.patch:
        if has_seconds(entry.schedule) and (times := times_a_day(entry.schedule)) > 1:
            why = f"{SIX_FIELDS}, and the window opens {times} times a day; {FIVE_FIELDS}"
            yield Slip(entry, f"patch {entry.name}: `schedule`: {why}", is_grave=True)
    for check in spec.check:
        if has_seconds(str(check.heartbeat)):
            yield Slip(check, f"check {check.name}: `heartbeat`: {SIX_FIELDS}; {FIVE_FIELDS}")
        if check.pause is not None and has_seconds(check.pause.schedule):
            yield Slip(check, f"check {check.name}: `pause.schedule`: {SIX_FIELDS}; {FIVE_FIELDS}")
        if check.pause is not None and _lacks_unit(value := str(check.pause.for_)):
            yield Slip(check, f"check {check.name}: `pause.for`: {_in_seconds(value)}")
    for table, keys in TIME_KEYS.items():
        for each, key in ((each, key) for each in getattr(spec, table) for key in keys):
            if _lacks_unit(value := str(getattr(each, key))):
                yield Slip(each, f"{table} {each.name}: `{key.rstrip('_')}`: {_in_seconds(value)}")


def _slips_in_when(when: str) -> Iterator[tuple[str, bool]]:
    """Yields `why; what to do` for each slip in a condition, and True if it is grave."""
    try:
        locator = parse_locator(when := with_view(when))
    except LocatorError:
        return
    schema = VIEWS[locator.view or "fleet"].schema
    warning = comma_warning(locator)
    if warning:
        yield warning, False
    for before, term in pairwise((Term("word", ""), *locator.terms)):
        kind = schema[term.column].kind if term.kind != "tag" and term.column in schema else None
        if term.kind == "word" and not term.negated and when[term.value_pos] != '"':
            searched = f"`{printable(term.value)}` would be searched for as a word"
            is_figure = before.column in schema and schema[before.column].kind in FIGURE_KINDS
            if cure := JOINING_WORDS.get(term.value.lower()):
                yield f"{searched}; {cure}", True
            elif _UNIT.fullmatch(term.value.lower()) and (is_figure or _FIGURE.fullmatch(before.value)):
                yield f"{searched}; write the unit without a space, as in 10G, 30d or 5m", True
        elif kind == "duration" and _lacks_unit(term.value):
            yield f"{term.column}: {_in_seconds(term.value)}", False
        elif kind == "number" and term.column in SIZE_COLUMNS and _lacks_unit(term.value):
            yield f"{term.column}: {term.value} means {term.value} bytes; add a unit: K, M, G or T", False


def _lacks_unit(value: str) -> bool:
    return bool(_FIGURE.fullmatch(value)) and float(value) > 0


def _in_seconds(value: str) -> str:
    return f"{value} means {value} seconds; add a unit: s, m, h or d"
