"""Runs the commands of this host's turn in a job. A command survives a restart of the agent."""

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from pathlib import Path

from agent.chain.admin.admin_state import Job
from agent.exec.remote_command import CommandExit, CommandRecord, RemoteCommand, last_output
from agent.exec.running_commands import describe_exit, node_variables, save_failed_output
from agent.jobs.job_state import OUTPUT_CHARS
from agent.jobs.turn_state import TurnFailed
from agent.jobs.turn_tracker import SLOW_POLL_S, TurnTracker
from agent.system.files.disk_threads import run_on_disk
from agent.system.runtime.event_log import wall_ms
from agent.text.masking import Source, mask
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.text import clean
from discovery.time_units import HOUR_S
from discovery.wording import span_text

logger = logging.getLogger(__name__)

DOWNLOAD_S = 3 * HOUR_S
"""Timeout for downloading package lists and packages. apt itself never gives up on a server that trickles data."""
OUTPUT_LINES = 20
LINE_CHARS = 300


async def run_command(tracker: TurnTracker, job: Job, argv: Sequence[str], folder: Path) -> None:
    """Runs a job's command, or reattaches to it after an agent restart, and stores its exit status and output.

    Raises TurnFailed unless the command exits with status 0 before its timeout.
    """
    state = tracker.state
    command = RemoteCommand.find(folder) or await _start(tracker, job, argv, folder)
    # In the stage `begin` the command only downloads, so a cancel can safely interrupt it.
    while state.stage == "begin" and command.ending is None:
        if tracker.is_cancelled:
            command.terminate()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(command.wait(), SLOW_POLL_S)
    tracker.stop_if_cancelled()
    ending = await command.wait()
    logger.debug("job %s: command exited with status %s", state.job, ending.status)

    state.status = ending.status
    with log_and_ignore(logger, "reading a command's output", OSError):
        state.output = last_lines(await run_on_disk(last_output, command.folder, 8 * OUTPUT_CHARS))
    result, reason, code = describe_exit(ending, abandoned=False)
    tracker.record(job, "run", result, reason, code=code, status=None if code else ending.status)
    if ending.status != 0 or ending.timed_out:
        await run_on_disk(save_failed_output, tracker.context, command)
    _raise_if_failed(ending, is_download=state.stage == "begin")


def _raise_if_failed(ending: CommandExit, *, is_download: bool) -> None:
    if ending.monitor_error:
        raise TurnFailed("unreachable", f"the command's monitor failed: {ending.monitor_error}")
    if ending.status is None:
        raise TurnFailed("unreachable", "the command was killed externally, or its host went down")
    if ending.timed_out and is_download:
        raise TurnFailed("timed_out", f"its download was stopped after {span_text(DOWNLOAD_S * 1000)}")
    if ending.timed_out:
        raise TurnFailed("timed_out", "the command was stopped at its time limit")
    if ending.status != 0:
        raise TurnFailed("done", f"exit {ending.status}")


async def _start(tracker: TurnTracker, job: Job, argv: Sequence[str], folder: Path) -> RemoteCommand:
    record = CommandRecord(tracker.state.job, job.by, "", "", wall_ms())
    timeout_s: float | None = None
    if tracker.state.stage == "begin":
        timeout_s = DOWNLOAD_S
    elif job.args.timeout_ms is not None:
        timeout_s = job.args.timeout_ms / 1000
    tracker.record(job, "run", None)
    try:
        return await RemoteCommand.start(folder, record, argv, node_variables(tracker.context), timeout_s)
    except Refused as error:
        tracker.record(job, "run", "refused", error.sentence)
        raise


def last_lines(output: bytes) -> str | None:
    """Returns the last non-blank lines of a command's output; None if there are none.

    Secrets are masked, and control characters are escaped.
    """
    lines = [line for line in output.splitlines() if line.strip()][-OUTPUT_LINES:]
    texts = [
        clean(mask(Source.JOB_OUTPUT, line.rstrip().decode(errors="backslashreplace")), escape=True)
        for line in lines
    ]
    texts = [text if len(text) <= LINE_CHARS else f"{text[: LINE_CHARS - 1]}…" for text in texts]
    while len("\n".join(texts)) > OUTPUT_CHARS:
        del texts[0]
    return "\n".join(texts) or None
