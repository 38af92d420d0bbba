"""`qd run`: runs one program on many hosts and prints the output host by host."""

import asyncio
import shlex
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence

import click

from agent.protocol.restrictions import Effect
from agent.text.quantities import duration_ms
from tui.cli.commands.operate.confirm import confirm_option, parse_command_option, remind_to_confirm
from tui.cli.commands.operate.rolling_run import batch_options, run_rolling, settle_option
from tui.cli.common import cancel_tasks, complete_node_names, json_out, run_async, scoped, use_colours
from tui.cli.help_layout import QdCommand
from tui.cli.preview import confirm_command
from tui.cli.send_op import UnresolvedName
from tui.cli.targets import select_targets, targets_via_own_mesh
from tui.cli.text_arguments import require_text
from tui.exit_codes import FAILED, OK, TIMED_OUT, USAGE, Fail, as_usage_error
from tui.model.ops.job_plan import JobOptions
from tui.ops.condition import Condition, new_condition, with_condition
from tui.ops.op_result import exit_status
from tui.ops.scope import Scope, print_notice
lazy from tui.model.ops.output_mux import summary
lazy from tui.ops.access_probe import probe_access
lazy from tui.ops.exec_many import MAX_CONCURRENT_STARTS, ExecResult, OnItem, exec_on, exec_on_all
lazy from tui.ops.exec_output import CollectedOutput, PrintedOutput
lazy from tui.ops.sender import Target
lazy from tui.ops.wait_for_state import wait_for

type RunOne = Callable[[Target, OnItem, asyncio.Semaphore], Awaitable[ExecResult]]

DEFAULT_PARALLEL = 64
WAIT_TIMEOUT_S = 600.0

# A command that is still running when its host shuts down ends with this error code or this exit status.
INTERRUPTED_CODE = "interrupted"
SIGTERM_STATUS = 128 + 15

ARGV_META_KEY = "tui.cli.commands.operate.run_program.command"
JSON_KEYS = ("node", "result", "status", "stdout", "stderr", "took_ms", "confirm_id")


class RunCommand(QdCommand):
    """A command that parses all arguments after `--` as the remote argv, even if they look like options."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        separator = args.index("--") if "--" in args else len(args)
        ctx.meta[ARGV_META_KEY] = args[separator + 1 :]
        return super().parse_args(ctx, args[:separator])


def _parse_timeout_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    with as_usage_error(f"--timeout {value}"):
        return None if value is None else max(1, duration_ms(value))


@click.command("run", cls=RunCommand)
@click.argument(
    "selectors", nargs=-1, required=True, metavar="SELECTOR... -- CMD...", shell_complete=complete_node_names
)
@click.option(
    "--parallel",
    type=click.IntRange(1, 256),
    default=DEFAULT_PARALLEL,
    show_default=True,
    metavar="N",
    help="Number of hosts that run CMD at the same time.",
)
@click.option(
    "--timeout",
    callback=_parse_timeout_ms,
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
    help="With --rolling: reboot each host after CMD. With `needed`, only hosts that require a reboot are rebooted.",
)
@confirm_option("Run the --undo command after this time, such as 5m, unless you run `qd confirm` first.")
@click.option(
    "--undo",
    callback=parse_command_option,
    metavar="COMMAND",
    help="With --confirm: the command that undoes the change, in quotes. It runs without a shell.",
)
@scoped(
    "yes",
    "wait",
    "dry_run",
    dry_run="With --rolling: show the plan, and start nothing.",
    wait="If CMD reboots the hosts, wait up to 10 minutes for them to return in this state, such as alive.",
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
    argv = click.get_current_context().meta[ARGV_META_KEY]
    if not argv and not (rolling and reboot):
        raise Fail(USAGE, "run: no command given; use `qd run NODE -- CMD`")
    require_text(argv, "`qd ssh NODE CMD` takes any bytes, or use a pattern: -- sh -c 'ls caf*'")
    fields: dict[str, object] = {"argv": argv}
    if timeout is not None:
        fields["timeout_ms"] = timeout
    condition = _rollback_condition(confirm, undo)

    if rolling:
        _check_rolling_options(scope, condition)
        options = JobOptions(batch or "1", apart, drain, reboot or "never", settle)
        return run_async(run_rolling(scope, selectors, fields, options))

    if any((batch, apart, drain, reboot)) or settle is not None:
        raise Fail(USAGE, "run: --batch, --apart, --settle, --drain and --reboot require --rolling")
    if scope.options["dry_run"]:
        raise Fail(USAGE, "run: --dry-run requires --rolling; nothing was started")
    if undo is not None:
        fields["undo"] = undo
    return run_async(_run(scope, selectors, argv, fields, parallel, condition))


def _rollback_condition(confirm: int | None, undo: list[str] | None) -> Condition | None:
    """Returns the rollback id and time limit for --confirm, or None without it. Requires --undo with --confirm."""
    if confirm is None and undo is None:
        return None
    if undo is None:
        raise Fail(USAGE, "run --confirm: needs --undo 'COMMAND', which undoes CMD")
    if confirm is None:
        raise Fail(USAGE, "run --undo: needs --confirm, such as --confirm 5m")
    return new_condition(confirm)


def _check_rolling_options(scope: Scope, condition: Condition | None) -> None:
    """Raises a usage error if --rolling is combined with --confirm or --wait."""
    if condition is not None:
        raise Fail(
            USAGE,
            "run --rolling: --confirm can't be used with it, because the first hosts would undo CMD before the last "
            "ones have run it; first try CMD on one host with --confirm, then run it on all with --rolling",
        )
    if scope.options["wait"] is not None:
        raise Fail(USAGE, "run --rolling: already waits for each host; omit --wait")


async def _run(
    scope: Scope,
    selectors: Sequence[str],
    argv: Sequence[str],
    fields: Mapping[str, object],
    parallel: int,
    condition: Condition | None,
) -> int:
    async with scope.resolver() as resolver:
        selection = await select_targets(resolver, "run", selectors, scope.mesh, effect=Effect.RUN_PROGRAMS)
        targets = await targets_via_own_mesh(resolver, selection)
        missed = selection.missed
        signer = await scope.signer()
        await confirm_command(scope, resolver, "run", shlex.join(argv), selection)
        running: set[str] = set()
        remind_to_confirm(condition, True)

        async def run_one(target: Target, on_item: OnItem, start_slots: asyncio.Semaphore) -> ExecResult:
            ways_in = await probe_access(scope.home, target) if condition else {}
            op_fields = with_condition({**fields, **ways_in}, condition)
            running.add(target.name)
            outcome = await exec_on(
                "run", target, signer, op_fields, on_item, start_slots, resolver.connected_client
            )
            running.remove(target.name)
            has_started = outcome["op_id"] is not None and outcome["result"] != "refused"
            return outcome | {"confirm_id": condition["id"] if condition and has_started else None}

        try:
            if scope.json:
                outcomes = await _print_json(run_one, targets, missed, parallel)
            else:
                outcomes = await _print_output(run_one, targets, parallel)
        except asyncio.CancelledError:
            if running:
                names = ", ".join(sorted(running))
                if condition is None:
                    print_notice(f"interrupted: stopped on {names}; the outcome there is unknown")
                else:
                    print_notice(f"interrupted: the command continues on {names}")
                    remind_to_confirm(condition, True)
            raise

        state = scope.options["wait"]
        if state is not None:
            await _wait_for_restart(scope, state, targets, outcomes)
    return max([_exit_status(each) for each in outcomes] + [name.status for name in missed], default=OK)


async def _wait_for_restart(
    scope: Scope, state: str, targets: Sequence[Target], outcomes: Sequence[ExecResult]
) -> None:
    """Waits until each node that didn't refuse the command has restarted and has `state`. Sets `wait` in its result."""

    async def wait(target: Target, outcome: ExecResult) -> None:
        reached = await wait_for(scope, target, state, WAIT_TIMEOUT_S, restarted=True)
        outcome["wait"] = {"state": state, "reached": reached}
        text = f"{state} again" if reached else f"not {state} within {WAIT_TIMEOUT_S:g} s after a restart"
        print_notice(f"{target.name}: {text}")

    pairs = zip(targets, outcomes, strict=True)
    await asyncio.gather(
        *(wait(target, outcome) for target, outcome in pairs if outcome["result"] != "refused")
    )


async def _print_output(run_one: RunOne, targets: Sequence[Target], parallel: int) -> list[ExecResult]:
    """Runs the program on all targets, streams the output, and prints a summary."""
    output = PrintedOutput([target.name for target in targets], sys.stdout, use_colours())
    start_slots = asyncio.Semaphore(MAX_CONCURRENT_STARTS)

    async def run_at(index: int) -> ExecResult:
        return await run_one(targets[index], lambda item: output.add_output(index, item), start_slots)

    def on_end(index: int, outcome: ExecResult) -> None:
        label, reason = _describe_outcome(outcome)
        output.finish_host(index, label, outcome["result"] == "done" and outcome.get("status") == 0, reason)

    writer = asyncio.create_task(output.write())
    try:
        outcomes = await exec_on_all(len(targets), run_at, parallel, on_end)
        await writer
        return outcomes
    finally:
        await cancel_tasks("printing the output", writer)
        for line in summary(output.hosts):
            print_notice(line)


async def _print_json(
    run_one: RunOne, targets: Sequence[Target], missed: list[UnresolvedName], parallel: int
) -> list[ExecResult]:
    """Runs the program and prints one JSON document at the end."""
    output = CollectedOutput(len(targets))
    start_slots = asyncio.Semaphore(MAX_CONCURRENT_STARTS)

    async def run_at(index: int) -> ExecResult:
        return await run_one(targets[index], lambda item: output.add_output(index, item), start_slots)

    outcomes = await exec_on_all(len(targets), run_at, parallel)
    rows = [
        dict.fromkeys(JSON_KEYS) | {"node": target.name, "id": target.id, "mesh": target.mesh} | outcome
        for target, outcome in zip(targets, outcomes, strict=True)
    ]
    rows += [
        dict.fromkeys(JSON_KEYS) | {"node": row["target"], "result": row["result"], "reason": row["reason"]}
        for _, row in missed
    ]
    output.write_json(rows, json_out())
    return outcomes


def _describe_outcome(outcome: ExecResult) -> tuple[str, str]:
    """Returns (label, reason) for one host's result, such as ("exit 0", ""). Only errors have a reason."""
    if outcome["result"] == "done":
        return f"exit {outcome.get('status')}", ""
    if outcome["result"] == "timed_out":
        return "ended at its time limit; its outcome is unknown", ""
    code = f" ({outcome['code']})" if outcome["code"] else ""
    return str(outcome["result"]), f"{outcome['reason']}{code}"


def _exit_status(outcome: ExecResult) -> int:
    """Returns the exit status for one host. With --wait, a command that was killed by the reboot counts as a success."""
    if "wait" in outcome and not outcome["wait"]["reached"]:
        return TIMED_OUT
    if "wait" in outcome and (outcome["code"] == INTERRUPTED_CODE or outcome.get("status") == SIGTERM_STATUS):
        return OK
    if outcome["result"] == "done":
        return OK if outcome.get("status") == 0 else FAILED
    if outcome["result"] == "timed_out":
        return TIMED_OUT
    return exit_status(outcome)
