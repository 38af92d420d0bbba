"""Lists all views by name, and parses the locators that name them."""

import functools
import importlib
import re
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, cast

from agent.protocol.lists import LISTS
from agent.views.filters import row_filter
from agent.views.filters.locator import Locator, LocatorError, parse
from agent.views.filters.row_filter import check_columns
from agent.views.tables.list_view import list_view
from agent.views.tables.tabs import TABS
from agent.views.tables.view_spec import AnyView, PolledView, ViewSpec

_DEFINITIONS = {
    "fleet": "fleet.fleet_columns:FLEET_VIEW",
    "map": "fleet.fleet_columns:MAP_VIEW",
    "meshes": "fleet.mesh_columns:MESHES_VIEW",
    "events": "events.event_columns:EVENTS_VIEW",
    "audit": "lists.audit:AUDIT_VIEW",
    "logs": "events.logs:LOGS_VIEW",
    "alerts": "lists.alerts:VIEW",
    "chains": "lists.chains:VIEW",
    "changes": "lists.changes:VIEW",
    "checks": "lists.checks:VIEW",
    "contacts": "lists.contacts:VIEW",
    "daemons": "lists.daemon_columns:VIEW",
    "disks": "lists.disks:VIEW",
    "du": "lists.du:VIEW",
    "failures": "lists.failures:VIEW",
    "hardware": "lists.hardware:VIEW",
    "images": "lists.images:VIEW",
    "jobs": "lists.jobs:VIEW",
    "operators": "lists.operators:VIEW",
    "orders": "lists.orders:VIEW",
    "patches": "lists.patches:VIEW",
    "ports": "lists.ports:VIEW",
    "processes": "lists.processes:VIEW",
    "secrets": "lists.secrets:VIEW",
    "services": "lists.services:VIEW",
    "specs": "lists.specs:VIEW",
    "timers": "lists.timers:VIEW",
    "unwatched": "lists.unwatched:VIEW",
}
"""The module of this package and the attribute that define each view."""


@functools.cache
def _load_view(name: str) -> AnyView:
    if name not in _DEFINITIONS:
        return list_view(LISTS[name])
    module, _, attribute = _DEFINITIONS[name].partition(":")
    view: AnyView = getattr(importlib.import_module(f"agent.views.{module}"), attribute)
    return view


class _LazyViews[V: AnyView](Mapping[str, V]):
    """Maps names to views, and imports each view at its first use: agents and most commands need only a few."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = dict.fromkeys(names)

    def __getitem__(self, name: str) -> V:
        if name not in self._names:
            raise KeyError(name)
        return cast("V", _load_view(name))

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


LIST_VIEWS: Mapping[str, PolledView[Any]] = _LazyViews(
    name for name, spec in LISTS.items() if spec.command_name or spec.watch
)
"""The view of each list that has a CLI command or can report problems. By default, a view shows every field."""

VIEW_SYNONYMS = {"services": "daemons"}
"""Alternative view names that are valid everywhere, including in stored locators."""
VIEWS: Mapping[str, AnyView] = _LazyViews(
    name for name in (*TABS, *_DEFINITIONS, *LIST_VIEWS) if name not in VIEW_SYNONYMS
)
VIEW_ALIASES = {
    **dict.fromkeys(("nodes", "node", "no", "hosts"), "fleet"),
    **dict.fromkeys(("ns", "namespaces", "ctx", "contexts", "mesh"), "meshes"),
    **dict.fromkeys(("pods", "po", "services", "svc", "units", "containers", "daemon", "dp"), "daemons"),
    **dict.fromkeys(("ev", "event"), "events"),
    **dict.fromkeys(("artifacts", "chain", "pv", "pvc"), "chains"),
    "log": "logs",
    "top": "processes",
}
"""Maps names from k9s and other tools to views. They are only valid in interactive input."""


def parse_locator(text: str, view: str = "fleet", *, by_title: bool = False) -> Locator:
    """Parses a view name, filter and sort order, and validates the columns. Raises LocatorError if the text is invalid.

    `view` is the default view. With `by_title`, a column may also be named by its heading, as users do when they type a
    filter. Stored filters always use the columns' keys.
    """

    def resolve(name: str | None) -> AnyView:
        name = name or view
        return VIEWS[VIEW_SYNONYMS.get(name, name)]

    locator = parse(text, {*VIEWS, *VIEW_SYNONYMS}, lambda name: resolve(name).schema)
    spec = resolve(locator.view)
    if by_title:
        locator = _with_column_keys(locator, spec)
    check_columns(locator, spec.schema)
    return Locator(spec.name, locator.terms, locator.sort, locator.mesh, locator.sort_pos)


def _with_column_keys(locator: Locator, spec: AnyView) -> Locator:
    """Replaces column headings in a filter and sort order with the columns' keys, such as `host` with `node`.

    A heading that is also the key of a column is left unchanged.
    """
    keys = {"host": "node", "hosts": "nodes", "hostname": "host"}  # the console's own headings
    for column in spec.columns:
        words = re.findall(r"\w+", column.title.lower())
        for name in ("_".join(words), *words[:1]):
            keys.setdefault(name, column.key)
    schema = spec.schema
    keys = {name: key for name, key in keys.items() if name and name not in schema and key in schema}
    terms = tuple(
        term if term.kind == "tag" else replace(term, column=keys.get(term.column, term.column))
        for term in locator.terms
    )
    sort = tuple((keys.get(name, name), descending) for name, descending in locator.sort)
    return replace(locator, terms=terms, sort=sort)


def typed_column(key: str, view: str | None) -> str:
    """Returns the name that the console shows for a column key: `host` for `node`, unless the view has a `host` column."""
    name = {"node": "host", "nodes": "hosts"}.get(key, key)
    return name if view and view in VIEWS and name not in VIEWS[view].schema else key


def typed_filter(locator: Locator) -> str:
    """Returns a locator's filter as the console shows it, and as the user can type it."""
    terms = tuple(
        term if term.kind == "tag" else replace(term, column=typed_column(term.column, locator.view))
        for term in locator.terms
    )
    return replace(locator, terms=terms).filter_text()


EVENT_KIND = re.compile(
    r"[a-z]+\.(alive|changed|crashed|dead|degraded|down|evicted|expired|failed|firing|joined|left|lost|over|ready|received"
    r"|refused|seen|sent|stale|started|state_changed|stopped|stopping|up)"
)
"""Matches words that look like event kinds, such as `node.dead`, which users mistake for view names."""


def check_first_word(text: str, aliases: Container[str] = ()) -> None:
    """Raises LocatorError if the first word of `text` looks like the name of a view, but isn't one.

    That covers event kinds such as `node.dead`, and plural names from `VIEW_ALIASES` unless the caller allows them in
    `aliases`. A quoted word is always a search term.
    """
    match = re.match(r"\s*([^\s\":<>=,]+)(?=\s|$)", text)
    word = match[1] if match else ""
    is_alias = word in VIEW_ALIASES and word.endswith("s") and word not in (*VIEWS, *VIEW_SYNONYMS)
    if EVENT_KIND.fullmatch(word) or (is_alias and word not in aliases):
        advice = f"use {VIEW_ALIASES[word]}" if is_alias else f"use {', '.join(VIEWS)}"
        raise LocatorError(text.index(word), f'no view "{word}"; {advice}')


def check_values(locator: Locator) -> None:
    """Raises LocatorError for a condition that no row of the view can ever match."""
    view = locator.view or "fleet"
    row_filter.check_values(locator, VIEWS[view].schema, VIEWS[view].values)


def parse_typed(text: str, view: str = "fleet") -> Locator:
    """Parses a view name and filter that the user has typed, accepting the names in `VIEW_ALIASES` for the view.

    Don't use this for stored text or plain filters, in which those names are search words.
    """
    first, space, rest = text.lstrip().partition(" ")
    expanded = f"{VIEW_ALIASES.get(first, first)}{space}{rest}"
    try:
        return parse_locator(expanded, view, by_title=True)
    except LocatorError as error:
        raise LocatorError(max(0, error.pos + len(text) - len(expanded)), error.text) from error


__all__ = [
    "LIST_VIEWS",
    "VIEWS",
    "VIEW_ALIASES",
    "AnyView",
    "LocatorError",
    "ViewSpec",
    "check_first_word",
    "check_values",
    "parse_locator",
    "parse_typed",
]
