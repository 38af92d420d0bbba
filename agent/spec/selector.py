"""Selectors of nodes: `kind=compute,tag.zone=a,b`. Every term must match, with any one of its values.

The keys are `kind`, `node` (a name, or an id of 16 hex digits) and `tag.KEY`. A `*` in a value matches any text. A tag that
a node doesn't have matches no value, not even `*`. Consoles match only if a term on `kind` or `node` selects them, and
workstations only if a term on `node` names them in full. So an empty selector matches all nodes except these.

Any other text is read as a filter on the same keys, such as `kind:compute !tag.zone=a`. The word `all` selects every host.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Protocol

import msgspec

from agent.core.wildcards import matches_pattern
from discovery.errors import LocalError
from discovery.identity import id_text

if TYPE_CHECKING:
    from agent.views import locator

ALL_HOSTS = "all"
CONSOLE = "console"
MAX_TERMS = 32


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


class Term(msgspec.Struct, frozen=True):
    """One term: `key=value`, or `key=value,value`."""

    key: str
    values: tuple[str, ...]

    def matches(self, node: SelectableNode) -> bool:
        match self.key:
            case "kind":
                actual_values = [node.kind]
            case "node":
                actual_values = [node.name, id_text(node.id)]
            case _:
                actual = node.tags.get(self.key.removeprefix("tag."))
                actual_values = [] if actual is None else [actual]
        return any(matches_pattern(value, actual) for value in self.values for actual in actual_values)

    def names(self, node: int, name: str) -> bool:
        """Returns True if this is a `node=` term that lists the node's exact name or id. Wildcards don't count."""
        return self.key == "node" and not {name, id_text(node)}.isdisjoint(self.values)


class FilterTerm(Term, frozen=True):
    """A selector term in filter syntax, such as `kind:compute`. `values` is set only for exact comparisons."""

    test: Callable[[SelectableNode], bool]

    def matches(self, node: SelectableNode) -> bool:
        return self.test(node)


class _FilterRow(msgspec.Struct, frozen=True):
    """Adapts a node to the row interface that compiled filters expect."""

    node: SelectableNode
    host_ids: tuple[str, ...]


class Selector(msgspec.Struct, frozen=True):
    """The terms of a selector; all of them must match."""

    terms: tuple[Term, ...] = ()

    @property
    def is_filter(self) -> bool:
        """True if the selector uses filter syntax, such as `kind:compute`."""
        return any(isinstance(term, FilterTerm) for term in self.terms)

    @property
    def names_one_node(self) -> bool:
        """True if the selector names a single node."""
        return any(
            term.key == "node" and len(term.values) == 1 and "*" not in term.values[0] for term in self.terms
        )

    def names(self, node: int, name: str) -> bool:
        """Returns True if a term lists the node by its exact id or name."""
        return any(term.names(node, name) for term in self.terms)

    def matches(self, node: SelectableNode) -> bool:
        if node.kind == CONSOLE and not any(term.key in ("kind", "node") for term in self.terms):
            return False
        if node.workstation and not self.names(node.id, node.name):
            return False
        return all(term.matches(node) for term in self.terms)


def read_selector(text: str) -> Selector:
    """Parses a selector in comma-separated or filter syntax. Raises LocalError if the text is invalid."""
    if text.strip() == ALL_HOSTS:
        return Selector((FilterTerm(ALL_HOSTS, (), lambda node: True),))
    try:
        return _read_comma_separated(text)
    except LocalError:
        selector = _read_filter(text)
        if selector is None:
            raise
        return selector


def space_warning(text: str) -> str:
    """Returns a warning if two conditions are parsed as one, as in `kind=a tag.zone=b`; otherwise an empty string."""
    selector = read_selector(text)
    if selector.is_filter:
        return ""
    for term in selector.terms:
        if re.search(r"[\s,]!?(kind|node|tag\.[^\s=:]+)[=:]", f"{term.key}={','.join(term.values)}"):
            return (
                f"{text!r} has two conditions that are read as one; "
                'write them as "kind=compute,tag.zone=a" or as "kind:compute tag.zone:a"'
            )
    return ""


def _read_filter(text: str) -> Selector | None:
    """Parses a selector in filter syntax. Returns None unless the text has only conditions on kinds, names and tags."""
    # late: most agents never load agent.views
    from agent.views import locator
    from agent.views.row_filter import compile_filter

    name = locator.Field("text", lambda row, now: row.node.name)
    schema = {"node": name, "name": name, "kind": locator.Field("word", lambda row, now: row.node.kind)}

    def convert(term: locator.Term) -> FilterTerm:
        test: locator.Predicate[_FilterRow] | None = compile_filter(
            locator.Locator(None, (term,)), schema, lambda row: "", lambda row: row.node.tags
        )
        assert test is not None
        key = f"tag.{term.column}" if term.kind == "tag" else term.column.replace("name", "node")
        if term.negated:
            key = f"!{key}"  # Excluding some nodes doesn't ask for consoles or workstations.
        is_exact = term.kind == "compare" and term.op == "="
        values = tuple(locator.split_values(term.value)) if is_exact else ()
        return FilterTerm(key, values, lambda node: test(_FilterRow(node, (id_text(node.id),)), 0.0))

    def is_valid(term: locator.Term) -> bool:
        values = locator.split_values(term.value)
        return bool(term.column) and all(value and "=" not in value for value in values)

    try:
        parsed = locator.parse(text, ("fleet",))
        terms = _split_joined_terms(parsed)
        has_valid_terms = 0 < len(terms) <= MAX_TERMS and all(map(is_valid, terms))
        if parsed.sort or parsed.mesh or not has_valid_terms:
            return None
        return Selector(tuple(map(convert, terms)))
    except locator.LocatorError:
        return None


def _split_joined_terms(parsed: locator.Locator) -> list[locator.Term]:
    """Returns a filter's terms, after splitting any term such as `kind=a,tag.zone=b` into its conditions.

    Returns an empty list if such a combined term is negated, or uses the same key twice.
    """
    from agent.views.host_terms import joined_terms

    terms: list[locator.Term] = []
    for term in parsed.terms:
        joined = joined_terms(term)
        has_repeated_key = len({part.column for part in joined}) < len(joined)
        if joined and (term.negated or has_repeated_key):
            return []
        terms += joined or [term]
    return terms


def _read_comma_separated(text: str) -> Selector:
    if not text.strip():
        return Selector()
    if "=" not in text and any(mark in text for mark in ":<>"):
        raise LocalError(
            f"{text!r} is not a term; hosts are selected by kind, node or tag.KEY, as in kind:compute or tag.zone=a"
        )
    names = "" if "=" in text else ",".join(text.replace(",", " ").split())
    if names:
        raise LocalError(
            f'{text!r} is not a term; write it as kind=compute, tag.zone=a, or for hosts on = "node={names}"'
        )
    return Selector(_parse_terms(text))


def _parse_terms(text: str) -> tuple[Term, ...]:
    terms: dict[str, tuple[str, ...]] = {}
    key = ""
    for part in map(str.strip, text.split(",")):
        if part and key and "=" not in part:
            terms[key] += (part,)  # a further value of the previous key
            continue
        key, value = _parse_term(part)
        if key in terms:
            raise LocalError(
                f"{key}= appears twice, but every term has to match; to match either, write {key}=a,b"
            )
        terms[key] = (value,)
    if len(terms) > MAX_TERMS:
        raise LocalError(f"{len(terms)} terms; {MAX_TERMS} at most")
    return tuple(Term(key, values) for key, values in terms.items())


def _parse_term(text: str) -> tuple[str, str]:
    key, equals, value = (part.strip() for part in text.partition("="))
    if not equals or not value:
        raise LocalError(f"{text!r} is not a term; write it as kind=compute, tag.zone=a or node=web-1,web-2")
    is_tag = key.startswith("tag.") and key != "tag."
    if key not in ("kind", "node") and not is_tag:
        suggestion = f"tag.{key}" if key else "kind"
        raise LocalError(
            f"unknown key {key!r}; use kind, node or tag.KEY (did you mean {suggestion}={value}?)"
        )
    return key, value
