"""The declaration of a list command's arguments, and the selection of hosts and rows that results from them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from tui.cli.common import print_json, print_text
from tui.ops.scope import Scope, print_notice

Row = TypeVar("Row", bound=Mapping[str, Any])
HostsOf = Callable[[Mapping[str, Any]], Iterable[object] | None]
"""Returns the ids or names of the hosts that a row belongs to, or None for a row that concerns its whole mesh."""


def own_node(row: Mapping[str, Any]) -> list[object]:
    return [row.get("node_id"), row.get("node")]


def whole_mesh(row: Mapping[str, Any]) -> None:
    """Marks the rows of a list that is the same for all hosts of a mesh."""


@dataclass(frozen=True)
class ListArguments:
    """Declares how the words of a list command select rows."""

    view: str
    """The view whose columns a filter can use."""
    hosts_of: HostsOf | None = None
    """None if the command sends its request only to the selected hosts."""
    time_key: str = ""
    """The key that `--since` compares: a time if it ends in `at_ms`, and otherwise an age."""
    default_since: str | None = None
    prefers_rows: bool = False
    """True if a condition that fits both hosts and rows filters the rows, although the request names hosts."""
    noun: str = ""
    """The word for several rows, if that isn't the name of the view."""
    is_own_word: Callable[[str], bool] = lambda word: False
    """Returns True for a word that looks like a condition, but that the command reads by itself among the hosts."""


@dataclass(frozen=True)
class RowSelection:
    """The hosts and rows that the words of a list command select."""

    hosts: tuple[str, ...] = ()
    """The words that select the hosts to ask."""
    tests: tuple[Callable[[Mapping[str, Any]], bool], ...] = ()
    since_ms: int | None = None
    noun: str = "rows"

    @property
    def is_filtered(self) -> bool:
        return bool(self.tests)

    def keep(self, rows: Iterable[Row]) -> list[Row]:
        """Returns the selected rows, in their order."""
        return [row for row in rows if all(test(row) for test in self.tests)]

    def print_if_none_match(self, scope: Scope, rows: Sequence[Mapping[str, Any]]) -> bool:
        """Returns True, after printing how many rows there are, if the filter excludes all of them."""
        if not rows or any(all(test(row) for test in self.tests) for row in rows):
            return False
        noun = self.noun if len(rows) > 1 else "row"
        text = f"none of {len(rows)} {noun} matches"
        if scope.json:
            print_json([])
            print_notice(text)
        else:
            print_text(text)
        return True


EVERYTHING = RowSelection()
