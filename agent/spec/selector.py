"""Selectors of nodes: `kind=compute,tag.zone=a,b`. Every term must match, with any one of its values.

The keys are `kind`, `node` (a name, or an id of 16 hex digits) and `tag.KEY`. A `*` in a value matches any text. A tag that
a node doesn't have matches no value, not even `*`. Consoles match only if a term on `kind` or `node` asks for them, and
workstations only if a term on `node` names them in full. So an empty selector matches all nodes except these.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import msgspec

from discovery.errors import LocalError
from discovery.identity import id_text

CONSOLE = "console"
MAX_TERMS = 32


class Matched(Protocol):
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

    def matches(self, node: Matched) -> bool:
        match self.key:
            case "kind":
                words = [node.kind]
            case "node":
                words = [node.name, id_text(node.id)]
            case _:
                word = node.tags.get(self.key.removeprefix("tag."))
                words = [] if word is None else [word]
        return any(_matches_pattern(value, word) for value in self.values for word in words)

    def names(self, node: Matched) -> bool:
        """Returns True if the term has the name or the id of the node, without `*`."""
        return self.key == "node" and not {node.name, id_text(node.id)}.isdisjoint(self.values)


class Selector(msgspec.Struct, frozen=True):
    """The terms of a selector; all of them must match."""

    terms: tuple[Term, ...] = ()

    @property
    def names_one_node(self) -> bool:
        """True if the selector names a single node."""
        return any(
            term.key == "node" and len(term.values) == 1 and "*" not in term.values[0] for term in self.terms
        )

    def matches(self, node: Matched) -> bool:
        if node.kind == CONSOLE and not any(term.key in ("kind", "node") for term in self.terms):
            return False
        if node.workstation and not any(term.names(node) for term in self.terms):
            return False
        return all(term.matches(node) for term in self.terms)


def read_selector(text: str) -> Selector:
    """Parses a selector; raises LocalError(`why; what to do`) if `text` is none."""
    if not text.strip():
        return Selector()
    if "=" not in text and (names := ",".join(text.replace(",", " ").split())):
        raise LocalError(
            f'{text!r} is not a term; write it as kind=compute, tag.zone=a, or for hosts on = "node={names}"'
        )
    terms: dict[str, tuple[str, ...]] = {}
    key = ""
    for part in (part.strip() for part in text.split(",")):
        if part and key and "=" not in part:
            terms[key] += (part,)
            continue
        key, value = _term(part)
        if key in terms:
            raise LocalError(
                f"{key}= appears twice, but every term has to match; to match either, write {key}=a,b"
            )
        terms[key] = (value,)
    if len(terms) > MAX_TERMS:
        raise LocalError(f"{len(terms)} terms; {MAX_TERMS} at most")
    return Selector(tuple(Term(key, values) for key, values in terms.items()))


def _term(text: str) -> tuple[str, str]:
    key, equals, value = (part.strip() for part in text.partition("="))
    if not equals or not value:
        raise LocalError(f"{text!r} is not a term; write it as kind=compute, tag.zone=a or node=web-1,web-2")
    if key not in ("kind", "node") and not (key.startswith("tag.") and len(key) > 4):
        near = f"tag.{key}" if key else "kind"
        raise LocalError(f"no key {key!r}; use kind, node or tag.KEY (did you mean {near}={value}?)")
    return key, value


def _matches_pattern(pattern: str, word: str) -> bool:
    first, *others = pattern.split("*")
    if not others:
        return pattern == word
    last = others.pop()
    if not word.startswith(first) or not word.endswith(last) or len(word) < len(first) + len(last):
        return False
    at, end = len(first), len(word) - len(last)
    for part in others:
        found = word.find(part, at, end)
        if found < 0:
            return False
        at = found + len(part)
    return True
