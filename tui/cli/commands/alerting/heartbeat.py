"""`qd heartbeat`: runs a scheduled job, and reports its result to the mesh."""

import logging
import os
import time
from typing import Any, NoReturn

import click
import msgspec

from agent.system.home.heartbeat_spool import Report, last_lines
from discovery.text import os_text
from tui.cli.commands.alerting.watched_job import WatchedJob, exit_like_job
from tui.client.heartbeats.heartbeat_agents import deliver, find_agents
from tui.client.heartbeats.heartbeat_marks import RunMarks
from tui.exit_codes import FAILED, OK, USAGE, Fail, error_line

logger = logging.getLogger(__name__)


class _HeartbeatCommand(click.Command):
    """A command that parses all arguments after `--` as the job's argv, even if NAME is missing."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        separator = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:separator])
        if ctx.params.get("job") and not ctx.resilient_parsing:
            raise Fail(USAGE, "heartbeat: more than one NAME; use `qd heartbeat NAME -- COMMAND`")
        ctx.params["job"] = tuple(args[separator + 1 :])
        return rest


@click.command(cls=_HeartbeatCommand)
@click.argument("name")
@click.argument("job", nargs=-1, metavar="[-- COMMAND...]")
@click.option(
    "--home",
    envvar="QD_HOME",
    metavar="DIR",
    help="Configuration folder of the agent. Default: the folder of this host's agent.",
)
@click.option("--mesh", envvar="QD_MESH", metavar="NAME", help="Report only to the agent of this mesh.")
@click.option(
    "--via", envvar="QD_VIA", metavar="NODE", help="Report only to this agent, if this machine has several."
)
def heartbeat(name: str, job: tuple[str, ...], **agent_options: Any) -> int:
    """Run a scheduled job on this host, and report its result. Without COMMAND, report a success.

    NAME is a check of the spec that has `heartbeat`. Put this command in front of the job in its crontab. COMMAND
    always runs, with its own input, output and exit status. If no agent responds, the report is delivered later.

    Root, the agent's own user and the group quarterdeck may report.

    \b
    Example:
      qd heartbeat backup -- restic backup /srv
    """
    name = os_text(name)
    now_ms = time.time_ns() // 10**6
    marks = RunMarks(name, agent_options["home"], agent_options["mesh"], agent_options["via"])
    if job:
        with marks.running(now_ms):
            _run_job(Report(name=name, started_at_ms=now_ms), job, agent_options, marks)
    end = Report(name=name, started_at_ms=now_ms, ended_at_ms=now_ms, unended_ms=marks.oldest_before(now_ms))
    failure = _send_report(end, **agent_options)
    if failure:
        raise failure
    return OK


def _run_job(
    start: Report, argv: tuple[str, ...], agent_options: dict[str, Any], marks: RunMarks
) -> NoReturn:
    """Runs the job, reports its start and end, and exits with the job's status.

    Raises an exception only if the job hasn't started. `tui.cli.main` then runs the job without reporting.
    """
    started_s = time.monotonic()
    job = WatchedJob(argv)
    status = FAILED
    try:
        _send_report(start, **agent_options)
        status = job.wait()
        end = msgspec.structs.replace(
            start,
            took_ms=round((time.monotonic() - started_s) * 1000),
            ended_at_ms=time.time_ns() // 10**6,
            status=status,
            lines=last_lines(job.tail()),
            unended_ms=marks.oldest_before(start.started_at_ms),
        )
        failure = _send_report(end, **agent_options)
        if failure:
            os.write(2, f"{error_line(str(failure), failure.status, 'heartbeat')}\n".encode())
    finally:
        exit_like_job(status)


def _send_report(report: Report, home: str | None, mesh: str | None, via: str | None) -> Fail | None:
    """Delivers the report to the local agents. Returns any error instead of raising it, so the job is unaffected."""
    try:
        return deliver(report, find_agents(home, mesh, via))
    except Exception as error:
        logger.debug("reporting the heartbeat failed", exc_info=True)
        return Fail(FAILED, f"heartbeat {report.name}: not reported: {error}")
