"""The client-side result of an operation, with its exit status and error line. Pure."""

from collections.abc import Mapping
from typing import NotRequired

from agent.protocol.api.operations import OpResponse, Outcome, WaitResult
from discovery.errors import QuarterdeckError, Refused, Unreachable
from tui.exit_codes import FAILED, OK, UNREACHABLE, error_line, refusal_status
lazy from tui.model.ops.rolling_state import NOT_TRIED, not_tried_text

RESULT_KEYS = ("op_id", "target", "op", "result", "state", "route", "took_ms", "reason", "skew_ms")
"""The keys that come first in every operation's `--json` result."""
SUCCESS_RESULTS = ("done", "accepted")
"""The values of `result` that count as success."""


class OpResult(OpResponse):
    """The result of an operation on one target.

    `result` is done, accepted, refused, unreachable, or unknown if the operation may have arrived. It is None if
    nothing was sent.
    """

    id: str | None
    mesh: str | None
    name: NotRequired[str | None]
    """Name of the node that got the op."""
    wait: NotRequired[WaitResult]
    well: NotRequired[bool]
    """In a rolling operation, True if the node became healthy again in time."""
    note: NotRequired[str]
    """The reason why a rolling operation skipped the node."""


def blank_result(verb: str, target: str, result: str | None = None, reason: str | None = None) -> OpResult:
    """Returns a result with all required keys, for an operation that has no response."""
    return {
        "op_id": None, "target": target, "op": verb, "result": result, "state": None, "route": None, "took_ms": None,
        "reason": reason, "skew_ms": None, "code": None, "recorded": None, "id": None, "mesh": None,
    }  # fmt: skip


def outcome_of(error: QuarterdeckError, *, sent: bool) -> Outcome:
    """Converts an error to an operation's outcome. `sent` is False if the error occurred before sending."""
    if isinstance(error, Refused):
        result = "unreachable" if error.code == "gone" else "refused"
        return {"result": result, "reason": error.sentence, "code": error.code}
    if isinstance(error, Unreachable):
        result = "unknown" if sent and error.maybe_arrived else "unreachable"
        return {"result": result, "reason": str(error), "code": None}
    return {"result": "refused", "reason": str(error), "code": "nonsense"}


def exit_status(result: Mapping[str, object]) -> int:
    if result["result"] in SUCCESS_RESULTS:
        return FAILED if result.get("well") is False else OK
    return refusal_status(str(result["code"])) if result["result"] == "refused" else UNREACHABLE


def failure_line(command: str, subject: str, result: Mapping[str, object]) -> str:
    """Returns the error line for an op that failed."""
    prefix = "outcome unknown: " if result["result"] == "unknown" else ""
    reason = result.get("note") or result["reason"] or result["result"]
    return error_line(
        f"{command} {subject}: {prefix}{reason}", exit_status(result), command, str(result["code"] or "")
    )


def skipped_result(verb: str, target: str, failed: str) -> OpResult:
    """Returns the result of an op that wasn't sent, because the op on the earlier target `failed` didn't succeed."""
    return {**blank_result(verb, target, "refused", not_tried_text(failed)), "code": NOT_TRIED}
