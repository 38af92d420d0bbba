"""Kills daemons that outlived their agent. Used when a Quarterdeck home or a demo fleet is removed."""

import contextlib
import logging
import time
from collections.abc import Iterable
from pathlib import Path

from agent.programs.supervisor.run_files import SupervisorLock, read_run
from agent.system.processes.process_id import kill_run, processes_of_run
from discovery.errors import LocalError

logger = logging.getLogger(__name__)

FORK_TIMEOUT_S = 0.5
"""Time to wait for the supervisor lock, which a killed agent's forked child holds until it calls exec."""
SEARCHES_MAX = 20
SEARCH_INTERVAL_S = 0.05


def end_orphans(state: Path) -> list[str]:
    """Kills the daemons that no running agent supervises, for all nodes in the `state` folder. Returns their names."""
    return end_daemons(state.glob("*/*/daemons"))


def end_daemons(folders: Iterable[Path]) -> list[str]:
    """Kills the daemons that outlived their agent, and returns their names.

    Each folder is the `daemons` folder of one node. It is skipped if it is locked, because its agent is then still
    running. A daemon's processes are found by the random run id in their environment, which is also in its `run.json`.
    """
    with contextlib.ExitStack() as locks:
        runs = []
        for folder in folders:
            folder_runs = [run for path in folder.glob("*/run.json") if (run := read_run(path)) is not None]
            if not folder_runs:
                continue
            lock = SupervisorLock(folder / ".lock")
            try:
                lock.acquire(FORK_TIMEOUT_S)
            except (LocalError, OSError) as error:
                logger.debug(
                    "skipping the daemons in %s, which can't be locked: %s", folder, type(error).__name__
                )
                continue
            locks.callback(lock.release)
            runs += folder_runs
        if not runs:
            return []

        run_ids = {run.id for run in runs}
        killed: set[str] = set()
        empty_searches = 0
        for _ in range(SEARCHES_MAX):
            processes = processes_of_run(run_ids)
            for run_id, pids in processes.items():
                kill_run(pids, run_id)
            killed |= processes.keys()
            empty_searches = 0 if processes else empty_searches + 1
            # One empty search isn't enough: during exec, a process briefly has no environment to be found by.
            if empty_searches == 2:
                break
            time.sleep(SEARCH_INTERVAL_S)
        return sorted(run.daemon for run in runs if run.id in killed)
