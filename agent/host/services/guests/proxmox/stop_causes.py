"""Decides from the task log why a Proxmox guest is down. Does no I/O. All times are Unix times."""

import msgspec

from agent.host.services.guests.guest import REQUEST_VALID_S, Stop
from agent.host.services.guests.proxmox.task_log import BULK, Task, TaskLog
from discovery.time_units import HOUR_S

STOP_LAG_S = 60
"""Time for which a guest may outlive its stop task. For a guest under HA, the task only queues a request."""
TASK_MAX_S = HOUR_S
"""Longest time for which an unfinished task delays an alert. Backups and migrations also hold a lock."""
SHUTDOWN_TIMEOUTS = ("VM quit/powerdown failed", "container did not stop")
"""Errors of a task that has asked its guest to shut down, and has given up waiting."""


class Downtime(msgspec.Struct, frozen=True):
    """The agent's own observations of a stopped guest. The times of its last run are 0 if the agent saw none."""

    noticed_s: float
    first_seen_running_s: float = 0
    last_seen_running_s: float = 0


def running_task(log: TaskLog, guest_id: str, now_s: float, boot_s: float) -> Task | None:
    """Returns an unfinished task that may be about to start a stopped guest, or may have stopped the guest."""
    # A bulk backup takes hours, and locks each guest in turn. It must not hide the crashes of the others.
    bulk_tasks = (task for task in log.tasks_of(BULK) if task.action != "backup")
    oldest_start_s = max(boot_s, now_s - TASK_MAX_S)
    for task in (*log.tasks_of(guest_id), *bulk_tasks):
        if task.end_s is None and task.start_s >= oldest_start_s and task.action != "change":
            return task
    return None


def locking_task(log: TaskLog, guest_id: str, lock: str, boot_s: float) -> Task | None:
    """Returns the unfinished task that may hold a guest's lock. A lock outlives a task that is killed or loses power."""
    bulk_backups = (task for task in log.tasks_of(BULK) if task.action == lock == "backup")
    tasks = (*log.tasks_of(guest_id), *bulk_backups)
    return next((task for task in tasks if task.end_s is None and task.start_s >= int(boot_s)), None)


def find_stop(log: TaskLog, guest_id: str, down: Downtime, boot_s: float) -> Stop | None:
    """Returns how a guest's latest run ended; None if nothing shows that the guest has run since the boot."""
    task = _deciding_task(log, guest_id, down)
    if task is None or (task.action == "start" and not task.error):
        task = _bulk_stop(log, down) or task
    noticed_ms = round(down.noticed_s * 1000)
    if task is None or task.end_s is None:
        return Stop("unclear", noticed_ms) if down.last_seen_running_s else None

    at_ms = task.end_s * 1000
    if task.action == "stop":
        return Stop("requested", at_ms, f"stopped by {task.user}")
    if task.action != "start":
        return Stop("requested", at_ms, f"stopped for a {task.action} by {task.user}")
    if task.error:
        return Stop("crashed", at_ms, f"can't start: {task.error}")
    return Stop("unclear", noticed_ms, run_started_ms=at_ms) if task.end_s >= boot_s else None


def _deciding_task(log: TaskLog, guest_id: str, down: Downtime) -> Task | None:
    """Returns the latest task that started or stopped a guest; None if the guest was seen running after that task."""
    oldest_end_s = int(max(down.first_seen_running_s, down.last_seen_running_s - STOP_LAG_S))
    for task in reversed(log.tasks_of(guest_id)):
        if task.end_s is None or task.action in ("backup", "change"):
            continue
        if _is_slow_shutdown(log, task, down):
            return task
        had_no_effect = bool(task.error) and (task.action != "start" or "already running" in task.error)
        if not had_no_effect:
            return task if task.end_s >= oldest_end_s else None
    return None


def _is_slow_shutdown(log: TaskLog, task: Task, down: Downtime) -> bool:
    """Returns True if an operator's shutdown task timed out, and the guest went down soon afterwards."""
    if task.action != "stop" or task.end_s is None or not task.error.startswith(SHUTDOWN_TIMEOUTS):
        return False
    # A backup whose shutdown has timed out leaves the guest down, although no operator requested that.
    others = (*log.tasks_of(task.guest_id), *log.tasks_of(BULK))
    if any(other.action == "backup" and other.contains(task) for other in others):
        return False
    concerns_last_run = down.first_seen_running_s <= task.end_s and task.start_s <= down.last_seen_running_s
    return concerns_last_run and down.last_seen_running_s <= task.end_s + REQUEST_VALID_S


def _bulk_stop(log: TaskLog, down: Downtime) -> Task | None:
    """Returns the `stopall` task during which a guest went down, unless the log lists the guests that it stopped."""
    if not down.last_seen_running_s:
        return None
    for task in reversed(log.tasks_of(BULK)):
        if task.action != "stop" or task.end_s is None:
            continue
        overlaps = task.start_s <= down.noticed_s and int(down.last_seen_running_s) <= task.end_s
        if overlaps and not log.has_subtasks(task):
            return task
    return None
