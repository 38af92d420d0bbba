"""`qd jobs`: the jobs that a mesh carries on, and how to pause, resume and cancel one."""

from __future__ import annotations

import click

from agent.core.lists.jobs import JOBS
from tui.cli.common import Scope, document, out, run, say, scoped
from tui.cli.lists import print_list, read_list
from tui.cli.mesh_client import attach_in_mesh
from tui.cli.send_op import print_failure, send_op

job_argument = click.argument("job", metavar="ID")


@click.group(invoke_without_command=True)
@scoped()
@click.pass_context
def jobs(ctx: click.Context, scope: Scope) -> None:
    """List jobs, newest first: what `qd run --rolling` and `qd reboot` started.

    The mesh continues a job even if the machine that started it is off.

    \b
    Example:
      qd jobs
    """
    if ctx.invoked_subcommand is None:
        print_list(scope, JOBS, run(read_list(scope, JOBS)), empty="no job was started")


@jobs.command("show")
@job_argument
@scoped()
def show(scope: Scope, job: str) -> None:
    """Show each host of a job: what it does, or how it ended.

    ID: as `qd jobs` shows it, or its beginning or end.

    \b
    Example:
      qd jobs show 01K5RZ2M
    """
    run(_show(scope, job))


async def _show(scope: Scope, text: str) -> None:
    from agent.core.views.jobs import hosts_lines
    from tui.cli.text_table import table
    from tui.ops.job_client import find_job, list_jobs

    async with await attach_in_mesh(scope) as client:
        job = find_job(text, await list_jobs(client))
    if scope.json:
        document(job)
        return
    titles, *lines = hosts_lines(job)
    out(table(titles, lines))


@jobs.command("pause")
@job_argument
@scoped("yes", "timeout")
def pause(scope: Scope, job: str) -> int:
    """Pause a job until `qd jobs resume`: the current hosts finish, and no further host begins.

    ID: as `qd jobs` shows it, or its beginning or end.

    \b
    Example:
      qd jobs pause 01K5RZ2M
    """
    return run(_change(scope, "job_pause", job))


@jobs.command("resume")
@job_argument
@scoped("yes", "timeout")
def resume(scope: Scope, job: str) -> int:
    """Continue a job that is paused or has failed, without the hosts that failed.

    ID: as `qd jobs` shows it, or its beginning or end.

    \b
    Example:
      qd jobs resume 01K5RZ2M
    """
    return run(_change(scope, "job_resume", job))


@jobs.command("cancel")
@job_argument
@scoped("yes", "timeout")
def cancel(scope: Scope, job: str) -> int:
    """End a job: the current hosts finish, and no further host begins.

    ID: as `qd jobs` shows it, or its beginning or end.

    \b
    Example:
      qd jobs cancel 01K5RZ2M
    """
    return run(_change(scope, "job_cancel", job))


async def _change(scope: Scope, verb: str, text: str) -> int:
    from tui.ops.job_client import change_fields, find_job, list_jobs
    from tui.ops.sender import Target

    async with await attach_in_mesh(scope) as client:
        job = find_job(text, await list_jobs(client))
        word, about = (
            verb.removeprefix("job_"),
            f"job {job['id']}, {job['done']} of {job['total']} hosts done",
        )
        ops = [(Target.agent(client, job["id"]), change_fields(verb, job))]
        (result,) = await send_op(scope, verb, ops, f"{word} {about}?")
    if scope.json:
        document([{key: result.get(key) for key in ("target", "op_id", "op", "result", "reason", "code")}])
    if not (status := print_failure(f"jobs {word}", job["id"], result)):
        say(f"{word}: {about}")
    return status
