"""The declaration of a list command's arguments, and the selection of hosts and rows that results from them."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tui.cli.common import print_json, print_text
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.lists.list_spec import AnyRow

type HostsOf = Callable[[Mapping[str, Any]], Iterable[object] | None]
"""Returns the ids or names of the hosts that a row belongs to, or None for a row that concerns its whole mesh."""


def own_node(row: Mapping[str, Any]) -> list[object]:
    return [row.get("node_id"), row.get("node")]


def whole_mesh(row: Mapping[str, Any]) -> None:
    """Returns None, which means that a row concerns the whole mesh. For use as `ListArguments.hosts_of`."""


@dataclass(frozen=True)
class ListArguments:
    """Declares how a list command's positional arguments and `--since` select rows."""

    view: str
    """The view whose columns a filter can use."""
    hosts_of: HostsOf | None = None
    """Returns a row's hosts, for filtering on the client. None if the request goes only to the selected hosts."""
    time_key: str = ""
    """The key that `--since` compares: a time if it ends in `at_ms`, and otherwise an age."""
    default_since: str | None = None
    prefers_rows: bool = False
    """True if a condition that is valid for both hosts and rows always filters the rows, instead of selecting hosts."""
    noun: str = ""
    """The plural noun for the rows in messages. Defaults to the view's name."""
    is_own_word: Callable[[str], bool] = lambda word: False
    """Returns True for an argument that looks like a filter, but is passed on in `hosts` for the command to parse."""


@dataclass(frozen=True)
class RowSelection:
    """The hosts to query and the row predicates, parsed from a list command's arguments."""

    hosts: tuple[str, ...] = ()
    """The host names and host filters that select which hosts to query."""
    tests: tuple[Callable[[Mapping[str, Any]], bool], ...] = ()
    since_ms: int | None = None
    noun: str = "rows"

    @property
    def is_filtered(self) -> bool:
        return bool(self.tests)

    def keep[Row: AnyRow](self, rows: Iterable[Row]) -> list[Row]:
        """Returns the selected rows, in their order."""
        return [row for row in rows if self._selects(row)]

    def _selects(self, row: AnyRow) -> bool:
        data = row if isinstance(row, Mapping) else row.data
        return all(test(data) for test in self.tests)

    def print_if_none_match(self, scope: Scope, rows: Sequence[AnyRow]) -> bool:
        """Returns True if the filter excludes all rows, and then prints a line such as `none of 3 disks matches`."""
        if not rows or any(map(self._selects, rows)):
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
