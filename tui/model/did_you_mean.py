"""Suggests the nearest known word for one that matches nothing."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from difflib import get_close_matches
from typing import Any

from agent.core.lists.nodes import ListedNode
from agent.views.glyphs import STATES
from agent.views.locator import Locator, Term, split_values
from agent.views.registry import VIEWS, AnyView
from agent.views.table import Table

SIMILARITY_MIN = 0.7
"""Accepts two swapped letters in a word of four, but not `dead` for `degraded`."""


def suggest(word: str, known: Iterable[str]) -> str | None:
    """Returns the known word that is most similar; None if no word is similar enough, or if the word itself
    is known."""
    words = {each.lower(): each for each in known if each}
    if not word or word.lower() in words:
        return None
    near = get_close_matches(word.lower(), words, 1, SIMILARITY_MIN)
    return words[near[0]] if near else None


def suggest_node(word: str, rows: Iterable[ListedNode]) -> str:
    """Returns what helps if no node has the name `word`, such as `did you mean web-1?`. Empty if nothing is known."""
    plain = word.rpartition("@")[2]
    names: dict[str, str] = {}
    for row in rows:
        name = row.name
        addr = (row.addr or "").rpartition(":")[0].strip("[]")
        names |= {key.lower(): name for key in (row.host, addr, name) if key}
    if found := names.get(plain.lower()):
        return f"did you mean {found}?"
    if "," in word:
        return "separate names with spaces"
    if word.lower() in ("*", "all"):
        return "`all` selects every host, but only in commands that take several"
    if "*" in word:
        return f"a filter selects several nodes, such as node:{max(word.split('*'), key=len)}"
    near = suggest(plain, names)
    return f"did you mean {names[near]}?" if near else ""


def suggest_correction(
    spec: AnyView, documents: Iterable[Mapping[str, object]], locator: Locator
) -> str | None:
    """Returns a suggestion for a locator that finds nothing: its first unknown word, and the nearest known one."""
    table = spec.new_table()
    items = spec.select_rows(documents, Locator(spec.name))
    for at, term in enumerate(locator.terms):
        if term.negated or term.kind not in ("word", "match", "tag"):
            continue
        known = _known(table, items, term)
        if term.kind == "word" and at == 0:
            known |= {*VIEWS}
        for word in split_values(term.value):
            if not any(word.lower() in each.lower() for each in known) and (near := suggest(word, known)):
                return f"nothing matches {word!r}; did you mean {near}?"
    return None


def _known(table: Table[Any], items: list[Any], term: Term) -> set[str]:
    """Returns the values that the items have where the term searches."""
    if term.kind == "word":
        return {word for item in items for word in table.search(item).split()}
    if term.kind == "tag":
        return {value for item in items if (value := table.tags(item).get(term.column)) is not None}
    if term.column not in table.schema:
        return set()  # the kind of the rows' hosts
    states = set(STATES) if term.column == "state" else set()
    get = table.schema[term.column].value
    return states | {str(found) for item in items if (found := get(item, 0.0)) is not None}
