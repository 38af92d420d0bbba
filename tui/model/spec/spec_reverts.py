"""Finds the entries that a new spec removes or reverts, and the specs that changed them. Pure."""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from agent.spec.spec_file import FleetSpec

type Values = dict[str, set[bytes]]
"""The values of an entry as JSON, by key. Unnamed entries with the same label are merged."""
type Entries = dict[str, Values]
"""The entries of a spec by label, such as `check shop`."""


@dataclass(frozen=True)
class Revert:
    label: str
    effect: Literal["removes", "reverts", "restores"]
    last_change: Literal["added", "changed", "removed"]
    version: int
    """Index of the version that made the change."""


def entries_of(spec: FleetSpec) -> Entries:
    entries: Entries = {}
    for table, rows in msgspec.to_builtins(spec).items():
        for row in rows:
            values = entries.setdefault(_label(table, row), {})
            for key, value in _flattened(row):
                values.setdefault(key, set()).add(msgspec.json.encode(value))
    return entries


def _label(table: str, row: dict[str, Any]) -> str:
    if "name" in row:
        return f"{table} {row['name']}"
    if "to" in row:
        return f"{table} to {', '.join(row['to'])}"
    return f"{table} entry for {row.get('on') or 'all hosts'}"


def _flattened(row: dict[str, Any]) -> Iterator[tuple[str, object]]:
    for key, value in row.items():
        if isinstance(value, dict):
            yield from ((f"{key}.{inner}", item) for inner, item in value.items())
        elif isinstance(value, list) and "name" not in row:
            # The lists of unnamed entries are sets, to which several people add.
            yield from ((f"{key}.{item}", True) for item in value)
        else:
            yield key, value


def find_reverts(new: Entries, versions: Sequence[Entries]) -> Iterator[list[Revert]]:
    """Yields the earlier changes that the spec `new` would undo: additions, edits and removals of entries, newest first.

    `versions` are the specs that were applied before, newest first, starting with the active one.
    """
    for label in sorted(versions[0].keys() | new.keys()):
        reverts = list(_reverts_of(label, new.get(label), [version.get(label) for version in versions]))
        if reverts:
            yield reverts


def _reverts_of(label: str, wanted: Values | None, history: Sequence[Values | None]) -> Iterator[Revert]:
    for index, (current, before) in enumerate(itertools.pairwise(history)):
        if current == wanted:
            return
        if current == before:
            continue
        last_change: Literal["added", "changed"] = "added" if before is None else "changed"
        if current is None:
            yield Revert(label, "restores", "removed", index)
        elif wanted is None:
            yield Revert(label, "removes", last_change, index)
        elif _has_earlier_value(wanted, current, history[index + 1 :]):
            yield Revert(label, "reverts", last_change, index)
        else:
            return


def _has_earlier_value(wanted: Values, current: Values, earlier: Sequence[Values | None]) -> bool:
    """Returns True if `wanted` changes a key of `current` back to its value in one of the `earlier` versions.

    A value that the key never had counts as a deliberate change, and not as a revert.
    """
    changed = [key for key in wanted.keys() | current.keys() if wanted.get(key) != current.get(key)]
    return any(
        wanted.get(key) == values.get(key) for values in earlier if values is not None for key in changed
    )
