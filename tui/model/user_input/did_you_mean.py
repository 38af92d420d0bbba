"""Suggests the nearest known word for one that matches nothing."""

from collections.abc import Iterable
from difflib import get_close_matches
from typing import Any

from agent.protocol.lists.list_spec import AnyRow
from agent.protocol.lists.nodes import ListedNode
from agent.views.drawing.glyphs import STATES
from agent.views.filters.locator import Locator, Term, split_values
from agent.views.registry import VIEWS, AnyView
from agent.views.tables.table import Table

SIMILARITY_MIN = 0.7
"""Accepts two swapped letters in a word of four, but not `dead` for `degraded`."""


def suggest(word: str, choices: Iterable[str]) -> str | None:
    """Returns the choice that is most similar to `word`; None if none is similar enough, or if `word` is a choice."""
    by_lower_case = {each.lower(): each for each in choices if each}
    if not word or word.lower() in by_lower_case:
        return None
    similar = get_close_matches(word.lower(), by_lower_case, 1, SIMILARITY_MIN)
    return by_lower_case[similar[0]] if similar else None


def suggest_node(word: str, rows: Iterable[ListedNode]) -> str:
    """Returns a hint for an unknown node name, such as `did you mean web-1?`; empty if there is no useful hint."""
    host_part = word.rpartition("@")[2]
    names: dict[str, str] = {}
    for row in rows:
        name = row.name
        addr = (row.addr or "").rpartition(":")[0].strip("[]")
        names |= {key.lower(): name for key in (row.host, addr, name) if key}
    exact_match = names.get(host_part.lower())
    if exact_match:
        return f"did you mean {exact_match}?"
    if "," in word:
        return "separate names with spaces"
    if word.lower() in ("*", "all"):
        return "`all` selects every host, but only in commands that take several"
    if "*" in word:
        return f"a filter selects several nodes, such as node:{max(word.split('*'), key=len)}"
    similar = suggest(host_part, names)
    return f"did you mean {names[similar]}?" if similar else ""


def suggest_correction(spec: AnyView, documents: Iterable[AnyRow], locator: Locator) -> str | None:
    """Returns a "did you mean" hint for a filter that matches no rows; None if no known word is similar."""
    table = spec.new_table()
    items = spec.select_rows(documents, Locator(spec.name))
    for index, term in enumerate(locator.terms):
        if term.negated or term.kind not in ("word", "match", "tag"):
            continue
        choices = _matchable_values(table, items, term)
        if term.kind == "word" and index == 0:
            choices |= {*VIEWS}
        for word in split_values(term.value):
            if any(word.lower() in choice.lower() for choice in choices):
                continue
            similar = suggest(word, choices)
            if similar:
                return f"nothing matches {word!r}; did you mean {similar}?"
    return None


def _matchable_values(table: Table[Any], items: list[Any], term: Term) -> set[str]:
    """Returns the values in `items` that a filter term could match, as candidates for a "did you mean" hint.

    A term is a plain search word, or tests a tag or a column. `term.column` names that tag or column.
    """
    if term.kind == "word":
        return {word for item in items for word in table.search(item).split()}
    if term.kind == "tag":
        tag_values = (table.tags(item).get(term.column) for item in items)
        return {value for value in tag_values if value is not None}
    if term.column not in table.schema:
        return set()  # The term filters by the kind of host, which isn't a column.
    states = set(STATES) if term.column == "state" else set()
    values = (table.schema[term.column].value(item, 0.0) for item in items)
    return states | {str(value) for value in values if value is not None}
