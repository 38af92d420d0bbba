"""Defines a change to a host, with its journal encoding and its display text. Pure."""

import logging
from collections.abc import Iterable, Iterator
from itertools import batched
from typing import Any

import msgspec

from agent.protocol.lists.list_spec import Row

logger = logging.getLogger(__name__)


CHANGES_KIND = "host.changes"
"""Kind of the journal records that store changes. Body: `{"changes": [Change as an array, …]}`."""
TEXT_MAX = 512
CHANGES_PER_RECORD = 200
ENABLED = "enabled for"
"""Prefix of the state of an enabled systemd unit, as in `enabled for multi-user.target`. It is part of stored changes."""


class Change(msgspec.Struct, frozen=True, array_like=True):
    """A change to a host, such as a package upgrade. Stored as an array, so new fields must be appended."""

    at_ms: int
    kind: str
    subject: str
    """Name of the changed item, such as a package name, file path or unit name."""
    before: str | None = None
    """The previous version or state; None if the subject is new."""
    after: str | None = None
    """The new version or state; None if the subject was removed."""
    by: str | None = None
    """Name of the operator, if the change was made through Quarterdeck."""
    op: str | None = None
    """Name of the operation, such as `restart`, if the change is an operator's command."""


def record_bodies(changes: Iterable[Change]) -> Iterator[dict[str, Any]]:
    """Encodes changes as journal record bodies, in batches of CHANGES_PER_RECORD. Long texts are truncated."""
    rows = [
        (
            change.at_ms,
            change.kind,
            change.subject[:TEXT_MAX],
            _shorten(change.before),
            _shorten(change.after),
            change.by,
        )
        for change in changes
    ]
    for batch in batched(rows, CHANGES_PER_RECORD):
        yield {"changes": msgspec.to_builtins(list(batch))}


def changes_in(body: Any) -> list[Change]:
    """Decodes the changes in a journal record's body, and skips malformed entries."""
    rows = body.get("changes") if isinstance(body, dict) else None
    if not isinstance(rows, list | tuple):
        return []
    changes = []
    for row in rows:
        try:
            changes.append(msgspec.convert(row, Change))
        except msgspec.ValidationError:
            logger.debug("skipping a malformed change in the journal")
    return changes


def _shorten(text: str | None) -> str | None:
    return None if text is None else text[:TEXT_MAX]


def text_of(change: Change) -> str:
    """Describes a change, as in `libssl3 3.0.15 → 3.0.17`, `nginx 1.22 installed` or `/etc/hosts changed, …`.

    `change.before` is None for something that was added, and `change.after` is None for something that was removed.
    """
    subject = change.subject
    before = change.before
    after = change.after
    match change.kind:
        case "command":
            return subject
        case "copy":
            return f"{subject} copied"
        case "spec":
            return "spec applied"
        case "boot":
            return f"{subject} started, kernel {after}"
        case "clock":
            return f"clock set from {before} to {after}"
        case "package" if after is None:
            return f"{subject} {before} removed"
        case "package" if before is None or before == after:
            action = "installed" if before is None else "reinstalled"
            return f"{subject} {after or before} {action}"
        case "address" | "disk" if before is None or after is None:
            return f"{subject} {'added' if before is None else 'removed'}, {after or before}"
        case "unit" if (after or before or "").startswith(ENABLED):
            # The symlink that enables a systemd unit was created or, without `after`, deleted.
            if after:
                return f"{subject} {after}"
            return f"{subject} disabled{(before or '').removeprefix('enabled')}"
        case "file" | "unit":
            if before is None or after is None:
                return f"{subject} {'removed' if after is None else 'new'}, {after or before}"
            difference = after if before == after else f"{before} → {after}"
            return f"{subject} changed, {difference}"
    return f"{subject} {before} → {after}"


def row_of(change: Change) -> Row:
    """Converts a change to an output row of `qd changes`. The row has no `node` field yet."""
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
