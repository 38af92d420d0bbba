"""Extracts a host's changes from its node's journal: detected changes, and operators' commands. Pure."""

import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from agent.chain.journal.effects import EFFECT_KIND, effect_key
from agent.chain.record import Record
from agent.host.changes.change import CHANGES_KIND, Change, changes_in
from agent.protocol.ops.message import VERBS

COMMAND_KIND = "control.op"
RESULT_KIND = "control.result"
READ_KINDS = (CHANGES_KIND, COMMAND_KIND, RESULT_KIND, EFFECT_KIND)
"""Kinds of the journal records that `JournalChanges` uses."""
UPDATE_MS = 600_000
"""A new agent version within this time after an `update` command is attributed to that command's operator."""


class JournalChanges:
    """Collects changes from one journal's records, which must be added oldest first.

    Keeps the newest `limit` changes since `since_ms` for which `wanted` returns True.
    """

    def __init__(
        self, since_ms: int, wanted: Callable[[Change], bool] = lambda change: True, limit: int | None = None
    ) -> None:
        self._wanted: Callable[[Change], bool] = lambda change: change.at_ms >= since_ms and wanted(change)
        self._detected = deque[Change](maxlen=limit)
        self._commands: dict[str, Change] = {}

    def add(self, record: Record) -> None:
        """Collects the host changes that one journal record describes. Drops a command that was later refused."""
        body = record.body or {}
        if record.kind == CHANGES_KIND:
            self._detected += filter(self._wanted, changes_in(body))
        elif record.kind == COMMAND_KIND:
            change = _change_from_command(record.emitted_at_ms, body)
            if change is not None:
                self._commands[str(body.get("op_id"))] = change
        elif record.kind == EFFECT_KIND and body.get("result") != "refused":
            self._commands.setdefault(effect_key(body), _change_from_effect(record.emitted_at_ms, body))
        elif record.kind == EFFECT_KIND:
            self._commands.pop(effect_key(body), None)
        elif record.kind == RESULT_KIND and body.get("result") == "refused":
            self._commands.pop(str(body.get("op_id")), None)

    def changes(self) -> list[Change]:
        """Returns the collected changes, oldest first."""
        updates = [change for change in self._commands.values() if change.subject == "update"]
        changes = [_with_operator(change, updates) for change in self._detected]
        changes += filter(self._wanted, self._commands.values())
        changes.sort(key=lambda change: change.at_ms)
        limit = self._detected.maxlen or len(changes)
        return changes[-limit:]


def _change_from_command(at_ms: int, body: Mapping[str, Any]) -> Change | None:
    """Returns the change that an operator made with a command, or None if it changes nothing on the host."""
    name = body.get("op")
    by = body.get("operator")
    verb = VERBS.get(name) if isinstance(name, str) else None
    if verb is None or name is None or not verb.changes_host or verb.mesh_wide:
        return None

    if name in ("run", "copy"):
        parts = [body.get("command")]
    else:
        parts = [name.replace("_", " "), _subject(body.get("message"))]
    subject = " ".join(filter(None, parts))
    return Change(
        at_ms,
        "copy" if name == "copy" else "command",
        subject or name,
        by=by if isinstance(by, str) else None,
        op=name,
    )


def _change_from_effect(at_ms: int, body: Mapping[str, object]) -> Change:
    """Converts a journal record to a change. The record is of an action run for an operator, such as a job step."""
    op = str(body.get("op"))
    by = str(body.get("operator"))
    parts = ("" if op == "run" else op.replace("_", " "), body.get("command"))
    return Change(at_ms, "command", " ".join(map(str, filter(None, parts))), by=by, op=op)


def _subject(message: Any) -> str:
    """Returns what a signed command acts on, for display: a service name, a pid, or tag edits such as `rack=a`.

    `message` is the command's JSON. Returns an empty string if it has none of these.
    """
    with contextlib.suppress(msgspec.DecodeError, TypeError, AttributeError):
        args = msgspec.json.decode(message).get("args", {})
        tags = [f"{key}={value}" for key, value in args.get("add", {}).items()]
        tags += [f"without {key}" for key in args.get("remove", [])]
        return str(args.get("name") or args.get("pid") or ", ".join(tags))
    return ""


def _with_operator(change: Change, updates: Iterable[Change]) -> Change:
    """Returns the change with the name of the operator who requested it, if it is an update of the agent."""
    if change.kind == "agent" and change.by is None:
        for update in updates:
            if 0 <= change.at_ms - update.at_ms <= UPDATE_MS:
                return msgspec.structs.replace(change, by=update.by)
    return change
