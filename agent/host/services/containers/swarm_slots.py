"""Evaluates Docker Swarm services by slot. Does no I/O.

Swarm never restarts a container. It replaces the task in the same slot, so the tasks of a slot are the runs of one service.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from agent.host.services.restart_loops import LOOP_REASON, SHORT_RUN_MS
from agent.host.services.service import CRASH_SHOWN_MS, Service, State, with_crash

REPLACED_WITHIN_MS = 30_000
"""Time after a crash from which a worker assumes that the replacement runs on another node."""
SHORT_TASK_MS = SHORT_RUN_MS + 5000
"""A task's lifetime includes the restart delay, which is 5 s by default."""

TaskState = Literal["waiting", "unplaced", "starting", "running", "crashed", "completed", "stopped"]
_SHOWN_STATES: Mapping[TaskState, State] = {
    "waiting": "starting",
    "starting": "starting",
    "running": "running",
}


class Task(NamedTuple):
    """One attempt to run a slot. Times are Unix milliseconds."""

    slot: str
    """`SERVICE.NUMBER`, or `SERVICE.NODE_ID` for a global service, as in `docker service ps`."""
    state: TaskState
    created_ms: int
    changed_ms: int
    reason: str = ""
    container_id: str = ""


def crashes(tasks: Sequence[Task]) -> list[Task]:
    """Returns the tasks of a slot that ended unintentionally. `tasks` and the result are ordered oldest first."""
    found = []
    was_short = False
    for task in tasks:
        is_short = task.state == "completed" and task.changed_ms - task.created_ms < SHORT_TASK_MS
        if task.state == "crashed":
            found.append(task)
        elif is_short and was_short and task != tasks[-1]:  # a single short run may be a job
            found.append(task._replace(reason=LOOP_REASON))
        was_short = is_short
    return found


def slot_row(tasks: Sequence[Task], crash_count: int, now_ms: int, *, has_all_nodes: bool) -> Service:
    """Returns the row of a slot, which is `bad` if the slot is down or has just crashed.

    `tasks` is ordered oldest first. Without `has_all_nodes`, it holds only the tasks that ran on this host.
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
        return _down(row, "failed", current.reason)
    if current.state == "crashed":
        return _down(row, "restarting", current.reason) if age_ms < REPLACED_WITHIN_MS else row
    crash = _crash_before(current, tasks)
    if crash is None:
        return row
    # A task that has just completed is about to be replaced, and may belong to a loop.
    if current.state == "waiting" or (current.state == "completed" and age_ms < REPLACED_WITHIN_MS):
        return _down(row, "restarting", crash.reason)
    if current.state == "starting" or age_ms < CRASH_SHOWN_MS:
        return with_crash(row, crash.reason)
    return row


def _crash_before(current: Task, tasks: Sequence[Task]) -> Task | None:
    """Returns the task that `current` replaced, if that task crashed."""
    position = tasks.index(current)
    if position == 0:
        return None
    previous = tasks[position - 1]
    return next((task for task in crashes(tasks) if task.created_ms == previous.created_ms), None)


def _down(row: Service, state: State, reason: str) -> Service:
    return msgspec.structs.replace(row, state=state, reason=reason, bad=True)
