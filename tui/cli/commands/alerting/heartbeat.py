"""`qd heartbeat`: runs a scheduled job, and tells the mesh how it went."""

from __future__ import annotations

import logging
import os
import time
from typing import Any, NoReturn

import click
import msgspec

from agent.process.home.heartbeat_spool import Report, last_lines
from agent.process.host_text import host_text
from tui.cli.commands.alerting.watched_job import WatchedJob, end_as
from tui.client.heartbeat_agents import deliver, find_agents
from tui.client.heartbeat_marks import RunMarks
from tui.exit_codes import FAILED, OK, USAGE, Fail, error_line

logger = logging.getLogger(__name__)


class _WithJob(click.Command):
    """Takes all words after `--` as the job, also if NAME is missing."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        at = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:at])
        if ctx.params.get("job") and not ctx.resilient_parsing:
            raise Fail(USAGE, "heartbeat: more than one NAME; use `qd heartbeat NAME -- COMMAND`")
        ctx.params["job"] = tuple(args[at + 1 :])
        return rest


@click.command(cls=_WithJob)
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
def heartbeat(name: str, job: tuple[str, ...], **agent: Any) -> int:
    """Run a scheduled job on this host, and report its result. Without COMMAND, report a success.

    NAME is a check of the spec that has `heartbeat`. Put this command in front of the job in its crontab. COMMAND
    always runs, with its own input, output and exit status. If no agent responds, the report is delivered later.

    Root, the agent's own user and the group quarterdeck may report.

    \b
    Example:
      qd heartbeat backup -- restic backup /srv
    """
    name, now_ms = host_text(name), time.time_ns() // 10**6
    marks = RunMarks(name, agent["home"], agent["mesh"], agent["via"])
    if job:
        with marks.running(now_ms):
            _run(Report(name=name, started_at_ms=now_ms), job, agent, marks)
    end = Report(name=name, started_at_ms=now_ms, ended_at_ms=now_ms, unended_ms=marks.oldest_before(now_ms))
    if lost := _report(end, **agent):
        raise lost
    return OK


def _run(start: Report, words: tuple[str, ...], agent: dict[str, Any], marks: RunMarks) -> NoReturn:
    """Runs the job, and ends as it does. If this raises an error the job hasn't started, and `tui.cli.main` runs it."""
    began = time.monotonic()
    job, status = WatchedJob(words), FAILED
    try:
        _report(start, **agent)
        status = job.wait()
        end = msgspec.structs.replace(
            start,
            took_ms=round((time.monotonic() - began) * 1000),
            ended_at_ms=time.time_ns() // 10**6,
            status=status,
            lines=last_lines(job.tail()),
            unended_ms=marks.oldest_before(start.started_at_ms),
        )
        if lost := _report(end, **agent):
            os.write(2, f"{error_line(str(lost), lost.status, 'heartbeat')}\n".encode())
    finally:
        end_as(status)


def _report(report: Report, home: str | None, mesh: str | None, via: str | None) -> Fail | None:
    try:
        return deliver(report, find_agents(home, mesh, via))
    except Exception as error:  # no error may reach the job
        logger.debug("reporting the heartbeat failed", exc_info=True)
        return Fail(FAILED, f"heartbeat {report.name}: not reported: {error}")
