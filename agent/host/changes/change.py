"""Change of a host: its form in the node's journal, and its words for people. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from agent.core.lists.list_spec import Row

CHANGES_KIND = "host.changes"
"""Kind of a journal record with some changes. Body: `{"changes": [Change as an array, …]}`."""
TEXT_MAX = 512
CHANGES_PER_RECORD = 200
ENABLED = "enabled for"
"""Begin of the state of a unit that starts with a target."""


class Change(msgspec.Struct, frozen=True, array_like=True):
    """One change. The order of the fields is the format: only append fields."""

    at_ms: int
    kind: str
    subject: str
    """The package, the path of the file, the unit …"""
    before: str | None = None
    """None for what did not exist."""
    after: str | None = None
    """None for what is gone."""
    by: str | None = None
    """The operator, for what came through Quarterdeck."""
    op: str | None = None
    """The op of a command."""


def record_bodies(changes: Iterable[Change]) -> Iterator[dict[str, Any]]:
    """Yields the bodies of the records that hold these changes."""
    short = [
        (c.at_ms, c.kind, c.subject[:TEXT_MAX], _shorten(c.before), _shorten(c.after), c.by) for c in changes
    ]
    for start in range(0, len(short), CHANGES_PER_RECORD):
        yield {"changes": msgspec.to_builtins(short[start : start + CHANGES_PER_RECORD])}


def changes_in(body: Any) -> list[Change]:
    """Returns the changes in the body of a record, without those that can't be read."""
    rows = body.get("changes") if isinstance(body, dict) else None
    found = []
    for row in rows if isinstance(rows, list | tuple) else ():
        try:
            found.append(msgspec.convert(row, Change))
        except msgspec.ValidationError:
            continue
    return found


def _shorten(text: str | None) -> str | None:
    return None if text is None else text[:TEXT_MAX]


def text_of(change: Change) -> str:
    """Returns the change in words: `libssl3 3.0.15 → 3.0.17`, `nginx 1.22 installed`, `/etc/hosts changed, 212 bytes`."""
    subject, before, after = change.subject, change.before, change.after
    match change.kind:
        case "command":
            return subject
        case "copy":
            return f"{subject} copied"
        case "spec":
            return f"spec {subject} applied"
        case "boot":
            return f"{subject} started, kernel {after}"
        case "clock":
            return f"clock set from {before} to {after}"
        case "package" if before is None or after is None or before == after:
            how = "removed" if after is None else "reinstalled" if before == after else "installed"
            return f"{subject} {after or before} {how}"
        case "address" | "disk" if before is None or after is None:
            return f"{subject} {'added' if before is None else 'removed'}, {after or before}"
        case "unit" if (after or before or "").startswith(ENABLED):
            return (
                f"{subject} {after}"
                if after
                else f"{subject} disabled{(before or '').removeprefix('enabled')}"
            )
        case "file" | "unit":
            if before is None or after is None:
                return f"{subject} {'removed' if after is None else 'new'}, {after or before}"
            return f"{subject} changed, {after if before == after else f'{before} → {after}'}"
    return f"{subject} {before} → {after}"


def row_of(change: Change) -> Row:
    """Returns the row of `qd changes`, without the node."""
    return {
        "at_ms": change.at_ms,
        "kind": change.kind,
        "subject": change.subject,
        "from": change.before,
        "to": change.after,
        "by": change.by,
        "text": text_of(change),
        "op": change.op,
    }
