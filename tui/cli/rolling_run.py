"""`qd run --rolling` and `qd reboot`: hosts do their work one batch after the other, as a job that the mesh carries on."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from agent.core.ops.job_args import SETTLE_MAX_MS, SETTLE_MS
from agent.core.ops.job_batches import batch_size, plan_batches, plan_in_order, tag_key
from agent.core.quantities import duration_ms
from agent.core.restrictions import Effect
from agent.core.rights import ADMIN, require_max_role
from discovery.errors import QuarterdeckError, Refused
from discovery.levels import PATCHING, SETTLING, supports, too_old
from discovery.wording import counted, some_names
from tui.cli.common import cancel_tasks, colours, document, json_out, node_names, out, run, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.send_op import asks, send_op
from tui.cli.targets import ask_confirmation, is_term, near_targets, select_targets
from tui.exit_codes import FAILED, OK, TIMED_OUT, UNREACHABLE, USAGE, Fail
from tui.model.job_plan import Rolling, job_fields, plan_text
from tui.ops.op_result import exit_status
from tui.ops.scope import Scope, say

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
@click.argument("selectors", nargs=-1, required=True, metavar="SELECTOR...", shell_complete=node_names)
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

    SELECTOR: the name of a node, or a filter such as kind:compute or tag.zone=a.

    \b
    Example:
      qd reboot kind:compute
    """
    return run(run_rolling(scope, selectors, {}, Rolling(batch or "1", apart, True, "always", settle)))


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

    if preview is None and scope.more.get("dry_run"):
        preview = partial(_print_plan, scope)
    verb = "patch" if "patch" in fields else "run --rolling" if fields.get("argv") else "reboot"
    async with scope.resolver() as resolver:
        selection = await select_targets(
            resolver, verb, words, scope.mesh, confirm_with=scope, effect=Effect.RUN_PROGRAMS
        )
        targets = await near_targets(resolver, selection)
        if selection.missed:
            raise Fail(max(status for _, status, _ in selection.missed), f"{verb}: nothing was started")
        targets = await _without_limited(verb, targets, words)
        client = targets[0].client
        if len({target.mesh for target in targets}) > 1 or targets[0].mesh != client.mesh:
            raise Fail(
                USAGE,
                f"{verb}: all hosts must be in one mesh; name it with --mesh, or one of its nodes with --via",
            )
        if gone := [target.name for target in targets if target.state in ("dead", "leaving")]:
            raise Fail(
                UNREACHABLE,
                f"{verb}: {', '.join(gone)}: not running; exclude such hosts with !state:dead in a filter",
            )
        is_typed = not all(map(is_term, words))
        typed = [target.id for target in selection.targets]
        targets.sort(key=lambda target: typed.index(target.id) if is_typed else target.is_agent)
        batches = _plan(verb, targets, options, is_typed)
        names = {target.id: target.name for target in targets}
        if "patch" in fields:
            _refuse_old(targets)
            await _name_failed_patch(targets[0])
        settling = _settle_fields(verb, options.settle_ms, targets)
        if options.reboot != "never":
            await _warn_about_reboot(targets)
        plan = plan_text(fields, options, batches, names)
        if selection.elsewhere and (preview is not None or not asks(scope)):
            say(selection.elsewhere)  # otherwise the confirmation says it
        if preview is not None:
            by_id = {target.id: target for target in targets}
            return await preview(plan, [[by_id[host] for host in batch] for batch in batches])
        ask_confirmation(scope, verb, plan, selection)
        nodes, wall_ms = await client.nodes(client.mesh), (await client.challenge(client.id))["wall_ms"]
        job = job_fields({**fields, **settling}, options, batches, nodes, wall_ms)
        (result,) = await send_op(scope, "job", [(targets[0].agent(client), job)])
        if status := exit_status(result):
            raise Fail(status, f"{verb}: {result['reason']}")
        job_id = str(result["op_id"])
        say(f"job {job_id}: {counted(len(targets), 'host')}; it continues if you disconnect")
        if job["others"] and result["recorded"] == "local":
            say(f"only {client.name} has the job so far: stay connected until the first host starts")
        follower = JobFollower(job_id, client, lambda: resolver.reach(targets[0]))
        try:
            return await _follow(scope, follower, targets)
        except asyncio.CancelledError:
            say(f"the job continues: `qd jobs` shows it, `qd jobs cancel {job_id}` cancels it")
            raise


def _refuse_old(targets: Sequence[Target]) -> None:
    """Raises Refused `old_build` if a host, or the node that answers, can't read a job that patches."""
    client = targets[0].client
    old = [target.name for target in targets if not supports(target.row or client.hello, PATCHING)]
    if old := old if supports(client.hello, PATCHING) else [client.name]:
        raise Refused("old_build", f"patch: {too_old(*old, to='patch')}")


async def _name_failed_patch(target: Target) -> None:
    """Names the last job that patched, if it has failed: a new one may bring its packages to further hosts."""
    from agent.core.lists.jobs import JOBS
    from agent.core.safe_text import clean

    try:
        rows = (await target.client.fetch(JOBS)).typed_rows()
    except QuarterdeckError as error:
        say(f"can't determine the result of the last patch job: {error}")
        return
    patches = (row for row in rows if row.op == "patch" and not row.missed)
    last = max(patches, key=lambda row: row.started_at_ms, default=None)
    if last is not None and last.state == "failed" and any(host["upgraded"] for host in last.hosts):
        say(f"the last patch job failed, and this one may harm more hosts: {clean(last.reason)}")


def _settle_fields(verb: str, settle_ms: int | None, targets: Sequence[Target]) -> dict[str, int]:
    """Returns `--settle` as an argument of the job, where it changes something: 0.3.0 can't read it, and always judges as
    with 0. Raises Refused `old_build` if such a node would have to read it."""
    client = targets[0].client
    old = [target.name for target in targets if not supports(target.row or client.hello, SETTLING)]
    if settle_ms is None and old:
        say(f"{some_names(old)}: an older version, which only waits until the services run again")
    if (
        settle_ms is None
        or (settle_ms == 0 and len(old) == len(targets))
        or (settle_ms == SETTLE_MS and not old)
    ):
        return {}
    if old := [client.name] if not supports(client.hello, SETTLING) else old:
        raise Refused("old_build", f"{verb}: {too_old(*old, to='take --settle')}")
    return {"settle_ms": settle_ms}


async def _warn_about_reboot(targets: Sequence[Target]) -> None:
    """Names what the health gate doesn't wait for after a reboot of each host."""
    from agent.core.lists.listing import Query
    from agent.core.lists.services import SERVICES
    from agent.core.safe_text import clean
    from tui.model.reboot_warnings import reboot_warnings

    query = Query(nodes=tuple(target.id for target in targets), all=True)
    try:
        listing = await targets[0].client.fetch(SERVICES, query)
    except QuarterdeckError as error:
        say(f"can't determine which services are not enabled: {error}")
        return
    services = SERVICES.parse(listing.rows)
    incomplete = {*listing.missing.names, *(each.node for each in listing.unread if not each.is_absent)}
    for target in targets:
        if target.name in incomplete:
            say(
                f"{target.name}: can't determine which services are not enabled; see `qd services {target.name}`"
            )
        for warning in reboot_warnings([service for service in services if service.node_id == target.id]):
            say(clean(f"{target.name}: {warning}"))


async def _print_plan(scope: Scope, plan: str, batches: list[list[Target]]) -> int:
    """Prints the dry run of a reboot or a rolling command."""
    if not scope.json:
        out(f"{plan}\nnothing was started")
        return OK
    rows = [
        {"node": target.name, "id": target.id, "mesh": target.mesh, "batch": number, "dry_run": True}
        for number, batch in enumerate(batches, 1)
        for target in batch
    ]
    document(rows)
    return OK


async def _without_limited(verb: str, targets: Sequence[Target], words: Sequence[str]) -> list[Target]:
    """Returns the hosts whose `max_role` allows a job, and names the others. Raises Refused `max_role` for one that was
    selected by its name, and if none is left."""
    max_roles = await asyncio.gather(*map(_max_role, targets))
    limited = {target.name: role for target, role in zip(targets, max_roles, strict=True) if role != ADMIN}
    if not all(map(is_term, words)) or len(limited) == len(targets):
        for name, max_role in limited.items():
            require_max_role(name, max_role, ADMIN, f"{verb}: a job")
    if limited:
        say(f"skipped, because their max_role allows no jobs: {', '.join(limited)}")
    return [target for target in targets if target.name not in limited]


async def _max_role(target: Target) -> str:
    """Returns the `max_role` of a host. An agent of 0.3.0 only shows a limited host as cordoned, so that host is asked."""
    row = target.row
    if row is None:
        return ADMIN
    if row.get("max_role") is None and row.get("cordoned") and target.state not in ("dead", "leaving"):
        return (await target.client.challenge(target.id)).get("max_role", ADMIN)
    return str(row.get("max_role") or ADMIN)


def _plan(verb: str, targets: Sequence[Target], options: Rolling, is_typed: bool) -> list[list[str]]:
    """Returns the batches of host ids. If the order `is_typed`, no host goes before one that stands before it."""
    try:
        size = batch_size(options.batch, len(targets))
    except ValueError as error:
        raise Fail(USAGE, f"{verb}: --batch {options.batch}: {error}") from error
    if options.apart is None:
        return plan_batches([target.id for target in targets], size)
    try:
        key = tag_key(options.apart)
    except ValueError as error:
        raise Fail(USAGE, f"{verb}: --apart {options.apart}: {error}") from error
    values = {target.id: _tag(target, key) for target in targets}
    lacking = [target.name for target in targets if values[target.id] is None]
    if len(lacking) == len(targets):
        raise Fail(USAGE, f"{verb}: --apart {options.apart}: none of these hosts has this tag")
    if lacking:
        say(f"without {options.apart}, so never two of them at a time: {', '.join(lacking)}")
    plan = plan_in_order if is_typed else plan_batches
    return plan([target.id for target in targets], size, lambda host: values[host] or "")


def _tag(target: Target, key: str) -> str | None:
    tags = target.row.get("tags") if target.row else None
    return str(tags[key]) if isinstance(tags, dict) and key in tags else None


async def _follow(scope: Scope, follower: JobFollower, targets: Sequence[Target]) -> int:
    """Prints the progress and the output of each host until the end, then how to go on."""
    from agent.core.lists.decode_row import decode_row
    from agent.core.lists.jobs import ListedJob
    from tui.model.job_plan import host_text, state_text, summary
    from tui.ops.exec_output import CollectedOutput, PrintedOutput

    kept = CollectedOutput(len(targets))
    printed = PrintedOutput([target.name for target in targets], sys.stdout, colours())
    places = {target.id: at for at, target in enumerate(targets)}
    last_printed: dict[str, str] = {}
    job: ListedJob | None = None
    writing = None if scope.json else asyncio.create_task(printed.write())
    try:
        async for row in follower.rows():
            last_reason = job.reason if job else None
            job = decode_row(ListedJob, row)
            if job.state in ("running", "paused") and job.reason not in (None, last_reason):
                say(f"job {state_text(job)}")
            for host in job.hosts:
                node = host["node_id"]
                text = host_text(host)
                if host["stage"] is None or last_printed.get(node) == text:
                    continue
                last_printed[node] = text
                say(f"{host['node']}: {text}")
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
        say(line)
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
