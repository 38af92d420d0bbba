"""The shared steps of commands that send operations: confirm, sign and send, wait for the effect, and report."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

import click

from discovery.errors import Refused
from discovery.wording import span_text
from tui.cli.common import needs_confirmation, print_json, print_text
from tui.exit_codes import FAILED, OK, TIMED_OUT, USAGE, Fail, error_line
from tui.ops.op_result import RESULT_KEYS, OpResult, exit_status, failure_line
from tui.ops.scope import Scope, print_notice
from tui.prompts import Confirmation, ask_text, ask_yes, dialogue
lazy from agent.protocol.ops.message import VERBS
lazy from agent.protocol.ops.op_args import REASON_MAX
lazy from tui.cli.text_table import result_line
lazy from tui.keys.signers import Fields
lazy from tui.ops.sender import MAX_CONCURRENT_OPS, OpSender, Target

SKEW_WARNING_MS = 30_000


class UnresolvedName(NamedTuple):
    """The exit status and the `--json` result for a target name that couldn't be resolved."""

    status: int
    result: OpResult


reason_option = click.option(
    "--reason", metavar="TEXT", help="A comment that is shown with your name beside the node or alert."
)


def reason_field(verb: str, reason: str | None) -> dict[str, object]:
    """Validates the value of `--reason`, and returns it as `{"reason": ...}`, or `{}` if it wasn't given."""
    if reason is None:
        return {}
    if not 0 < len(reason) <= REASON_MAX or not reason.isprintable():
        raise Fail(USAGE, f"{verb}: --reason must be one line of 1 to {REASON_MAX} characters")
    return {"reason": reason}


def require_yes(confirmation: Confirmation) -> None:
    """Prints the effects of an operation, and asks for confirmation. Raises Fail if the user declines."""
    with dialogue():
        for line in confirmation.lines:
            print_notice(line)
    count = confirmation.count
    if count is None:
        is_confirmed = ask_yes(confirmation.question)
    else:
        answer = ask_text(f"type {count} to confirm, anything else to cancel", default="")
        is_confirmed = answer.strip() == str(count)
    if not is_confirmed:
        raise Fail(FAILED, f"{confirmation.command}: not confirmed; nothing was sent")


async def send_op(
    scope: Scope, verb: str, ops: Sequence[tuple[Target, Fields]], question: str = ""
) -> list[OpResult]:
    """Sends an operation to each (target, arguments) pair, and returns the results in the same order.

    If `question` is set, an interactive user must confirm it first.
    """
    if not ops:
        return []
    if question and needs_confirmation(scope):
        require_yes(Confirmation(verb.replace("_", " "), question))
    signer = await scope.signer()
    slots = asyncio.Semaphore(1 if VERBS[verb].mesh_wide else MAX_CONCURRENT_OPS)
    results: dict[int, OpResult] = {}

    async def send(index: int, target: Target, fields: Fields) -> None:
        async with slots:
            result = await OpSender(target.client, signer).act(verb, target.id, fields, scope.timeout_s)
        results[index] = target.named_in(result)

    # The connected agents come last, because they forward the operations to the other targets.
    for is_agent in (False, True):
        await asyncio.gather(
            *(
                send(index, target, fields)
                for index, (target, fields) in enumerate(ops)
                if target.is_agent == is_agent
            )
        )
    return [results[index] for index in range(len(ops))]


async def wait_after(
    scope: Scope,
    accepted: Sequence[tuple[Target, OpResult]],
    deadline: float,
    wait_for_target: Callable[[Target, float], Awaitable[str | None]],
) -> int:
    """Waits for each target to reach the `--wait` state and adds the outcome to its result. Returns the exit status.

    `wait_for_target(target, timeout_s)` returns None on success, and a suffix for the error message on a timeout. It
    raises Refused if the target can no longer reach the state.
    """
    started_at = time.monotonic()
    wanted = scope.options.get("wait")
    if wanted is None:
        return OK

    async def wait(target: Target, result: OpResult) -> int:
        try:
            timeout_detail = await wait_for_target(target, deadline - time.monotonic())
            status = OK if timeout_detail is None else TIMED_OUT
            text = f"{target.name}: not {wanted} within {scope.timeout_s:g} s{timeout_detail}"
        except Refused as error:
            status = FAILED
            text = error.sentence
        result["wait"] = {
            "state": wanted,
            "reached": status == OK,
            "ms": round((time.monotonic() - started_at) * 1000),
        }
        if status == FAILED:
            result["wait"]["reason"] = text
        if status != OK:
            click.echo(error_line(text, status, result["op"]), err=True)
        return status

    return max(await asyncio.gather(*(wait(*each) for each in accepted)), default=OK)


def report(
    scope: Scope,
    verb: str,
    results: Sequence[OpResult],
    missed: Sequence[UnresolvedName] = (),
    *,
    printed: int = 0,
) -> int:
    """Prints the results, and returns the exit status. The first `printed` results were already printed as text."""
    for result in results[printed:]:
        print_result(scope, verb, result)
    if scope.json:
        print_json([*map(printed_row, results), *(name.result for name in missed)])
    return max([*map(exit_status, results), *(name.status for name in missed)], default=OK)


def printed_row(result: Mapping[str, object]) -> dict[str, object]:
    """Returns a result in its `--json` form, with the keys of RESULT_KEYS first and without `name`."""
    return dict.fromkeys(RESULT_KEYS) | {key: value for key, value in result.items() if key != "name"}


def print_result(scope: Scope, verb: str, result: OpResult) -> None:
    """Prints a target's result: a success on stdout, or a failure on stderr."""
    warn_of_clock_skew(result["target"], result["skew_ms"])
    wait = result.get("wait")
    if wait is not None and result.get("well") is False:
        result = {**result, "reason": f"{wait['reason']}, {span_text(wait['ms'])} after the command"}
    if not print_failure(verb, result["target"], result) and not scope.json:
        recovery = f"; healthy again after {wait['ms'] / 1000:.1f} s" if wait and result.get("well") else ""
        print_text(f"{result_line(result)}{recovery}")


def print_failure(command: str, subject: str, result: Mapping[str, object]) -> int:
    """Prints an operation's error line if it failed, and returns its exit status."""
    status = exit_status(result)
    if status != OK:
        click.echo(failure_line(command, subject, result), err=True)
    return status


def warn_of_clock_skew(name: str, skew_ms: int | None) -> None:
    if skew_ms is not None and abs(skew_ms) > SKEW_WARNING_MS:
        direction = "ahead" if skew_ms > 0 else "behind"
        print_notice(
            f"{name}: its clock is {span_text(abs(skew_ms))} {direction}; check time sync on its host"
        )
