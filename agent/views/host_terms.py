"""Recognises the filter terms that select hosts, including the comma-separated syntax of a spec's `on` selector."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from agent.views.locator import Field, Locator, Schema, Term, split_values
from discovery.identity import KNOWN_KINDS

UNIT_COLUMNS = frozenset({"name", "daemon", "service", "subject", "target"})
"""Columns that can hold the name of a systemd unit."""
NAME_COLUMNS = frozenset(
    {"name", "daemon", "service", "subject", "node", "host", "kind", "mesh", "mount", "project", "image"}
)
"""Columns in which `*` is a wildcard. In free text, such as a command, `*` is an ordinary character."""
NODE_VIEWS = (None, "fleet", "map")
HOST_KIND = Field("word", lambda host, now: host.kind)
_JOINED_TERM = r"(kind|node|tag\.[^=:]+)([=:])(.+)"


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


def joined_terms(term: Term) -> list[Term]:
    """Splits a term such as `node=a,b,tag.zone=c` into separate terms, as a spec's `on` selector does.

    Returns an empty list if the term's values contain no further condition.
    """
    if term.kind != "tag" and term.column not in ("kind", "node"):
        return []
    first, *others = split_values(term.value)
    terms = [replace(term, value=first, negated=False)]
    for value in others:
        match = re.fullmatch(_JOINED_TERM, value)
        if match is None:
            terms[-1] = replace(terms[-1], value=f"{terms[-1].value}\0{value}")
            continue
        column, operator, operand = match.groups()
        if column.startswith("tag."):
            terms.append(Term("tag", operand, column.removeprefix("tag."), pos=term.pos))
        else:
            terms.append(Term("compare" if operator == "=" else "match", operand, column, pos=term.pos))
    return terms if len(terms) > 1 else []


def split_joined(term: Term) -> list[Term]:
    """Splits a filter term such as `tag.zone=a,kind=compute` into its conditions.

    The result is empty if the commas can also separate plain alternatives. For example, `kind=compute,tag.zone=a`
    selects every compute node.
    """
    terms = joined_terms(term)
    if not terms:
        return []
    is_unambiguous = term.kind == "tag" or all("*" in value for value in split_values(terms[0].value))
    return terms if is_unambiguous else []


def comma_warning(locator: Locator) -> str:
    """Returns a warning if a condition after a comma has no effect, and otherwise an empty string."""
    for term in locator.terms:
        terms = joined_terms(term)
        if terms and not split_joined(term):
            ignored = Locator(None, tuple(terms[1:])).filter_text()
            corrected = Locator(None, tuple(terms)).filter_text()
            return f"`{ignored}` has no effect after a comma; separate conditions with a space: `{corrected}`"
    return ""


def host_filter(locator: Locator, schema: Schema) -> Locator:
    """Returns a filter for the fleet with only those conditions of the locator that select hosts."""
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
    return any(
        term.kind == "tag" or is_host_kind(term, schema) or split_joined(term) for term in locator.terms
    )
