"""Derives the state of each replica (slot) of a Docker Swarm service from its tasks. Does no I/O.

Swarm never restarts a container. It creates a new task in the same slot, so each task is one run of the replica.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from agent.host.services.restart_loops import (
    LOOP_REASON,
    SHORT_RUN_MS,
    Crash,
    repeated_crashes,
    with_repeated_crashes,
)
from agent.host.services.service import CRASH_SHOWN_MS, Service, State, with_crash

REPLACED_WITHIN_MS = 30_000
"""Time after a crash from which a worker assumes that the replacement runs on another node."""
RESTART_DELAY_MS = 5000
"""Swarm's default pause between the creation of a replacement task and its start."""
SHORT_TASK_MS = SHORT_RUN_MS + RESTART_DELAY_MS
"""Lifetime below which a task counts towards a restart loop."""
_KILLED = re.compile(r"^killed|non-zero exit \(1[345]\d\)")
"""Matches the reason of a task that a signal ended, in the words of the agent and of a Swarm manager."""

type TaskState = Literal["waiting", "unplaced", "starting", "running", "crashed", "completed", "stopped"]
_SHOWN_STATES: Mapping[TaskState, State] = {
    "waiting": "starting",
    "starting": "starting",
    "running": "running",
}


class Task(NamedTuple):
    """One run of a Swarm service's replica. Times are Unix milliseconds."""

    slot: str
    """`SERVICE.NUMBER`, or `SERVICE.NODE_ID` for a global service, as in `docker service ps`."""
    state: TaskState
    created_ms: int
    changed_ms: int
    reason: str = ""
    container_id: str = ""


def crashes(tasks: Sequence[Task]) -> list[Task]:
    """Returns the tasks of a Swarm replica that ended unintentionally. `tasks` and the result are oldest first."""
    crashed = []
    was_short = False
    for task in tasks:
        is_short = task.state == "completed" and task.changed_ms - task.created_ms < SHORT_TASK_MS
        if task.state == "crashed":
            crashed.append(task)
        elif is_short and was_short and task != tasks[-1]:  # a single short run may be a job
            crashed.append(task._replace(reason=LOOP_REASON))
        was_short = is_short
    return crashed


def slot_row(tasks: Sequence[Task], crash_count: int, now_ms: int, *, has_all_nodes: bool) -> Service:
    """Returns the service row of one Swarm replica (slot), marked `bad` if it is down or has just crashed.

    `tasks` are the replica's Swarm tasks, oldest first. If `has_all_nodes` is False, they include only the tasks that
    ran on this host.
    """
    # During an update with `order: start-first`, the old task keeps running even if the new one fails.
    current = next((task for task in reversed(tasks) if task.state == "running"), tasks[-1])
    age_ms = max(0, now_ms - current.changed_ms)
    row = Service(
        name=current.slot,
        kind="container",
        state=_SHOWN_STATES.get(current.state, "stopped"),
        since_ms=age_ms,
        restarts=crash_count - 1 if current.state == "crashed" else crash_count,
        engine="docker",
        may_exit=True,
    )
    if current.state == "unplaced" or (current.state == "crashed" and has_all_nodes):
        return _mark_down(row, "failed", current.reason)
    if current.state == "crashed":
        # A worker has no record of a replacement on another node, so it reports the crash only briefly.
        return _mark_down(row, "restarting", current.reason) if age_ms < REPLACED_WITHIN_MS else row
    return _with_previous_crash(row, current, tasks, now_ms)


def _with_previous_crash(row: Service, current: Task, tasks: Sequence[Task], now_ms: int) -> Service:
    """Marks a replica as restarting or degraded if its `current` task has recently replaced a crashed task."""
    crash = _crash_before(current, tasks)
    if crash is None:
        return row
    age_ms = now_ms - current.changed_ms
    # A task that has just completed is about to be replaced, and may belong to a loop.
    if current.state == "waiting" or (current.state == "completed" and age_ms < REPLACED_WITHIN_MS):
        return _mark_down(row, "restarting", crash.reason)
    if current.state == "starting" or age_ms < CRASH_SHOWN_MS:
        row = with_crash(row, crash.reason)
    return with_repeated_crashes(row, repeated_crashes(map(_as_crash, crashes(tasks)), now_ms), crash.reason)


def _as_crash(task: Task) -> Crash:
    run_ms = task.changed_ms - task.created_ms - RESTART_DELAY_MS
    return Crash(task.changed_ms, run_ms, was_killed=_KILLED.search(task.reason) is not None)


def _crash_before(current: Task, tasks: Sequence[Task]) -> Task | None:
    """Returns the task that `current` replaced, if that task crashed."""
    position = tasks.index(current)
    if position == 0:
        return None
    previous = tasks[position - 1]
    return next((task for task in crashes(tasks) if task.created_ms == previous.created_ms), None)


def _mark_down(row: Service, state: State, reason: str) -> Service:
    return msgspec.structs.replace(row, state=state, reason=reason, bad=True)
