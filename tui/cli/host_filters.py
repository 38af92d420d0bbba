"""Fetches the host data that a filter needs, and refuses a change whose filter has a misspelt exclusion."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from agent.views.filters.host_terms import needs_hosts
from agent.views.filters.locator import Locator, LocatorError, Schema, Term, split_values
from agent.views.fleet.node_row import NodeRow
from agent.views.registry import VIEWS, check_values
from tui.client.all_nodes import all_nodes
from tui.exit_codes import USAGE, Fail
from tui.model.user_input.did_you_mean import suggest
from tui.ops.scope import Scope
lazy from tui.ops.sender import TargetResolver


async def with_hosts(scope: Scope, locator: Locator, schema: Schema) -> Locator:
    """Fetches the host data that the filter `locator` needs, and returns the filter with that data attached.

    Only conditions on the tags or kind of a row's host need the data. Other filters are returned unchanged.
    """
    if not needs_hosts(locator, schema):
        return locator
    async with await scope.attach() as client:
        response = await all_nodes(client, scope.mesh or locator.mesh)
    hosts = {row["id"]: NodeRow(row, 0.0) for row in response["rows"]}
    return locator.with_hosts(hosts.get)


async def refuse_unknown_exclusions(resolver: TargetResolver, verb: str, locator: Locator) -> None:
    """Raises a usage error if an exclusion such as `!web-1` looks misspelt, because the host would then be selected."""
    exclusions = [
        replace(term, negated=False, value=value)
        for term in locator.terms
        if term.negated
        for value in split_values(term.value)
    ]
    if not exclusions:
        return
    rows = (await all_nodes(await resolver.primary_client()))["rows"]
    hosts = [NodeRow(row, 0.0) for row in rows]
    for term in exclusions:
        excluded = Locator("fleet", (term,))
        mistake = "" if VIEWS["fleet"].select_rows(rows, excluded) else _mistake_in(term, hosts)
        if mistake:
            raise Fail(USAGE, f"{verb}: the filter excludes {term.value!r}, but {mistake}")


def _mistake_in(term: Term, hosts: Sequence[NodeRow]) -> str:
    """Explains the typo in a filter term that matches no host. Empty if the term is plausible, such as `state:dead`."""
    if term.kind == "word" or term.column in ("node", "name"):
        return "no host has that name; correct or remove it"
    if term.kind == "tag":
        keys = {key for host in hosts for key in host.tags}
        if term.column not in keys:
            key = _similar(term.column, keys)
            return key and f"no host has the tag {term.column}; did you mean tag.{key}?"
        value = _similar(term.value, {host.tags.get(term.column, "") for host in hosts})
        return value and f"no host has that tag; did you mean tag.{term.column}={value}?"
    try:
        check_values(Locator("fleet", (term,)))
    except LocatorError as error:
        return error.text
    return ""


def _similar(word: str, choices: Collection[str]) -> str:
    same_letters = (choice for choice in choices if choice.lower() == word.lower())
    return next(same_letters, None) or suggest(word, choices) or ""
