"""Splits a list command's arguments into host selectors and row filters, and compiles the filters to predicates."""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import click

from agent.protocol.lists.config import CONFIG
from agent.text.formatting import finite_number
from agent.views.filters.host_terms import needs_hosts
from agent.views.filters.locator import Locator, LocatorError, parse
from agent.views.filters.row_filter import check_columns, check_values, compile_filter
from agent.views.registry import VIEWS, AnyView
from agent.views.tables.list_view import list_view
from tui.cli.host_filters import with_hosts
from tui.cli.row_selection import HostsOf, ListArguments, RowSelection
from tui.cli.targets import is_term, select_for_reading
from tui.client.all_nodes import all_nodes
from tui.client.dial.reconnect import retry_on_lost_link
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice

logger = logging.getLogger(__name__)

type RowTest = Callable[[Mapping[str, Any]], bool]


@retry_on_lost_link
async def select_rows(
    scope: Scope, declared: ListArguments, words: Sequence[str], since_ms: int | None
) -> RowSelection:
    """Converts the arguments of a list command, such as `qd disks`, to the hosts to query and filters for rows.

    `words` has host names and conditions such as `state:failed`. `since_ms` filters the rows by time. Raises a usage
    error for a condition that is valid neither for hosts nor for the list's rows.
    """
    view = list_view(CONFIG) if declared.view == CONFIG.name else VIEWS[declared.view]
    words = _without_sorting(view, words)
    terms = [word for word in words if is_term(word) and not declared.is_own_word(word)]
    row_terms = await _row_terms(scope, declared, view, terms)
    hosts = tuple(word for word in words if word not in row_terms)
    tests: list[RowTest] = []
    if row_terms:
        tests.append(await _filter_test(scope, view, row_terms))
    if since_ms is not None:
        tests.append(_since_test(declared.time_key, since_ms))
    if hosts and declared.hosts_of is not None:
        tests.append(await _host_test(scope, hosts, declared.hosts_of))
        hosts = ()
    return RowSelection(hosts, tuple(tests), since_ms, declared.noun or declared.view)


def _without_sorting(view: AnyView, words: Sequence[str]) -> list[str]:
    """Removes `sort:` arguments with a notice. They are not an error, because they select nothing."""
    sorting = [word for word in words if word.startswith("sort:") and " " not in word]
    if sorting:
        print_notice(
            f"`qd {_command_name()}` has a fixed order; `qd view '{view.name} {' '.join(sorting)}'` sorts"
        )
    return [word for word in words if word not in sorting]


async def _row_terms(scope: Scope, declared: ListArguments, view: AnyView, terms: Sequence[str]) -> list[str]:
    """Returns the filter terms that apply to the rows of a list, as opposed to selecting its hosts.

    Each term is parsed twice: against the list's columns, and against the columns of the host table. A term that fits
    neither raises a usage error. A term that fits both filters rows, unless the list's arguments select the hosts to
    query.
    """
    row_terms = []
    host_attributes = []
    prefers_hosts = declared.hosts_of is None and not declared.prefers_rows
    for term in terms:
        locator = _parse_for(view, term)
        host_locator = _parse_for(VIEWS["fleet"], term)
        if isinstance(locator, LocatorError):
            if isinstance(host_locator, LocatorError):
                raise Fail(USAGE, f"{_command_name()} {term}: {locator.text}; see `qd view --help`")
            logger.debug("%s selects hosts: the rows can't match it", term)
        elif isinstance(host_locator, LocatorError):
            row_terms.append(term)
        elif needs_hosts(locator, view.schema):
            host_attributes.append(term)  # a condition on the tags or kind of the row's host
        elif prefers_hosts and _names_hosts(locator):
            logger.debug("%s selects hosts by their name or mesh", term)
        elif prefers_hosts and await _matches_a_host(scope, host_locator):
            if not scope.json:
                print_notice(f"`{term}` selects hosts here; `qd view '{view.name} {term}'` filters the rows")
        else:
            row_terms.append(term)
    if row_terms and not prefers_hosts:
        # Alone, conditions on tags or kind select hosts. With other row terms they filter rows, as in `qd view`.
        row_terms += host_attributes
    return row_terms


def _command_name() -> str:
    return str(click.get_current_context().info_name)


def _parse_for(view: AnyView, text: str) -> Locator | LocatorError:
    """Parses `text` as a filter on the columns of `view`. Returns, rather than raises, any LocatorError."""
    try:
        parsed = parse(text)
        if parsed.sort and view.name != "fleet":
            raise LocatorError(0, "only `qd view` sorts")
        locator = Locator(view.name, parsed.terms, mesh=parsed.mesh)
        check_columns(locator, view.schema)
        check_values(locator, view.schema, view.values)
    except LocatorError as error:
        return error
    return locator


def _names_hosts(locator: Locator) -> bool:
    return all(term.column in ("node", "mesh") for term in locator.terms)


async def _matches_a_host(scope: Scope, locator: Locator) -> bool:
    async with await scope.attach() as client:
        response = await all_nodes(client, scope.mesh, away=False)
    return bool(VIEWS["fleet"].select_rows(response["rows"], locator))


async def _filter_test(scope: Scope, view: AnyView, terms: Sequence[str]) -> RowTest:
    locator = _parse_for(view, " ".join(terms))
    if isinstance(locator, LocatorError):
        raise Fail(USAGE, f"{_command_name()} {' '.join(terms)}: {locator.text}; see `qd view --help`")
    locator = await with_hosts(scope, locator, view.schema)
    matches = compile_filter(locator, view.schema, lambda item: item.search, view.tags)
    return lambda row: matches is None or any(matches(item, 0.0) for item in view.items([row], 0.0))


def _since_test(time_key: str, since_ms: int) -> RowTest:
    now_ms = time.time() * 1000

    def is_recent(row: Mapping[str, Any]) -> bool:
        value = finite_number(row.get(time_key))
        if value is None:
            return False
        at_ms = value if time_key.endswith("at_ms") else now_ms - value
        return at_ms >= since_ms

    return is_recent


async def _host_test(scope: Scope, words: Sequence[str], hosts_of: HostsOf) -> RowTest:
    async with scope.resolver() as resolver:
        hosts = await select_for_reading(resolver, words, scope.mesh, None, gone_too=True)
    ids = {host.id for host in hosts}
    names = {(mesh, host.name) for host in hosts for mesh in (host.mesh, None)}
    meshes = {None, *(host.mesh for host in hosts)}  # some lists have no `mesh` column

    def belongs_to_a_host(row: Mapping[str, Any]) -> bool:
        mesh = row.get("mesh")
        row_hosts = hosts_of(row)
        if row_hosts is None:
            return mesh in meshes
        return any(str(host) in ids or (mesh, str(host)) in names for host in row_hosts)

    return belongs_to_a_host
