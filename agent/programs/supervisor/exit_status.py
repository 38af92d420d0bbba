"""Classifies the exit of a daemon's process as clean, crashed or killed, and describes the reason."""

import errno
import os
from typing import NamedTuple

import msgspec

from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.programs.supervisor.run_files import RunFile
from agent.system.files.full_disk import FullDisk
from agent.system.processes.process_id import UNKNOWN_END, ProcessEnd, signal_name
from discovery.text import clean

CLEAN_END = ProcessEnd(0, None)


class ExitContext(NamedTuple):
    """The circumstances of a process's exit, beyond its exit status."""

    failure: str = ""
    """Why the agent terminated the daemon, such as a watchdog timeout. Empty for a requested stop."""
    killed_after_s: float | None = None
    """Time from the stop signal to SIGKILL, where that was necessary."""
    background: str = ""
    """Names of the processes that the daemon left running in the background."""
    error_number: int | None = None
    """The error number that the daemon sent with sd_notify's ERRNO=."""
    last_line: str = ""
    """The log line that best explains the exit. Empty if the daemon exited cleanly long after its start."""
    hint: str = ""


def explain_exit(run: RunFile, end: ProcessEnd, context: ExitContext) -> DaemonLifecycle:
    """Returns the lifecycle event for a process's exit: `exited_cleanly`, `crashed` or `killed`."""
    if context.failure:
        return DaemonLifecycle(run.daemon, "crashed", reason=context.failure)
    if run.stop_requested:
        if context.killed_after_s is None:
            return DaemonLifecycle(run.daemon, "exited_cleanly", reason=_stop_reason(run, end))
        after_s = context.killed_after_s
        reason = f"killed: it was still running {after_s:.3g} s after its {run.spec.stop_signal}"
        return DaemonLifecycle(run.daemon, "killed", reason=reason)
    if context.background:
        programs = clean(context.background, escape=True)
        reason = (
            f"went into the background: {programs} kept running and had to be stopped; run it in "
            f"the foreground"
        )
        return DaemonLifecycle(run.daemon, "crashed", reason=reason)
    if end.status == 0 and run.ready:
        # Right after the start, even exit status 0 may be a failure, so the last log line is included.
        reason = f"{end.describe()}: {context.last_line}" if context.last_line else ""
        return DaemonLifecycle(run.daemon, "exited_cleanly", reason=reason)
    return DaemonLifecycle(run.daemon, "crashed", reason=_crash_reason(run, end, context))


def with_full_disk(event: DaemonLifecycle, full: FullDisk | None) -> DaemonLifecycle:
    """Returns a crash event with a note about the `full` disk, if any, in its reason. Returns other events unchanged."""
    if full is None or event.signal != "crashed":
        return event
    reason = f"{event.reason}; disk {full.mount} is full: remove some files, and it starts immediately"
    return msgspec.structs.replace(event, reason=reason, full_disk=str(full.folder))


def _crash_reason(run: RunFile, end: ProcessEnd, context: ExitContext) -> str:
    reason = end.describe() if run.ready else f"{end.describe()} before READY=1"
    number = context.error_number
    if number is not None:
        reason += f", {errno.errorcode.get(number, number)} ({os.strerror(number)})"
    if end != UNKNOWN_END and context.last_line:
        reason += f": {context.last_line}"
    return f"{reason}; {context.hint}" if context.hint else reason


def _stop_reason(run: RunFile, end: ProcessEnd) -> str:
    """Describes how a process exited after a stop request. Returns "" if it exited with status 0 or by its stop signal."""
    if end in (UNKNOWN_END, CLEAN_END):
        return ""
    if end.signal is not None and signal_name(end.signal) == run.spec.stop_signal:
        return ""
    return end.describe()
