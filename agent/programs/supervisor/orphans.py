"""Kills daemons that outlived their agent, for those who remove a whole home or demo fleet."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable
from pathlib import Path

from agent.process.process_id import kill_run, processes_of_run
from agent.programs.supervisor.run_files import SupervisorLock, read_run
from discovery.errors import LocalError

FORK_TIMEOUT_S = 0.5
"""Time in which the forked child of a killed agent executes its program, and so releases the lock."""
SEARCHES_MAX = 20
SEARCH_INTERVAL_S = 0.05


def end_orphans(state: Path) -> list[str]:
    """Kills the daemons below a home's `state` folder that no running agent supervises. Returns their names."""
    return end_daemons(state.glob("*/*/daemons"))


def end_daemons(folders: Iterable[Path]) -> list[str]:
    """Kills the daemons in these `daemons` folders, unless their agent runs. Returns their names."""
    with contextlib.ExitStack() as locks:
        runs = []
        for folder in folders:
            found = [run for path in folder.glob("*/run.json") if (run := read_run(path)) is not None]
            if not found:
                continue
            lock = SupervisorLock(folder / ".lock")
            try:
                lock.acquire(FORK_TIMEOUT_S)
            except (LocalError, OSError):
                continue
            locks.callback(lock.release)
            runs += found
        run_ids = {run.id for run in runs}
        killed: set[str] = set()
        empty_searches = 0
        for _ in range(SEARCHES_MAX if runs else 0):
            processes = processes_of_run(run_ids)
            for run_id, pids in processes.items():
                kill_run(pids, run_id)
            killed |= processes.keys()
            empty_searches = 0 if processes else empty_searches + 1
            if empty_searches == 2:  # a process that executes a program has no environment for a moment
                break
            time.sleep(SEARCH_INTERVAL_S)
        return sorted(run.daemon for run in runs if run.id in killed)
