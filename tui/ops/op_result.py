"""The result of an op as the sender knows it, and the exit status that follows from it. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NotRequired

from agent.core.api.operations import OpResponse, Outcome, Waited
from discovery.errors import QuarterdeckError, Refused, Unreachable
from tui.exit_codes import FAILED, OK, UNREACHABLE, error_line, refusal_status

RESULT_KEYS = ("op_id", "target", "op", "result", "state", "route", "took_ms", "reason", "skew_ms")
"""Keys that the result of every op is printed with, before all others."""
TAKEN = ("done", "accepted")


class OpResult(OpResponse):
    """`result` is done, accepted, refused, unreachable, or unknown where the op may have arrived; None if none was sent."""

    id: str | None
    mesh: str | None
    name: NotRequired[str | None]
    """Name of the node that got the op."""
    wait: NotRequired[Waited]
    well: NotRequired[bool]
    """For one node after the other: True if this one was healthy again in time."""
    note: NotRequired[str]
    """Why a node had no turn."""


def blank_result(verb: str, target: str, result: str | None = None, reason: str | None = None) -> OpResult:
    """Returns the result of an op for which no node has answered."""
    return {
        "op_id": None, "target": target, "op": verb, "result": result, "state": None, "route": None, "took_ms": None,
        "reason": reason, "skew_ms": None, "code": None, "recorded": None, "id": None, "mesh": None,
    }  # fmt: skip


def outcome_of(error: QuarterdeckError, *, sent: bool) -> Outcome:
    """Returns how an op ended whose sending raised this error. `sent`: False if it had not left yet."""
    if isinstance(error, Refused):
        word = "unreachable" if error.code == "gone" else "refused"
        return {"result": word, "reason": error.sentence, "code": error.code}
    if isinstance(error, Unreachable):
        word = "unknown" if sent and error.maybe_arrived else "unreachable"
        return {"result": word, "reason": str(error), "code": None}
    return {"result": "refused", "reason": str(error), "code": "nonsense"}


def exit_status(result: Mapping[str, object]) -> int:
    """Returns the exit status for the outcome of one op."""
    if result["result"] in TAKEN:
        return FAILED if result.get("well") is False else OK
    return refusal_status(str(result["code"])) if result["result"] == "refused" else UNREACHABLE


def failure_line(command: str, what: str, result: Mapping[str, object]) -> str:
    """Returns the error line for an op that failed."""
    word = "outcome unknown: " if result["result"] == "unknown" else ""
    why = result.get("note") or result["reason"] or result["result"]
    return error_line(
        f"{command} {what}: {word}{why}", exit_status(result), command, str(result["code"] or "")
    )


def skipped_result(verb: str, target: str, failed: str) -> OpResult:
    """Returns the result of an op that wasn't sent, because the op on the earlier target `failed` didn't succeed."""
    from tui.model.ops.rolling_state import NOT_TRIED, not_tried_text

    return {**blank_result(verb, target, "refused", not_tried_text(failed)), "code": NOT_TRIED}
