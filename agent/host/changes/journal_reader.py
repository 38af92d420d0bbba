"""Changes of a host in the journal of its node: those that the node noted, and what operators did there. Pure."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from agent.chain.journal.effects import EFFECT_KIND, effect_key
from agent.chain.record import Record
from agent.core.ops.message import VERBS
from agent.host.changes.change import CHANGES_KIND, Change, changes_in

COMMAND_KIND, RESULT_KIND = "control.op", "control.result"
READ_KINDS = (CHANGES_KIND, COMMAND_KIND, RESULT_KIND, EFFECT_KIND)
"""Kinds of records that matter here."""
UPDATE_MS = 600_000
"""Time after an `update` in which a new version counts as its effect."""


class JournalChanges:
    """Collects the changes in the records of one journal, which are added in their order. It keeps the newest `most` of
    those that are `wanted`."""

    def __init__(
        self, since_ms: int, wanted: Callable[[Change], bool] = lambda change: True, most: int | None = None
    ) -> None:
        self._wanted: Callable[[Change], bool] = lambda change: change.at_ms >= since_ms and wanted(change)
        self._found = deque[Change](maxlen=most)
        self._commands: dict[str, Change] = {}

    def add(self, record: Record) -> None:
        """Adds the changes in one record."""
        body = record.body or {}
        if record.kind == CHANGES_KIND:
            self._found += filter(self._wanted, changes_in(body))
        elif record.kind == COMMAND_KIND:
            if (change := _command(record.emitted_at_ms, body)) is not None:
                self._commands[str(body.get("op_id"))] = change
        elif record.kind == EFFECT_KIND and body.get("result") != "refused":
            self._commands.setdefault(effect_key(body), _effect(record.emitted_at_ms, body))
        elif record.kind == EFFECT_KIND:
            self._commands.pop(effect_key(body), None)
        elif record.kind == RESULT_KIND and body.get("result") == "refused":
            self._commands.pop(str(body.get("op_id")), None)

    def changes(self) -> list[Change]:
        """Returns the changes since the wanted time, oldest first."""
        updates = [change for change in self._commands.values() if change.subject == "update"]
        found = [_with_operator(change, updates) for change in self._found]
        found += filter(self._wanted, self._commands.values())
        return sorted(found, key=lambda change: change.at_ms)[-(self._found.maxlen or len(found)) :]


def _command(at_ms: int, body: Mapping[str, Any]) -> Change | None:
    """Returns the change that an operator made with a command, or None if it changes nothing on the host."""
    name, by = body.get("op"), body.get("operator")
    verb = VERBS.get(name) if isinstance(name, str) else None
    if verb is None or name is None or not verb.changes_host or verb.mesh_wide:
        return None
    detail = body.get("command") if name in ("run", "copy") else _subject(body.get("message"))
    subject = " ".join(filter(None, ("" if name in ("run", "copy") else name.replace("_", " "), detail)))
    return Change(
        at_ms,
        "copy" if name == "copy" else "command",
        subject or name,
        by=by if isinstance(by, str) else None,
        op=name,
    )


def _effect(at_ms: int, body: Mapping[str, object]) -> Change:
    """Returns the change that a job, an order or an undo made."""
    op, by = str(body.get("op")), str(body.get("operator"))
    words = ("" if op == "run" else op.replace("_", " "), body.get("command"))
    return Change(at_ms, "command", " ".join(map(str, filter(None, words))), by=by, op=op)


def _subject(message: Any) -> str:
    """Returns the service or the tags that a signed command is about."""
    with contextlib.suppress(msgspec.DecodeError, TypeError, AttributeError):
        args = msgspec.json.decode(message).get("args", {})
        tags = [f"{key}={value}" for key, value in args.get("add", {}).items()]
        tags += [f"without {key}" for key in args.get("remove", [])]
        return str(args.get("name") or ", ".join(tags))
    return ""


def _with_operator(change: Change, updates: Iterable[Change]) -> Change:
    """Returns a new version of the agent with the operator who had the node updated."""
    if change.kind == "agent" and change.by is None:
        for update in updates:
            if 0 <= change.at_ms - update.at_ms <= UPDATE_MS:
                return msgspec.structs.replace(change, by=update.by)
    return change
