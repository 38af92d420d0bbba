"""`qd reboot`, and the code that starts and follows rolling jobs, which process hosts one batch at a time."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import click

from agent.protocol.ops.job_args import SETTLE_MAX_MS
from agent.protocol.restrictions import Effect
from agent.text.quantities import duration_ms
from discovery.wording import counted
from tui.cli.common import (
    cancel_tasks,
    complete_node_names,
    json_out,
    needs_confirmation,
    print_json,
    print_text,
    run_async,
    scoped,
    use_colours,
)
from tui.cli.help_layout import QdCommand
from tui.cli.preview import confirm, prepare_for
from tui.cli.send_op import send_op
from tui.cli.targets import select_targets, targets_via_own_mesh
from tui.exit_codes import FAILED, OK, TIMED_OUT, UNREACHABLE, USAGE, Fail, as_usage_error
from tui.model.ops.job_plan import JobOptions, job_fields
from tui.ops.op_result import exit_status
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.lists.jobs import JobHost, ListedJob
lazy from discovery.errors import Refused
lazy from tui.cli.targets import Selection
lazy from tui.client.client import Client
lazy from tui.keys.signers import Fields
lazy from tui.model.ops.job_plan import host_text, state_text, summary
lazy from tui.ops.exec_output import CollectedOutput, PrintedOutput
lazy from tui.ops.job_client import JobFollower
lazy from tui.ops.prepare import JobOperation, Prepared
lazy from tui.ops.prepare.jobs import ONE_MESH, JobRefused
lazy from tui.ops.sender import Target, TargetResolver

type Command = Callable[..., Any]
type Preview = Callable[[Prepared, list[list[Target]]], Awaitable[int]]

JSON_KEYS = (
    "node", "result", "status", "stdout", "stderr", "took_ms", "drained", "rebooted", "reason", "code", "op_id",
    "confirm_id",
)  # fmt: skip


def _parse_settle_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    with as_usage_error(f"--settle {value}"):
        return None if value is None else duration_ms(value, SETTLE_MAX_MS)


settle_option = click.option(
    "--settle",
    callback=_parse_settle_ms,
    metavar="DURATION",
    help="How long newly started services must stay up before the job moves to the next host. Default: 20s. With 0, the "
    "job only verifies that the services are running.",
)


def batch_options(command: Command) -> Command:
    apart = click.option(
        "--apart",
        metavar="tag.KEY",
        help="Put hosts with the same value of this tag, such as tag.rack, in separate batches.",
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
@click.option(
    "--force", is_flag=True, help="Reboot a host even if the last reload of one of its services failed."
)
@scoped("yes", "dry_run")
def reboot(
    scope: Scope,
    selectors: tuple[str, ...],
    batch: str | None,
    apart: str | None,
    settle: int | None,
    force: bool,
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
    options = JobOptions(batch or "1", apart, True, "always", settle)
    return run_async(run_rolling(scope, selectors, {"force": True} if force else {}, options))


async def run_rolling(
    scope: Scope,
    selectors: Sequence[str],
    fields: Mapping[str, object],
    options: JobOptions,
    preview: Preview | None = None,
) -> int:
    """Starts a job that processes hosts batch by batch, prints its progress, and returns the exit status.

    `fields` describes the work on each host: the arguments of `qd run`, a `patch` entry, or at most `force` for a reboot.
    Passing `preview` makes this a dry run, which only calls `preview(prepared job, batches of hosts)`.
    """
    if preview is None and scope.options.get("dry_run"):
        preview = partial(_print_plan, scope)
    operation = JobOperation(fields, options, ())
    async with scope.resolver() as resolver:
        selection = await select_targets(
            resolver, operation.verb, selectors, scope.mesh, effect=Effect.RUN_PROGRAMS
        )
        return await run_job(scope, resolver, operation, selection, preview)


async def run_job(
    scope: Scope,
    resolver: TargetResolver,
    operation: JobOperation,
    selection: Selection,
    preview: Preview | None,
) -> int:
    """Confirms, starts and follows a job on the selected hosts, as `run_rolling` describes."""
    verb = operation.verb
    targets = await _job_targets(resolver, verb, selection)
    client = targets[0].client
    selected_ids = [target.id for target in selection.targets]
    operation = replace(operation, node_ids=selected_ids, is_named=selection.host_filter is None)
    try:
        prepared = await prepare_for(resolver, operation, targets, selection.host_filter)
        if prepared.refusal is not None and preview is None:
            raise prepared.refusal
    except JobRefused as error:
        if scope.json:
            print_json([_refused_json_row(host, error.by_host.get(host.id)) for host in selection.targets])
        raise
    if prepared.refusal is not None:
        print_notice(f"this job would be refused: {prepared.refusal}")
    by_id = {target.id: target for target in targets}
    batches = [[by_id[host] for host in batch] for batch in prepared.batches]
    targets = [target for batch in batches for target in batch]

    if preview is None and needs_confirmation(scope):
        await confirm(scope, "job", targets, prepared.forecast, verb)
    else:
        for warning in prepared.forecast.warnings:
            print_notice(warning)
    if preview is not None:
        return await preview(prepared, batches)

    nodes = await client.nodes(client.mesh)
    wall_ms = (await client.challenge(client.id))["wall_ms"]
    job = job_fields(prepared.fields, operation.options, prepared.batches, nodes, wall_ms)
    job_id = await _start_job(scope, verb, client, job, len(targets))
    return await _follow_job(scope, resolver, client, job_id, targets)


async def _job_targets(resolver: TargetResolver, verb: str, selection: Selection) -> list[Target]:
    """Returns the hosts of a job. Raises Fail unless all names were resolved and all hosts are in the client's mesh."""
    targets = await targets_via_own_mesh(resolver, selection)
    if selection.missed:
        raise Fail(max(name.status for name in selection.missed), f"{verb}: nothing was started")
    mesh = targets[0].client.mesh
    if any(target.mesh != mesh for target in targets):
        raise Fail(USAGE, f"{verb}: {ONE_MESH}")
    return targets


async def _start_job(scope: Scope, verb: str, client: Client, job: Fields, host_count: int) -> str:
    """Submits the job to the client's agent, and returns the job's id. Raises Fail if the job isn't accepted."""
    (result,) = await send_op(scope, "job", [(Target.agent(client), job)])
    status = exit_status(result)
    if status:
        raise Fail(status, f"{verb}: {result['reason']}")
    job_id = str(result["op_id"])
    print_notice(f"job {job_id}: {counted(host_count, 'host')}; it continues if you disconnect")
    if job["others"] and result["recorded"] == "local":
        print_notice(f"only {client.name} has the job so far: stay connected until the first host starts")
    return job_id


async def _print_plan(scope: Scope, prepared: Prepared, batches: list[list[Target]]) -> int:
    """Prints the dry run of a reboot or a rolling command."""
    if not scope.json:
        print_text(f"{prepared.forecast.order_text}\nnothing was started")
        return OK
    rows = []
    for number, batch in enumerate(batches, 1):
        for target in batch:
            rows.append(
                {"node": target.name, "id": target.id, "mesh": target.mesh, "batch": number, "dry_run": True}
            )
    print_json(rows)
    return OK


async def _follow_job(
    scope: Scope, resolver: TargetResolver, client: Client, job_id: str, targets: Sequence[Target]
) -> int:
    """Prints the job's progress and summary, and returns the exit status. Ctrl+C leaves the job running."""
    follower = JobFollower(job_id, client, lambda: resolver.connected_client(targets[0]))
    printer = _JobPrinter(follower, targets, as_json=scope.json)
    try:
        job = await printer.run()
    except asyncio.CancelledError:
        print_notice(f"the job continues: `qd jobs` shows it, `qd jobs cancel {job_id}` cancels it")
        raise

    hosts = {host.node_id: host for host in job.hosts}
    for line in summary(job):
        print_notice(line)
    if scope.json:
        printer.collected.write_json(
            [_json_row(target, job, hosts[target.id]) for target in targets], json_out()
        )
    return max(_exit_status(hosts[target.id]) for target in targets)


class _JobPrinter:
    """Prints each host's progress and output during a job. With `as_json`, stores the output in `collected` instead."""

    def __init__(self, follower: JobFollower, targets: Sequence[Target], *, as_json: bool) -> None:
        self.collected = CollectedOutput(len(targets))
        self._printed = PrintedOutput([target.name for target in targets], sys.stdout, use_colours())
        self._follower = follower
        self._as_json = as_json
        self._indexes = {target.id: index for index, target in enumerate(targets)}
        self._last_texts: dict[str, str] = {}
        """The last progress text that was printed for each host, by node id."""

    async def run(self) -> ListedJob:
        """Prints updates until the job ends, and returns the finished job."""
        job: ListedJob | None = None
        writer = None if self._as_json else asyncio.create_task(self._printed.write())
        try:
            async for latest in self._follower.rows():
                last_reason = job.reason if job else None
                job = latest
                if job.state in ("running", "paused") and job.reason not in (None, last_reason):
                    print_notice(f"job {state_text(job)}")
                for host in job.hosts:
                    await self._print_host(host)
            if writer is not None:
                # The writer waits for every host, including those that the job never started.
                for node_id in self._indexes.keys() - self._last_texts.keys():
                    self._printed.finish_host(self._indexes[node_id], "", True)
                await writer
        finally:
            await cancel_tasks("printing the output", writer)
        assert job is not None  # The follower ends only after the row of the finished job.
        return job

    async def _print_host(self, host: JobHost) -> None:
        """Prints a host's progress if it has changed, and the host's output once the host has finished."""
        node_id = host.node_id
        text = host_text(host)
        if host.stage is None or self._last_texts.get(node_id) == text:
            return
        self._last_texts[node_id] = text
        print_notice(f"{host.node}: {text}")
        if host.stage not in ("done", "failed"):
            return

        index = self._indexes[node_id]
        if host.status is not None:
            output = self.collected if self._as_json else self._printed
            items = await self._follower.output(node_id)
            if not items and host.output:  # an image job has only the lines in its report
                items = [{"out": f"{host.output}\n".encode()}]
            for item in items:
                await output.add_output(index, item)
        self._printed.finish_host(index, text, True)


def _json_row(target: Target, job: ListedJob, host: JobHost) -> dict[str, object]:
    """Returns a host's result in the format of `qd run --json`."""
    reason = host.reason
    if host.stage is None and not reason:
        reason = f"job {job.id} {job.state} before its turn"
    return {
        **dict.fromkeys(JSON_KEYS),
        "node": target.name,
        "id": target.id,
        "mesh": target.mesh,
        "job": job.id,
        "result": host.result or "not_tried",
        "status": host.status,
        "took_ms": host.took_ms,
        "drained": host.drained,
        "rebooted": host.rebooted,
        "reason": reason,
    }


def _refused_json_row(target: Target, refusal: Refused | None) -> dict[str, object]:
    """Returns a host's row for a job that didn't start. `refusal` is None if only other hosts refused the job."""
    return {
        **dict.fromkeys(JSON_KEYS),
        "node": target.name,
        "id": target.id,
        "mesh": target.mesh,
        "job": None,
        "result": "refused" if refusal else "not_tried",
        "stdout": "",
        "stderr": "",
        "drained": False,
        "rebooted": False,
        "reason": refusal.sentence if refusal else "another host can't do the job",
        "code": refusal.code if refusal else None,
    }


def _exit_status(host: JobHost) -> int:
    if host.result == "done":
        return OK if host.status in (0, None) else FAILED
    return {"timed_out": TIMED_OUT, "unreachable": UNREACHABLE}.get(str(host.result), FAILED)
