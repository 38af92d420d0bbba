"""Describes which hosts each alert rule applies to, and finds rules whose meaning changed after 0.5.0. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from agent.spec.alert_rules import printable, with_view
from agent.spec.spec_file import AlertSpec
from agent.views.host_terms import NODE_VIEWS, UNIT_COLUMNS, host_filter, reinterpreted_terms
from agent.views.locator import Locator, LocatorError, split_values
from agent.views.registry import VIEWS, parse_locator
from discovery.wording import counted, some_names

if TYPE_CHECKING:
    from agent.core.api.lists import Row


def coverage_lines(alerts: Iterable[AlertSpec], nodes: Sequence[Row]) -> Iterator[str]:
    """Yields lines for `qd apply` that say which hosts each alert rule covers.

    An example is `alert full covers disks of all hosts`. Warnings, such as for a rule that matches no host, begin with
    `!`.
    """
    for name, locator in _conditions(alerts):
        view = VIEWS[locator.view or "fleet"]
        hosts = host_filter(locator, view.schema)
        if "node" not in view.schema:
            if hosts.terms:
                yield f"! alert {name}: {view.name} belong to no host, and so have no tags; remove that condition"
            continue
        rows_of = "" if view.name in NODE_VIEWS else f"{view.title.lower()} of "
        if not hosts.terms:
            yield f"alert {name} covers {rows_of}all hosts"
            continue
        names = sorted(row.name for row in VIEWS["fleet"].select_rows(nodes, hosts))
        if names:
            yield f"alert {name} covers {rows_of}{counted(len(names), 'host')}: {some_names(names)}"
        else:
            yield f"! alert {name}: no host matches `{printable(hosts.filter_text())}`; `qd nodes` lists them"


def changed_coverage(alerts: Iterable[AlertSpec], daemons: Container[str]) -> Iterator[str]:
    """Yields a warning for each alert rule whose condition may match different rows than in version 0.5.0.

    `daemons` has the names of the spec's daemons. A term that only names such daemons isn't reported.
    """
    for name, locator in _conditions(alerts):
        terms = []
        for term in reinterpreted_terms(locator, VIEWS[locator.view or "fleet"].schema):
            is_name = term.kind != "tag" and term.column in UNIT_COLUMNS
            names_daemons = is_name and all(value in daemons for value in split_values(term.value))
            if not names_daemons:
                terms.append(term)
        if terms:
            text = printable(Locator(None, tuple(terms)).filter_text())
            yield f"{name}: the coverage of `{text}` has changed in version 0.6.0"


def _conditions(alerts: Iterable[AlertSpec]) -> Iterator[tuple[str, Locator]]:
    for alert in alerts:
        if not alert.enabled or alert.when is None:
            continue
        try:
            yield alert.name, parse_locator(with_view(alert.when))
        except LocatorError:
            continue  # validating the spec reports this
