"""Recognises the filter terms that select hosts."""

from collections.abc import Sequence

from agent.views.filters.locator import Field, Locator, Schema, Term, split_values
from discovery.identity import KNOWN_KINDS

UNIT_COLUMNS = frozenset({"name", "daemon", "service", "subject", "target"})
"""Columns that can hold the name of a systemd unit."""
NAME_COLUMNS = frozenset(
    {"name", "daemon", "service", "subject", "node", "host", "kind", "mesh", "mount", "project", "image"}
)
"""Columns in which `*` is a wildcard. In free text, such as a command, `*` is an ordinary character."""
NODE_VIEWS = (None, "fleet", "map")
HOST_KIND = Field("word", lambda host, now: host.kind)


def host_ids(row: object) -> Sequence[str]:
    """Returns the ids of the hosts that a row belongs to. Some rows, such as meshes, belong to none."""
    return getattr(row, "host_ids", ())


def has_wildcard(term: Term) -> bool:
    return "*" in term.value and (term.kind == "tag" or term.column in NAME_COLUMNS)


def is_host_kind(term: Term, schema: Schema) -> bool:
    """Returns True if the term filters by the kind of a row's host, as in `disks kind:compute`."""
    if term.kind == "tag" or term.column != "kind" or "node" not in schema:
        return False
    if "kind" not in schema:
        return True
    # The rows have a kind of their own, such as `container`, so only the standard kinds can mean the host.
    return schema["kind"].kind == "word" and set(split_values(term.value)) <= set(KNOWN_KINDS)


def host_filter(locator: Locator, schema: Schema) -> Locator:
    """Extracts from a view's filter the conditions that select hosts, and returns them as a filter for the fleet view."""
    columns = ("node", "name", "kind", "host") if locator.view in NODE_VIEWS else ("node",)
    terms = [
        term
        for term in locator.terms
        if term.kind == "tag" or term.column in columns or is_host_kind(term, schema)
    ]
    return Locator("fleet", tuple(terms))


def needs_hosts(locator: Locator, schema: Schema) -> bool:
    """Returns True if the filter uses the tags or kind of a row's host, and therefore needs `Locator.with_hosts`."""
    if locator.view in NODE_VIEWS:
        return False
    return any(term.kind == "tag" or is_host_kind(term, schema) for term in locator.terms)
