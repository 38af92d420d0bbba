"""`qd run`: runs one program on many hosts and prints the output host by host."""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import click

from agent.core.quantities import duration_ms
from agent.core.restrictions import Effect
from tui.cli.commands.operate.confirm import command_words, confirm_option, say_unconfirmed, warn_of_old_hosts
from tui.cli.commands.operate.rolling_run import batch_options, run_rolling, settle_option
from tui.cli.common import cancel_tasks, complete_node_names, json_out, run_async, scoped, use_colours
from tui.cli.help_layout import QdCommand
from tui.cli.preview import confirm_command
from tui.cli.send_op import Missed
from tui.cli.targets import near_targets, select_targets
from tui.cli.text_arguments import require_text
from tui.exit_codes import FAILED, OK, TIMED_OUT, USAGE, Fail
from tui.model.ops.job_plan import Rolling
from tui.ops.op_result import exit_status
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tui.ops.condition import Condition
    from tui.ops.exec_many import ExecResult, OnItem
    from tui.ops.sender import Target

    RunOne = Callable[[Target, OnItem, asyncio.Semaphore], Awaitable[ExecResult]]

AT_ONCE = 64
WAIT_S = 600.0
ENDED_WITH_HOST, TERMINATED = "interrupted", 128 + 15
"""How a command ends that is still there when its host goes down: a code, or an exit status."""
COMMAND = "tui.cli.commands.operate.run_program.command"
KEYS = ("node", "result", "status", "stdout", "stderr", "took_ms", "confirm_id")


class WithCommand(QdCommand):
    """Takes everything behind `--` as a program with its arguments, even words that look like options."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        cut = args.index("--") if "--" in args else len(args)
        ctx.meta[COMMAND] = args[cut + 1 :]
        return super().parse_args(ctx, args[:cut])


def limit_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    """Parses a duration, if one is given."""
    try:
        return None if value is None else max(1, duration_ms(value))
    except ValueError as error:
        raise Fail(USAGE, f"--timeout {value}: {error}") from error


def _condition(confirm: int | None, undo: list[str] | None) -> Condition | None:
    """Returns the condition of a command that is undone unless it is confirmed."""
    from tui.ops.condition import new_condition

    if confirm is None and undo is None:
        return None
    if undo is None:
        raise Fail(USAGE, "run --confirm: needs --undo 'COMMAND', which undoes CMD")
    if confirm is None:
        raise Fail(USAGE, "run --undo: needs --confirm, such as --confirm 5m")
    return new_condition(confirm)


@click.command("run", cls=WithCommand)
@click.argument(
    "selectors", nargs=-1, required=True, metavar="SELECTOR... -- CMD...", shell_complete=complete_node_names
)
@click.option(
    "--parallel",
    type=click.IntRange(1, 256),
    default=AT_ONCE,
    show_default=True,
    envvar="QD_PARALLEL",
    metavar="N",
    help="Number of hosts that run CMD at the same time.",
)
@click.option(
    "--timeout",
    callback=limit_ms,
    envvar="QD_TIMEOUT",
    metavar="DURATION",
    help="Stop CMD on hosts where it takes longer. Default: no limit.",
)
@click.option("--rolling", is_flag=True, help="Run CMD on one host at a time, and stop at the first failure.")
@batch_options
@settle_option
@click.option(
    "--drain", is_flag=True, help="With --rolling: drain each host first, and resume it at the end."
)
@click.option(
    "--reboot",
    type=click.Choice(["always", "needed"]),
    help="With --rolling: reboot each host after CMD, always or only if its system needs it.",
)
@confirm_option(
    "Roll back the change with --undo after this time, such as 5m, unless you run `qd confirm` first."
)
@click.option(
    "--undo",
    callback=command_words,
    metavar="COMMAND",
    help="With --confirm: the command that undoes the change, in quotes. It runs without a shell.",
)
@scoped(
    "yes",
    "wait",
    "dry_run",
    dry_run="With --rolling: show the plan, and start nothing.",
    wait="For a CMD that reboots: wait until the nodes have restarted and have this state, such as alive. At most 10 "
    "minutes.",
)
def run_(
    scope: Scope,
    selectors: tuple[str, ...],
    parallel: int,
    timeout: int | None,
    confirm: int | None,
    undo: list[str] | None,
    rolling: bool,
    batch: str | None,
    apart: str | None,
    settle: int | None,
    drain: bool,
    reboot: str | None,
) -> int:
    """Run a command on all selected nodes, as the user that their agent runs as.

    With --rolling, CMD runs on one host at a time. The next host starts when the previous host and its services are
    as healthy as before. The job continues even if you close your laptop; `qd jobs` shows the progress.

    SELECTOR: the name of a node, `all`, or a filter such as tag.zone=a (see `qd view --help`). Several
    names select all of these nodes. Several filters select only the nodes that match all of them.

    CMD runs without a shell: for pipes and variables write -- sh -c '…'. Ctrl+C stops it on all hosts, but not with
    --rolling. The command line is recorded in the audit log, so don't put passwords in it. Requires the admin role.

    \b
    Example:
      qd run all -- uptime
      qd run --rolling --drain --reboot needed all -- apt-get -y upgrade
    """
    command = click.get_current_context().meta[COMMAND]
    if not command and not (rolling and reboot):
        raise Fail(USAGE, "run: no command given; use `qd run NODE -- CMD`")
    require_text(command, "`qd ssh NODE CMD` takes any bytes, or use a pattern: -- sh -c 'ls caf*'")
    fields: dict[str, object] = {"argv": command, **({} if timeout is None else {"timeout_ms": timeout})}
    condition = _condition(confirm, undo)
    if rolling:
        if condition is not None:
            raise Fail(
                USAGE,
                "run --rolling: --confirm can't be used with it, because the first hosts would undo CMD before the last "
                "ones have run it; first try CMD on one host with --confirm, then run it on all with --rolling",
            )
        if scope.options["wait"] is not None:
            raise Fail(USAGE, "run --rolling: already waits for each host; omit --wait")
        return run_async(
            run_rolling(
                scope, selectors, fields, Rolling(batch or "1", apart, drain, reboot or "never", settle)
            )
        )
    if batch or apart or drain or reboot or settle is not None:
        raise Fail(USAGE, "run: --batch, --apart, --settle, --drain and --reboot require --rolling")
    if scope.options["dry_run"]:
        raise Fail(USAGE, "run: --dry-run requires --rolling; nothing was started")
    if undo is not None:
        fields["undo"] = undo
    return run_async(_run(scope, selectors, command, fields, parallel, condition))


async def _run(
    scope: Scope,
    words: Sequence[str],
    command: Sequence[str],
    fields: Mapping[str, object],
    parallel: int,
    condition: Condition | None,
) -> int:
    from tui.ops.condition import with_condition
    from tui.ops.exec_many import exec_on
    from tui.ops.ways_in import note_ways_in

    async with scope.resolver() as resolver:
        selection = await select_targets(
            resolver, "run", words, scope.mesh, confirm_with=scope, effect=Effect.RUN_PROGRAMS
        )
        targets, missed = await near_targets(resolver, selection), selection.missed
        signer = await scope.signer()
        await confirm_command(scope, resolver, "run", shlex.join(command), selection)
        under_way: set[str] = set()
        warn_of_old_hosts(condition, targets)
        say_unconfirmed(condition, True)

        async def one(target: Target, on_item: OnItem, turns: asyncio.Semaphore) -> ExecResult:
            ways_in = await note_ways_in(scope.home, target) if condition else {}
            signed = with_condition({**fields, **ways_in}, condition)
            under_way.add(target.name)
            outcome = await exec_on("run", target, signer, signed, on_item, turns, resolver.reach)
            under_way.remove(target.name)
            began = outcome["op_id"] is not None and outcome["result"] != "refused"
            return outcome | {"confirm_id": condition["id"] if condition and began else None}

        try:
            if scope.json:
                ended = await _print_json(one, targets, missed, parallel)
            else:
                ended = await _print_output(one, targets, parallel)
        except asyncio.CancelledError:
            if under_way:
                names = ", ".join(sorted(under_way))
                if condition is None:
                    print_notice(f"interrupted: stopped on {names}; the outcome there is unknown")
                else:
                    print_notice(f"interrupted: the command continues on {names}")
                    say_unconfirmed(condition, True)
            raise
        if (wanted := scope.options["wait"]) is not None:
            await _wait(scope, wanted, targets, ended)
    return max([_status(each) for each in ended] + [status for _, status, _ in missed], default=OK)


async def _wait(scope: Scope, wanted: str, targets: Sequence[Target], ended: Sequence[ExecResult]) -> None:
    """Waits for the nodes on which the command began, and stores the outcome as `wait` in each result."""
    from tui.ops.sender import wait_for

    async def one(target: Target, outcome: ExecResult) -> None:
        reached = await wait_for(scope.home, target, wanted, WAIT_S, scope.operator_key, restarted=True)
        outcome["wait"] = {"state": wanted, "reached": reached}
        text = f"{wanted} again" if reached else f"not {wanted} within {WAIT_S:g} s after a restart"
        print_notice(f"{target.name}: {text}")

    began = [
        (t, outcome) for t, outcome in zip(targets, ended, strict=True) if outcome["result"] != "refused"
    ]
    await asyncio.gather(*(one(target, outcome) for target, outcome in began))


async def _print_output(run_one: RunOne, targets: Sequence[Target], parallel: int) -> list[ExecResult]:
    """Runs the program and prints its output as it comes, then a summary."""
    from tui.model.ops.output_mux import summary
    from tui.ops.exec_many import BEGINNING, exec_on_all
    from tui.ops.exec_output import PrintedOutput

    shown = PrintedOutput([target.name for target in targets], sys.stdout, use_colours())

    turns = asyncio.Semaphore(BEGINNING)

    async def one(at: int) -> ExecResult:
        return await run_one(targets[at], lambda item: shown.hear(at, item), turns)

    def end(at: int, outcome: ExecResult) -> None:
        word, reason = _outcome(outcome)
        shown.ended(at, word, outcome["result"] == "done" and outcome.get("status") == 0, reason)

    writing = asyncio.create_task(shown.write())
    try:
        ended = await exec_on_all(len(targets), one, parallel, end)
        await writing
        return ended
    finally:
        await cancel_tasks("printing the output", writing)
        for line in summary(shown.voices):
            print_notice(line)


async def _print_json(
    run_one: RunOne, targets: Sequence[Target], missed: Missed, parallel: int
) -> list[ExecResult]:
    """Runs the program and prints one JSON document at the end."""
    from tui.ops.exec_many import BEGINNING, exec_on_all
    from tui.ops.exec_output import CollectedOutput

    kept = CollectedOutput(len(targets))

    turns = asyncio.Semaphore(BEGINNING)

    async def one(at: int) -> ExecResult:
        return await run_one(targets[at], lambda item: kept.hear(at, item), turns)

    ended = await exec_on_all(len(targets), one, parallel)
    rows = [
        dict.fromkeys(KEYS) | {"node": target.name, "id": target.id, "mesh": target.mesh} | outcome
        for target, outcome in zip(targets, ended, strict=True)
    ]
    rows += [
        dict.fromkeys(KEYS) | {"node": row["target"], "result": row["result"], "reason": row["reason"]}
        for _, _, row in missed
    ]
    kept.document(rows, json_out())
    return ended


def _outcome(outcome: ExecResult) -> tuple[str, str]:
    """Returns how the program ended on one host, and the reason if it didn't run."""
    if outcome["result"] == "done":
        return f"exit {outcome.get('status')}", ""
    if outcome["result"] == "timed_out":
        return "ended at its time limit; its outcome is unknown", ""
    code = f" ({outcome['code']})" if outcome["code"] else ""
    return str(outcome["result"]), f"{outcome['reason']}{code}"


def _status(outcome: ExecResult) -> int:
    """Returns the exit status for one host. A command that its host ended at a reboot has done what was waited for."""
    if "wait" in outcome and not outcome["wait"]["reached"]:
        return TIMED_OUT
    if "wait" in outcome and (outcome["code"] == ENDED_WITH_HOST or outcome.get("status") == TERMINATED):
        return OK
    if outcome["result"] == "done":
        return OK if outcome.get("status") == 0 else FAILED
    if outcome["result"] == "timed_out":
        return TIMED_OUT
    return exit_status(outcome)
