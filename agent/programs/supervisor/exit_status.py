"""Judges the end of a daemon's process: a clean exit, a crash or a kill, and the reason in words."""

from __future__ import annotations

import errno
import os
from typing import NamedTuple

import msgspec

from agent.host.log_query import escape_controls
from agent.process.process_id import UNKNOWN_END, ProcessEnd, signal_name
from agent.process.system.full_disk import FullDisk
from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.programs.supervisor.run_files import RunFile

CLEAN_END = ProcessEnd(0, None)


class ExitContext(NamedTuple):
    """Facts about the end of a process that its exit status doesn't tell."""

    failure: str = ""
    """Reason for which the agent ended a daemon that nobody had asked to stop."""
    killed_after_s: float | None = None
    """Time from the stop signal to SIGKILL, where that was necessary."""
    background: str = ""
    """Names of the daemon's processes that ran on in the background."""
    error_number: int | None = None
    """ERRNO= of the daemon."""
    last_line: str = ""
    """Last line of output; "" after a clean exit that wasn't early."""
    hint: str = ""


def explain_exit(run: RunFile, end: ProcessEnd, context: ExitContext) -> DaemonLifecycle:
    """Returns the event that tells the end of a process."""
    if context.failure:
        return DaemonLifecycle(run.daemon, "crashed", reason=context.failure)
    if run.stop_requested:
        if context.killed_after_s is None:
            return DaemonLifecycle(run.daemon, "exited_cleanly", reason=_stop_reason(run, end))
        after_s = context.killed_after_s
        reason = f"killed: it was still running {after_s:.3g} s after its {run.spec.stop_signal}"
        return DaemonLifecycle(run.daemon, "killed", reason=reason)
    if context.background:
        programs = escape_controls(context.background)
        reason = (
            f"went into the background: {programs} kept running and had to be stopped; run it in "
            f"the foreground"
        )
        return DaemonLifecycle(run.daemon, "crashed", reason=reason)
    if end.status == 0 and run.ready:
        # Right after the start even exit status 0 may be a crash, so its last line is told too.
        reason = f"{end.words()}: {context.last_line}" if context.last_line else ""
        return DaemonLifecycle(run.daemon, "exited_cleanly", reason=reason)
    return DaemonLifecycle(run.daemon, "crashed", reason=_crash_reason(run, end, context))


def with_full_disk(event: DaemonLifecycle, full: FullDisk | None) -> DaemonLifecycle:
    """Returns a crash with the full disk in its reason. Other events stay as they are."""
    if full is None or event.signal != "crashed":
        return event
    reason = f"{event.reason}; disk {full.mount} is full: remove some files, and it starts immediately"
    return msgspec.structs.replace(event, reason=reason, full_disk=str(full.folder))


def _crash_reason(run: RunFile, end: ProcessEnd, context: ExitContext) -> str:
    reason = end.words() if run.ready else f"{end.words()} before READY=1"
    if (number := context.error_number) is not None:
        reason += f", {errno.errorcode.get(number, number)} ({os.strerror(number)})"
    if end != UNKNOWN_END and context.last_line:
        reason += f": {context.last_line}"
    return f"{reason}; {context.hint}" if context.hint else reason


def _stop_reason(run: RunFile, end: ProcessEnd) -> str:
    """Returns how a stopped process ended; "" for the expected ways: exit status 0, or its stop signal."""
    if end in (UNKNOWN_END, CLEAN_END) or (
        end.signal is not None and signal_name(end.signal) == run.spec.stop_signal
    ):
        return ""
    return end.words()
