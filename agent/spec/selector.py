"""Selects nodes for a spec's `on` key: `all`, or a filter on `kind`, `node` and `tag.KEY`.

A console matches only if a condition asks for its kind or name, and a workstation only if `node=` has its full name or
id. So an empty selector matches all nodes except these.
"""

from __future__ import annotations  # noqa: TID251

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple, Protocol

import msgspec

from discovery.errors import LocalError
from discovery.identity import id_text
lazy from agent.views.filters.locator import (
    Field,
    Locator,
    LocatorError,
    Predicate,
    Term,
    parse,
    split_values,
)
lazy from agent.views.filters.row_filter import compile_filter

ALL_HOSTS = "all"
CONSOLE = "console"
MAX_TERMS = 32
NAME_KEYS = ("node", "name")
EXAMPLES = "kind=compute, tag.zone=a or node=web-1,web-2"


class SelectableNode(Protocol):
    """Fields of a node that selectors read."""

    @property
    def id(self) -> int: ...
    @property
    def name(self) -> str: ...
    @property
    def kind(self) -> str: ...
    @property
    def tags(self) -> Mapping[str, str]: ...
    @property
    def workstation(self) -> bool: ...


class _FilterRow(NamedTuple):
    """Adapts a node to the row interface that compiled filters expect."""

    node: SelectableNode
    host_ids: tuple[str, ...]


class Selector(msgspec.Struct, frozen=True):
    test: Predicate[_FilterRow] | None = None
    named: frozenset[str] = frozenset()
    """The values of its `node=` conditions."""
    names_one_node: bool = False
    admits_consoles: bool = False

    def names(self, node: int, name: str) -> bool:
        """Returns True if this selector explicitly lists the node by its id or name. Wildcards don't count."""
        return name in self.named or id_text(node) in self.named

    def matches(self, node: SelectableNode) -> bool:
        if node.kind == CONSOLE and not self.admits_consoles:
            return False
        if node.workstation and not self.names(node.id, node.name):
            return False
        return self.test is None or self.test(_FilterRow(node, (id_text(node.id),)), 0.0)


@lru_cache(maxsize=1024)
def read_selector(text: str) -> Selector:
    """Parses a selector. Raises LocalError if the text is invalid."""
    if text.strip() in ("", ALL_HOSTS):
        return Selector()
    name = Field("text", lambda row, now: row.node.name)
    schema = {"node": name, "name": name, "kind": Field("word", lambda row, now: row.node.kind)}
    try:
        parsed = parse(text, (ALL_HOSTS, "fleet"), lambda view: schema)
        if parsed.sort or parsed.mesh or not parsed.terms:
            raise LocalError(f"{text!r} is not a condition; write it as {EXAMPLES}")
        _check_terms(text, parsed.terms)
        test = compile_filter(Locator(terms=parsed.terms), schema, lambda row: "", _tags_of)
    except LocatorError as error:
        raise LocalError(f"{text!r}: {error.text}; write it as {EXAMPLES}") from error

    # Excluding some nodes doesn't ask for consoles or workstations.
    wanted = [term for term in parsed.terms if not term.negated and term.kind != "tag"]
    name_lists = [
        split_values(term.value.lower())
        for term in wanted
        if term.kind == "compare" and term.column in NAME_KEYS
    ]
    return Selector(
        test,
        named=frozenset(value for values in name_lists for value in values),
        names_one_node=any(len(values) == 1 and "*" not in values[0] for values in name_lists),
        admits_consoles=bool(wanted),
    )


def _tags_of(row: _FilterRow) -> Mapping[str, str]:
    return row.node.tags


def require_selector(text: str) -> None:
    """Raises LocalError if a host selector is invalid or empty. Use it where hosts must be chosen explicitly."""
    if not text.strip():
        raise LocalError('empty; write "all" for all hosts')
    read_selector(text)


def _check_terms(text: str, terms: Sequence[Term]) -> None:
    """Raises LocalError unless all terms are conditions on a node's kind, name or tags."""
    if len(terms) > MAX_TERMS:
        raise LocalError(f"{len(terms)} conditions; {MAX_TERMS} at most")
    if all(term.kind == "word" for term in terms):
        names = ",".join(text.replace(",", " ").split())
        raise LocalError(
            f'{text!r} is not a condition; write it as kind=compute, tag.zone=a, or for hosts on = "node={names}"'
        )
    keys = set()
    for term in terms:
        key = f"tag.{term.column}" if term.kind == "tag" else term.column
        values = split_values(term.value)
        if not key:
            raise LocalError(
                f'{term.value!r} is not a condition; separate values with commas, and quote spaces: tag.site="New York"'
            )
        if term.kind != "tag" and key not in ("kind", *NAME_KEYS):
            raise LocalError(
                f"unknown key {key!r}; use kind, node or tag.KEY (did you mean tag.{key}={values[0]}?)"
            )
        if not all(values):
            raise LocalError(f"{key} has an empty value; write it as {EXAMPLES}")
        continues_list = text[: term.pos].rstrip().endswith(",") and not term.negated
        if continues_list and key in keys:
            raise LocalError(
                f"{key}= appears twice, but every condition has to match; to match either, write {key}=a,b"
            )
        keys.add(key)
