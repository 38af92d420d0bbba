"""How every command sends an op: ask the person, sign and send, wait for the effect, report."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import click

from discovery.errors import Refused
from discovery.wording import span_text
from tui.cli.common import must_confirm, print_json, print_text
from tui.exit_codes import FAILED, OK, TIMED_OUT, USAGE, Fail, error_line
from tui.ops.op_result import RESULT_KEYS, OpResult, exit_status, failure_line
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes

if TYPE_CHECKING:
    from tui.keys.signers import Fields
    from tui.ops.sender import Target

SKEW_WARNING_MS = 30_000

Missed = list[tuple[str, int, OpResult]]
"""Names that couldn't be resolved, as (why, exit status, result)."""


def reason_field(verb: str, reason: str | None) -> dict[str, object]:
    """Returns the argument for `--reason`, if one was given."""
    from agent.core.ops.message import REASON_MAX

    if reason is None:
        return {}
    if not 0 < len(reason) <= REASON_MAX or not reason.isprintable():
        raise Fail(USAGE, f"{verb}: --reason must be one line of 1 to {REASON_MAX} characters")
    return {"reason": reason}


def needs_confirmation(scope: Scope) -> bool:
    """Returns True if a person has to agree before something is sent."""
    return must_confirm(scope.options["yes"], scope.json)


def require_yes(command: str, question: str, *lines: str) -> None:
    """Prints the lines and asks. Raises unless the answer is yes."""
    for line in filter(None, lines):
        print_notice(line)
    if not ask_yes(question):
        raise Fail(FAILED, f"{command}: not confirmed; nothing was sent")


async def send_op(
    scope: Scope, verb: str, ops: Sequence[tuple[Target, Fields]], question: str = ""
) -> list[OpResult]:
    """Sends an op to each target, with its arguments, and returns the results in that order. A person on a terminal has to
    agree to `question` before. Agents through which the others are reached come last."""
    from agent.core.ops.message import VERBS
    from tui.ops.sender import SIDE_BY_SIDE, OpSender

    if not ops:
        return []
    if question and needs_confirmation(scope):
        require_yes(verb.replace("_", " "), question)
    signer = await scope.signer()
    room = asyncio.Semaphore(1 if VERBS[verb].mesh_wide else SIDE_BY_SIDE)
    results: dict[int, OpResult] = {}

    async def send(at: int, target: Target, fields: Fields) -> None:
        async with room:
            result = await OpSender(target.client, signer).act(verb, target.id, fields, scope.timeout_s)
        results[at] = target.named_in(result)

    for last in (False, True):
        await asyncio.gather(*(send(at, *op) for at, op in enumerate(ops) if op[0].is_agent == last))
    return [results[at] for at in range(len(ops))]


async def wait_after(
    scope: Scope,
    taken: Sequence[tuple[Target, OpResult]],
    until: float,
    reach: Callable[[Target, float], Awaitable[str | None]],
) -> int:
    """Waits for the state of `--wait`, stores the outcome in each result, returns the exit status. `reach(target, left_s)`
    returns None once the target has that state, else what to add to the error; it raises Refused if it never will."""
    began = time.monotonic()
    wanted = scope.options["wait"]
    if wanted is None:
        return OK

    async def wait(target: Target, result: OpResult) -> int:
        try:
            more = await reach(target, until - time.monotonic())
            status = OK if more is None else TIMED_OUT
            text = f"{target.name}: not {wanted} within {scope.timeout_s:g} s{more}"
        except Refused as error:
            status, text = FAILED, error.sentence
        result["wait"] = {
            "state": wanted,
            "reached": status == OK,
            "ms": round((time.monotonic() - began) * 1000),
        }
        if status == FAILED:
            result["wait"]["reason"] = text
        if status != OK:
            click.echo(error_line(text, status, result["op"]), err=True)
        return status

    return max(await asyncio.gather(*(wait(*each) for each in taken)), default=OK)


def report(
    scope: Scope, verb: str, results: Sequence[OpResult], missed: Missed | None = None, *, printed: int = 0
) -> int:
    """Prints the results, and returns the command's exit status. The first `printed` have had their line already."""
    for result in results[printed:]:
        print_result(scope, verb, result)
    if scope.json:
        print_json([*map(printed_row, results), *(row for _, _, row in missed or ())])
    return max([*map(exit_status, results), *(status for _, status, _ in missed or ())], default=OK)


def printed_row(result: Mapping[str, object]) -> dict[str, object]:
    """Returns a result as it is printed: promised keys first, then all others."""
    return dict.fromkeys(RESULT_KEYS) | {key: value for key, value in result.items() if key != "name"}


def print_result(scope: Scope, verb: str, result: OpResult) -> None:
    """Prints one line for a target: on stdout if it went well, else as an error on stderr."""
    from tui.cli.text_table import result_line

    warn_of_clock(result["target"], result["skew_ms"])
    wait = result.get("wait")
    if wait is not None and result.get("well") is False:
        result = {**result, "reason": f"{wait['reason']}, {span_text(wait['ms'])} after the command"}
    if not print_failure(verb, result["target"], result) and not scope.json:
        back = f"; healthy again after {wait['ms'] / 1000:.1f} s" if wait and result.get("well") else ""
        print_text(f"{result_line(result)}{back}")


def print_failure(command: str, what: str, result: Mapping[str, object]) -> int:
    """Prints the error of an op that failed, and returns its exit status."""
    if (status := exit_status(result)) != OK:
        click.echo(failure_line(command, what, result), err=True)
    return status


def warn_of_clock(name: str, skew_ms: int | None) -> None:
    if skew_ms is not None and abs(skew_ms) > SKEW_WARNING_MS:
        way = "ahead" if skew_ms > 0 else "behind"
        print_notice(f"{name}: its clock is {span_text(abs(skew_ms))} {way}; check time sync on its host")
