"""Describes which hosts each alert rule applies to. Pure."""

from collections.abc import Iterable, Iterator, Sequence

from agent.spec.alert_rules import excerpt, with_view
from agent.spec.spec_file import AlertSpec
from agent.views.filters.host_terms import NODE_VIEWS, host_filter
from agent.views.filters.locator import Locator, LocatorError
from agent.views.registry import VIEWS, parse_locator
from discovery.wording import counted, some_names
lazy from agent.protocol.api.lists import Row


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
            yield f"! alert {name}: no host matches `{excerpt(hosts.filter_text())}`; `qd nodes` lists them"


def _conditions(alerts: Iterable[AlertSpec]) -> Iterator[tuple[str, Locator]]:
    for alert in alerts:
        if not alert.enabled or alert.when is None:
            continue
        try:
            yield alert.name, parse_locator(with_view(alert.when))
        except LocatorError:
            continue  # validating the spec reports this
