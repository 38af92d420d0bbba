"""`qd run --rolling` and `qd reboot`: hosts do their work one batch after the other, as a job that the mesh carries on."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from agent.core.lists.nodes import decode_node
from agent.core.ops.job_args import SETTLE_MAX_MS
from agent.core.quantities import duration_ms
from agent.core.restrictions import Effect
from agent.core.rights import ADMIN
from discovery.wording import counted
from tui.cli.commands.operate.when_back import GONE_STATES
from tui.cli.common import (
    cancel_tasks,
    complete_node_names,
    json_out,
    print_json,
    print_text,
    run_async,
    scoped,
    use_colours,
)
from tui.cli.help_layout import QdCommand
from tui.cli.preview import confirm, prepare_for
from tui.cli.send_op import needs_confirmation, send_op
from tui.cli.targets import near_targets, select_targets
from tui.exit_codes import FAILED, OK, TIMED_OUT, UNREACHABLE, USAGE, Fail
from tui.model.ops.job_plan import Rolling, job_fields
from tui.ops.op_result import exit_status
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from agent.core.lists.jobs import JobHost, ListedJob
    from tui.ops.job_client import JobFollower
    from tui.ops.sender import Target

    Command = Callable[..., Any]
    Preview = Callable[[str, list[list[Target]]], Awaitable[int]]

KEYS = (
    *("node", "result", "status", "stdout", "stderr", "took_ms", "drained", "rebooted"),
    *("reason", "code", "op_id", "confirm_id"),
)


def _settle_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    try:
        return None if value is None else duration_ms(value, SETTLE_MAX_MS)
    except ValueError as error:
        raise Fail(USAGE, f"--settle {value}: {error}") from error


settle_option = click.option(
    "--settle",
    callback=_settle_ms,
    metavar="DURATION",
    help="How long each service started on a host must stay up before the next host starts. Default: 20s. "
    "With 0 services only have to run, and health checks, ports, checks and earlier hosts are skipped.",
)


def batch_options(command: Command) -> Command:
    """Adds `--batch` and `--apart` to a command."""
    apart = click.option(
        "--apart",
        metavar="tag.KEY",
        help="Never process hosts with the same value of this tag at the same time, such as tag.rack.",
    )
    batch = click.option(
        "--batch",
        metavar="N|P%",
        help="Number or percentage of hosts to process at once, such as 20%. Default: 1.",
    )
    return batch(apart(command))


@click.command(cls=QdCommand)
@click.argument(
    "selectors", nargs=-1, required=True, metavar="SELECTOR...", shell_complete=complete_node_names
)
@batch_options
@settle_option
@scoped("yes", "dry_run")
def reboot(
    scope: Scope, selectors: tuple[str, ...], batch: str | None, apart: str | None, settle: int | None
) -> int:
    """Drain, reboot and resume hosts, one at a time.

    A host waits for package managers, inhibitors and tasks before it reboots. The next host starts when this host and
    its services are as healthy as before. Named hosts reboot in the order given. A failure stops the job. The job
    continues even if you close your laptop; `qd jobs` shows the progress. Requires the admin role.

    To run a command on each host, too, use `qd run --rolling`.

    SELECTOR: the name of a node, `all`, or a filter such as tag.zone=a.

    \b
    Example:
      qd reboot all
    """
    return run_async(run_rolling(scope, selectors, {}, Rolling(batch or "1", apart, True, "always", settle)))


async def run_rolling(
    scope: Scope,
    words: Sequence[str],
    fields: Mapping[str, object],
    options: Rolling,
    preview: Preview | None = None,
) -> int:
    """Starts a job and follows it to its end. `fields`: the command, as for `run`, or `patch`. With `preview`
    nothing is started: it gets the plan in words, and the hosts in their batches."""
    from tui.ops.job_client import JobFollower
    from tui.ops.prepare import JobOperation
    from tui.ops.prepare.jobs import ONE_MESH

    if preview is None and scope.options.get("dry_run"):
        preview = partial(_print_plan, scope)
    operation = JobOperation(fields, options, ())
    verb = operation.verb
    async with scope.resolver() as resolver:
        selection = await select_targets(
            resolver, verb, words, scope.mesh, confirm_with=scope, effect=Effect.RUN_PROGRAMS
        )
        targets = await near_targets(resolver, selection)
        if selection.missed:
            raise Fail(max(status for _, status, _ in selection.missed), f"{verb}: nothing was started")
        client = targets[0].client
        if any(target.mesh != client.mesh for target in targets):
            raise Fail(USAGE, f"{verb}: {ONE_MESH}")
        targets = await asyncio.gather(*map(_with_max_role, targets))
        selected_ids = [target.id for target in selection.targets]
        operation = replace(operation, node_ids=selected_ids, is_named=selection.host_filter is None)
        prepared = await prepare_for(resolver, operation, targets, selection.host_filter)
        by_id = {target.id: target for target in targets}
        batches = [[by_id[host] for host in batch] for batch in prepared.batches]
        targets = [target for batch in batches for target in batch]

        if preview is None and needs_confirmation(scope):
            await confirm(scope, "job", targets, prepared.forecast, verb)
        else:
            for warning in prepared.forecast.warnings:
                print_notice(warning)
        if preview is not None:
            return await preview(prepared.forecast.order_text, batches)

        nodes = await client.nodes(client.mesh)
        wall_ms = (await client.challenge(client.id))["wall_ms"]
        job = job_fields(prepared.fields, options, prepared.batches, nodes, wall_ms)
        (result,) = await send_op(scope, "job", [(targets[0].agent(client), job)])
        if status := exit_status(result):
            raise Fail(status, f"{verb}: {result['reason']}")
        job_id = str(result["op_id"])
        print_notice(f"job {job_id}: {counted(len(targets), 'host')}; it continues if you disconnect")
        if job["others"] and result["recorded"] == "local":
            print_notice(f"only {client.name} has the job so far: stay connected until the first host starts")
        follower = JobFollower(job_id, client, lambda: resolver.reach(targets[0]))
        try:
            return await _follow(scope, follower, targets)
        except asyncio.CancelledError:
            print_notice(f"the job continues: `qd jobs` shows it, `qd jobs cancel {job_id}` cancels it")
            raise


async def _print_plan(scope: Scope, plan: str, batches: list[list[Target]]) -> int:
    """Prints the dry run of a reboot or a rolling command."""
    if not scope.json:
        print_text(f"{plan}\nnothing was started")
        return OK
    rows = [
        {"node": target.name, "id": target.id, "mesh": target.mesh, "batch": number, "dry_run": True}
        for number, batch in enumerate(batches, 1)
        for target in batch
    ]
    print_json(rows)
    return OK


async def _with_max_role(target: Target) -> Target:
    """Returns the target with `max_role` in its row. An agent of 0.3.0 shows a limited host only as cordoned."""
    row = target.row
    if row is None or row.max_role is not None or not row.cordoned or target.state in GONE_STATES:
        return target
    challenge = await target.client.challenge(target.id)
    return replace(target, row=decode_node({**row.data, "max_role": challenge.get("max_role", ADMIN)}))


async def _follow(scope: Scope, follower: JobFollower, targets: Sequence[Target]) -> int:
    """Prints the progress and the output of each host until the end, then how to go on."""
    from agent.core.lists.decode_row import decode_row
    from agent.core.lists.jobs import ListedJob
    from tui.model.ops.job_plan import host_text, state_text, summary
    from tui.ops.exec_output import CollectedOutput, PrintedOutput

    kept = CollectedOutput(len(targets))
    printed = PrintedOutput([target.name for target in targets], sys.stdout, use_colours())
    places = {target.id: at for at, target in enumerate(targets)}
    last_printed: dict[str, str] = {}
    job: ListedJob | None = None
    writing = None if scope.json else asyncio.create_task(printed.write())
    try:
        async for row in follower.rows():
            last_reason = job.reason if job else None
            job = decode_row(ListedJob, row)
            if job.state in ("running", "paused") and job.reason not in (None, last_reason):
                print_notice(f"job {state_text(job)}")
            for host in job.hosts:
                node = host["node_id"]
                text = host_text(host)
                if host["stage"] is None or last_printed.get(node) == text:
                    continue
                last_printed[node] = text
                print_notice(f"{host['node']}: {text}")
                if host["stage"] in ("done", "failed"):
                    for item in await follower.output(node) if host["status"] is not None else ():
                        await (kept if scope.json else printed).hear(places[node], item)
                    printed.ended(places[node], text, True)
        if writing is not None:
            for node in places.keys() - last_printed.keys():
                printed.ended(places[node], "", True)
            await writing
    finally:
        await cancel_tasks("printing the output", writing)
    assert job is not None  # The follower ends only after the row of the finished job.
    hosts = {host["node_id"]: host for host in job.hosts}
    for line in summary(job):
        print_notice(line)
    if scope.json:
        kept.document([_result(target, job, hosts[target.id]) for target in targets], json_out())
    return max(_status(hosts[target.id]) for target in targets)


def _result(target: Target, job: ListedJob, host: JobHost) -> dict[str, object]:
    """Returns the row of a host, as `qd run` has it."""
    reason = host["reason"]
    if host["stage"] is None and not reason:
        reason = f"job {job.id} {job.state} before its turn"
    return {
        **dict.fromkeys(KEYS),
        "node": target.name,
        "id": target.id,
        "mesh": target.mesh,
        "job": job.id,
        "result": host["result"] or "not_tried",
        "status": host["status"],
        "took_ms": host["took_ms"],
        "drained": host["drained"],
        "rebooted": host["rebooted"],
        "reason": reason,
    }


def _status(host: JobHost) -> int:
    """Returns the exit status for one host."""
    if host["result"] == "done":
        return OK if host["status"] in (0, None) else FAILED
    return {"timed_out": TIMED_OUT, "unreachable": UNREACHABLE}.get(str(host["result"]), FAILED)
