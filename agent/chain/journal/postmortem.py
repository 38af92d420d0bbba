"""Summarises the last records in a replica of a node's journal, to show its last state after it has died. Pure."""

# No `from __future__ import annotations`: it makes NamedTuple and TypedDict compile each field, which costs memory.

import contextlib
from collections import deque
from collections.abc import Container, Iterable
from typing import TypedDict

import msgspec

from agent.chain.record import FAILURE_KIND_PREFIX, Failed, Gated, Record
from agent.protocol.api.node_page import LastCommand, LastVitals
from agent.protocol.failure_record import FailureRecord
from agent.protocol.ops.exec_args import ConfirmArgs, CopyArgs, RunArgs
from agent.protocol.ops.message import decode_op
from discovery.errors import Refused

TRAIL_MAX = 64
FAILURES_MAX = 256
DAEMONS_MAX = 1024
COMMANDS_MAX = 10
TEXT_MAX = 256
STATE_CHANGED_KIND = "node.state_changed"
STOPPING_KIND = "node.stopping"
COMMAND_KIND = "control.op"
"""Kind of a record about a signed command that the node accepted."""
VITALS_KIND = "node.vitals"
"""Kind of a load record.

Body: `{cpu, mem, disk, running, total}`, with shares of the host from 0 to 1, the running daemons, and the daemons
that run or should run.
"""
DAEMON_KIND = "daemon.changed"
"""Kind of a record about a daemon.

Body: `{name, state, health, reason, restarts, pid, since_ms}`; the state `gone` removes the daemon. `since_ms` is the
Unix time of its last start or end, if known.
"""
type Scalar = str | int | float | bool | None
"""A field of another node's record. Its exact type is unknown, because that node may run any version."""


class LastDaemon(TypedDict):
    at_ms: int
    name: str
    state: Scalar
    health: Scalar
    reason: Scalar
    restarts: Scalar
    pid: Scalar


class LastFailure(TypedDict):
    at_ms: int
    source: str
    action: str | None
    target: Scalar
    reason: str
    retry_after_ms: int | None
    until_ms: int | None


class Postmortem(msgspec.Struct, kw_only=True):
    """A summary of the last records in a node's journal. Times are Unix milliseconds by that node's clock."""

    trail: list[dict[str, Scalar]] = []
    """Last state changes, `{at_ms, from, to, reason, by, op_id}`, oldest first. A stop is a change to `leaving`."""
    vitals: dict[str, float | None] | None = None
    """Last recorded load, `{at_ms, cpu, mem, disk}`."""
    daemons: list[LastDaemon] = []
    failures: list[LastFailure] = []
    """Last failures as `qd failures` shows them, oldest first."""
    commands: list[dict[str, Scalar]] = []
    """Last signed commands that the node accepted, `{at_ms, by, text, undo_at_ms}`, oldest first."""
    last_at_ms: int | None = None
    """Time of the newest record."""
    records: int = 0
    newest: int | None = None
    """Number of the newest record."""


StateChange = TypedDict(
    "StateChange",
    {
        "at_ms": int,
        "from": str | None,
        "to": str | None,
        "reason": str | None,
        "by": str | None,
        "op_id": str | None,
    },
)


class PostmortemPage(TypedDict):
    """A `Postmortem` as a plain dict, as included in the details of a dead node."""

    trail: list[StateChange]
    vitals: LastVitals | None
    daemons: list[LastDaemon]
    failures: list[LastFailure]
    commands: list[LastCommand]
    last_at_ms: int | None
    records: int
    newest: int | None


class FoundPostmortem(TypedDict):
    page: PostmortemPage
    source: str
    age_ms: int | None


def failures_of(records: Iterable[Record], capacity: int = 256) -> deque[FailureRecord]:
    """Returns the last `capacity` failed or deferred (`Gated`) actions among the records, oldest first."""
    failures: deque[FailureRecord] = deque(maxlen=capacity)
    for record in records:
        disposition = record.disposition
        if not isinstance(disposition, Failed | Gated):
            continue
        body = record.body or {}
        is_internal = record.kind.startswith(FAILURE_KIND_PREFIX)
        source = record.kind.removeprefix(FAILURE_KIND_PREFIX) if is_internal else "action"
        kind = None if is_internal else record.kind.removeprefix("action.")
        target = next(
            (body[name] for name in ("daemon", "chain", "blob", "peer", "target") if name in body), None
        )
        retry_ms = disposition.retry_after_ms if isinstance(disposition, Failed) else None
        until_ms = disposition.until_ms if isinstance(disposition, Gated) else None
        failures.append(
            FailureRecord(record.emitted_at_ms, source, kind, target, disposition.reason, retry_ms, until_ms)
        )
    return failures


def fold_postmortem(records: Iterable[Record]) -> Postmortem:
    """Folds a node's records, oldest first, into a summary of limited size."""
    summary = Postmortem()
    trail: deque[dict[str, Scalar]] = deque(maxlen=TRAIL_MAX)
    daemons: dict[str, LastDaemon] = {}
    failed: deque[Record] = deque(maxlen=FAILURES_MAX)
    commands: deque[Record] = deque(maxlen=COMMANDS_MAX)
    for record in records:
        summary.records += 1
        summary.newest = record.id
        summary.last_at_ms = max(summary.last_at_ms or 0, record.emitted_at_ms)
        body = record.body or {}
        is_failure = isinstance(record.disposition, Failed | Gated)
        if is_failure and record.kind.startswith(("action.", FAILURE_KIND_PREFIX)):
            failed.append(record)
        elif record.kind in (STATE_CHANGED_KIND, STOPPING_KIND):
            trail.append(_state_change(record))
        elif record.kind == COMMAND_KIND:
            commands.append(record)
        elif record.kind == VITALS_KIND:
            shares = {key: _share(body.get(key)) for key in ("cpu", "mem", "disk")}
            summary.vitals = {"at_ms": record.emitted_at_ms, **shares}
        elif record.kind == DAEMON_KIND:
            _update_daemon(daemons, record)

    summary.trail = list(trail)
    summary.daemons = list(daemons.values())
    summary.commands = _command_rows(commands)
    summary.failures = [
        {
            "at_ms": failure.at_ms,
            "source": failure.source,
            "action": failure.action,
            "target": _shorten(failure.target),
            "reason": failure.reason,
            "retry_after_ms": failure.retry_after_ms,
            "until_ms": failure.until_ms,
        }
        for failure in failures_of(failed, FAILURES_MAX)
    ]
    return summary


def _state_change(record: Record) -> dict[str, Scalar]:
    body = record.body or {}
    change: dict[str, Scalar] = {"at_ms": record.emitted_at_ms}
    for key in ("from", "to", "reason", "by", "op_id"):
        change[key] = _shorten(body.get(key))
    if record.kind == STOPPING_KIND:
        change["to"] = "leaving"
    return change


def _update_daemon(daemons: dict[str, LastDaemon], record: Record) -> None:
    """Applies a `daemon.changed` record to `daemons`, which stays ordered by the latest change."""
    body = record.body or {}
    name = body.get("name")
    if not isinstance(name, str):
        return
    daemons.pop(name, None)
    if body.get("state") == "gone" or len(daemons) >= DAEMONS_MAX:
        return

    since_ms = body.get("since_ms")
    daemons[name] = LastDaemon(
        at_ms=since_ms if isinstance(since_ms, int) else record.emitted_at_ms,
        name=name[:TEXT_MAX],
        state=_shorten(body.get("state")),
        health=_shorten(body.get("health")),
        reason=_shorten(body.get("reason")),
        restarts=_shorten(body.get("restarts")),
        pid=_shorten(body.get("pid")),
    )


def _command_rows(records: Iterable[Record]) -> list[dict[str, Scalar]]:
    commands = [(record, _args(record)) for record in records]
    confirmed: set[str] = set()
    for _, args in commands:
        if isinstance(args, ConfirmArgs):
            confirmed.update(args.ids)
    return [_command(record, args, confirmed) for record, args in commands]


def _args(record: Record) -> object:
    """Returns the arguments of the signed op in a record, or None if this version can't decode them."""
    message = (record.body or {}).get("message")
    if isinstance(message, bytes):
        with contextlib.suppress(Refused):
            return decode_op(message).args
    return None


def _command(record: Record, args: object, confirmed: Container[str]) -> dict[str, Scalar]:
    """Returns the summary row of a command, with a text such as `restart nginx.service`.

    `undo_at_ms` is the time at which the host rolls the command back, if it still needs a confirmation.
    """
    body = record.body or {}
    subject = body.get("command")
    if not isinstance(subject, str):
        subject = getattr(args, "name", None)
    parts = [str(body.get("op") or "").replace("_", " "), subject if isinstance(subject, str) else ""]
    confirm = args.confirm if isinstance(args, RunArgs | CopyArgs) else None
    undo_at_ms = None
    if confirm and confirm.id not in confirmed:
        undo_at_ms = record.emitted_at_ms + confirm.within_ms
    return {
        "at_ms": record.emitted_at_ms,
        "by": _shorten(body.get("operator")),
        "text": " ".join(filter(None, parts))[:TEXT_MAX],
        "undo_at_ms": undo_at_ms,
    }


def _shorten(value: object) -> Scalar:
    """Truncates a string to TEXT_MAX. Returns numbers and booleans unchanged, and None for any other type."""
    if isinstance(value, str):
        return value[:TEXT_MAX]
    return value if isinstance(value, int | float | bool) else None


def _share(value: object) -> float | None:
    return float(value) if isinstance(value, int | float) and 0 <= value <= 1 else None
