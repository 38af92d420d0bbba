"""Kills the processes that a program has started, including those that left its process group.

`timeout`, `sudo` and `setsid` all start their child in a new group or session, which a signal to the group misses.
"""

import logging
import os
import signal

from agent.system.processes.process_id import (
    ProcessId,
    boot_id,
    environment_of,
    pidfd_of,
    pids,
    signal_one,
    stat_of,
)

logger = logging.getLogger(__name__)

MARK = "QD_CHECK_RUN"
"""Environment variable that identifies the processes of one run, even after their parent has exited."""
SCANS_MAX = 5
"""Limits the repeated scans for processes that were forked between a scan and the kill."""


def kill_descendants(leader: int, mark: str | None = None) -> set[ProcessId]:
    """Kills all processes that a program has started, and returns them. Does blocking I/O.

    These are the processes in the session led by the pid `leader`, those whose environment variable MARK has the value
    `mark`, and all their descendants. The caller must not have reaped the leader, or its pid could have been reused.
    """
    killed: set[ProcessId] = set()
    for _ in range(SCANS_MAX):
        remaining = _find_descendants(leader, mark) - killed
        if not remaining:
            break
        logger.debug("killing %d processes of the program with pid %d", len(remaining), leader)
        for process in remaining:
            _kill(process)
        killed |= remaining
    return killed


def _kill(process: ProcessId) -> None:
    pidfd = pidfd_of(process)
    if pidfd is not None:
        signal_one(pidfd, signal.SIGKILL)
        os.close(pidfd)


def is_running(process: ProcessId) -> bool:
    """Returns True if a process exists and is not a zombie."""
    stat = stat_of(process.pid)
    return stat is not None and stat.start == process.start and stat.state != "Z"


def _find_descendants(leader: int, mark: str | None) -> set[ProcessId]:
    leader_stat = stat_of(leader)
    if leader_stat is None:
        return set()
    children: dict[int, list[ProcessId]] = {}
    to_visit = []
    for pid in pids():
        stat = stat_of(pid)
        # An older process is no descendant, so its environment needn't be read.
        if stat is None or stat.state == "Z" or stat.start < leader_stat.start:
            continue
        process = ProcessId(pid, stat.start, boot_id())
        children.setdefault(stat.parent, []).append(process)
        if stat.session == leader or (mark is not None and environment_of(pid).get(MARK) == mark):
            to_visit.append(process)
    descendants = set()
    while to_visit:
        process = to_visit.pop()
        descendants.add(process)
        to_visit += children.pop(process.pid, ())
    return descendants
