"""`qd jobs`: lists, pauses, resumes and cancels the rolling jobs of a mesh."""

from collections.abc import Mapping
from typing import Any

import click

from agent.protocol.lists.jobs import JOBS, output_lines
from discovery.wording import some_names
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.lists import print_list, read_list
from tui.cli.mesh_client import attach_to_meshes
from tui.cli.preview import confirm_mesh_operation
from tui.cli.row_selection import ListArguments, RowSelection
from tui.cli.send_op import print_failure, send_op
from tui.client.dial.reconnect import retry_on_lost_link
from tui.exit_codes import OK
from tui.ops.one_version import require_upgraded
from tui.ops.scope import Scope, print_notice
lazy from agent.views.lists.jobs import JobRow, hosts_lines
lazy from discovery.text import clean
lazy from tui.cli.text_table import table
lazy from tui.model.ops.job_plan import cancel_warnings, summary
lazy from tui.ops.job_client import change_fields, find_job
lazy from tui.ops.prepare import JobControlOperation
lazy from tui.ops.sender import Target

job_argument = click.argument("job", metavar="ID")


def _hosts_of_job(job: Mapping[str, Any]) -> list[object]:
    return [host.get("node_id") for host in job.get("hosts") or ()]


@click.group(cls=ListGroup)
@scoped()
@list_arguments(ListArguments(JOBS.name, _hosts_of_job, "started_at_ms"))
@click.pass_context
def jobs(ctx: click.Context, scope: Scope, selection: RowSelection) -> None:
    """List the jobs started by `qd patch`, `qd reboot`, `qd run --rolling` and `[[patch]]`, newest first.

    The mesh continues a job even if the machine that started it is off.

    \b
    Example:
      qd jobs
    """
    if ctx.invoked_subcommand is None:
        print_list(scope, JOBS, run_async(read_list(scope, JOBS)), selection, empty="no job was started")


@jobs.command("show")
@job_argument
@scoped()
def show(scope: Scope, job: str) -> None:
    """Show the progress or result of a job on each host, and the last output of failed hosts.

    ID: an id from `qd jobs`, or a prefix or suffix of one.

    \b
    Example:
      qd jobs show 01K5RZ2M
    """
    run_async(_show(scope, job))


@retry_on_lost_link
async def _show(scope: Scope, text: str) -> None:
    async with await attach_to_meshes(scope) as client:
        job = await find_job(client, text)
    if scope.json:
        print_json(job.data)
        return
    titles, *lines = hosts_lines(job)
    print_text(table(titles, lines))
    for host in job.hosts:
        output = output_lines(host) if host.failed else []
        if output:
            print_text("\n  ".join([f"\nlast lines on {clean(host.node)}:", *output]))
    if job.reason:
        for line in summary(job, failures=False):
            print_notice(line)


@jobs.command("pause")
@job_argument
@scoped("yes", "timeout")
def pause(scope: Scope, job: str) -> int:
    """Pause a job until `qd jobs resume`: the current hosts finish, and the others wait.

    ID: an id from `qd jobs`, or a prefix or suffix of one.

    \b
    Example:
      qd jobs pause 01K5RZ2M
    """
    return run_async(_control_job(scope, "job_pause", job))


@jobs.command("resume")
@job_argument
@click.option("--retry", is_flag=True, help="Retry the failed hosts.")
@scoped("yes", "timeout")
def resume(scope: Scope, job: str, retry: bool) -> int:
    """Resume a paused or failed job. By default, failed hosts are skipped.

    ID: an id from `qd jobs`, or a prefix or suffix of one.

    \b
    Examples:
      qd jobs resume 01K5RZ2M
      qd jobs resume 01K5RZ2M --retry
    """
    return run_async(_control_job(scope, "job_resume", job, retry))


@jobs.command("cancel")
@job_argument
@scoped("yes", "timeout")
def cancel(scope: Scope, job: str) -> int:
    """Cancel a job. Hosts that have already made changes finish first.

    ID: an id from `qd jobs`, or a prefix or suffix of one.

    \b
    Example:
      qd jobs cancel 01K5RZ2M
    """
    return run_async(_control_job(scope, "job_cancel", job))


async def _control_job(scope: Scope, verb: str, text: str, retry: bool = False) -> int:
    """Pauses, resumes or cancels the rolling job that `text` identifies, and returns the exit status.

    `verb` is `job_pause`, `job_resume` or `job_cancel`. A resumed job skips its failed hosts, unless `retry` is set.
    """
    async with await attach_to_meshes(scope) as meshes:
        job = await find_job(meshes, text)
        client = await meshes.in_mesh(job.mesh or meshes.mesh)
        action = verb.removeprefix("job_")
        description = f"job {job.id}, {job.done} of {job.total} hosts done"
        fields = change_fields(verb, job, retry=retry)
        if verb == "job_resume":
            require_upgraded(await client.nodes(client.mesh), client.mesh)
            failed = [host.node for host in job.hosts if host.failed]
            if failed:
                description += f", {'starting with' if retry else 'without'} {some_names(failed)}"

        receiver = Target.agent(client, job.id)
        operation = JobControlOperation(verb, [JobRow(job, 0.0)], retry)
        await confirm_mesh_operation(scope, operation, receiver, f"{action} job {job.id}?")
        (result,) = await send_op(scope, verb, [(receiver, fields)])

    if scope.json:
        print_json([{key: result.get(key) for key in ("target", "op_id", "op", "result", "reason", "code")}])
    status = print_failure(f"jobs {action}", job.id, result)
    if status:
        return status
    print_notice(f"{action}: {description}")
    if verb == "job_cancel":
        for line in cancel_warnings(job):
            print_notice(line)
    return OK
