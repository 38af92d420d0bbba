"""Finds the processes of daemons whose run file is damaged or missing, by their environment and their output."""

import contextlib
import os
from collections.abc import Collection
from pathlib import Path

from agent.programs.supervisor.supervisor_context import SupervisorContext
from agent.system.processes.process_id import RUN_MARK, environment_of, pids, stat_of


def find_lost_runs(context: SupervisorContext, names: Collection[str]) -> dict[str, dict[str, list[int]]]:
    """Searches the host for these daemons' processes, and returns them by daemon name and run id, oldest first.

    The run id is an environment variable that identifies one start of a daemon. It is "" for a program that has
    overwritten its environment, as nginx and PostgreSQL do. Does blocking I/O.
    """
    runs: dict[str, dict[str, list[int]]] = {}
    folder = context.folder.resolve()
    own_run = os.environ.get(RUN_MARK)
    for _, pid in sorted((stat.start, pid) for pid in pids() if (stat := stat_of(pid)) is not None):
        env = environment_of(pid)
        run_id = env.get(RUN_MARK, "")
        if pid == os.getpid() or run_id == own_run:
            continue
        name = _log_owner(folder, pid)
        if not name and run_id and env.get("QD_NODE") == context.node_id:
            name = env.get("QD_DAEMON", "")
            snapshot = str(context.snapshot_file(name))
            # A different path means that the process belongs to a copy of this node in another folder.
            if env.get("QD_SNAPSHOT", snapshot) != snapshot:
                continue
        if name in names:
            runs.setdefault(name, {}).setdefault(run_id, []).append(pid)
    return runs


def _log_owner(folder: Path, pid: int) -> str:
    """Returns the name of the daemon whose log is the process's stdout or stderr, or "" if there is none."""
    for fd in (1, 2):
        with contextlib.suppress(OSError):
            target = Path(f"/proc/{pid}/fd/{fd}").readlink()
            if target.parent.parent == folder and target.name.startswith("log"):
                return target.parent.name
    return ""
