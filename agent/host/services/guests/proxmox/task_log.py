"""Reads Proxmox's log of tasks, which shows the backups, and who started or stopped a guest. A crash leaves no task."""

import logging
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

import msgspec

from agent.host.services.guests.guest import Backup
from agent.host.services.guests.guest_files import ParsedFiles, read_tail

logger = logging.getLogger(__name__)

type Action = Literal["start", "stop", "migration", "rollback", "backup", "removal", "change"]
_TYPES: dict[Action, tuple[str, ...]] = {
    # `hastart` only queues a request. The HA manager then runs `qmstart` or `vzstart`.
    "start": ("qmstart", "vzstart", "qmreboot", "vzreboot", "startall"),
    "stop": ("qmstop", "vzstop", "qmshutdown", "vzshutdown", "qmsuspend", "vzsuspend", "hastop", "stopall"),
    "migration": ("qmigrate", "vzmigrate"),
    "rollback": ("qmrollback", "vzrollback"),
    "backup": ("vzdump",),
    "removal": ("qmdestroy", "vzdestroy"),
    # These lock a guest, but don't stop it.
    "change": (
        *("qmsnapshot", "vzsnapshot", "qmdelsnapshot", "vzdelsnapshot"),
        *("qmclone", "vzclone", "qmmove", "move_volume"),
        *("qmcreate", "vzcreate", "qmrestore", "vzrestore"),
    ),
}
_ACTIONS = {type_: action for action, types in _TYPES.items() for type_ in types}
_TASK = re.compile(
    r"(?P<upid>UPID:[^:/\s]+:\w+:\w+:(?P<start>[0-9A-Fa-f]{8}):(?P<type>\w+):(?P<id>\d*):(?P<user>[^:/\s]+):)"
    r"(?: [01]\b)?"  # only in `active`: 1 if the task is also in `index`
    r"(?: (?P<end>[0-9A-Fa-f]{8})\b(?P<status>.*))?"
)
_BACKUP_STEP = re.compile(r"Starting Backup of VM (\d+)|INFO: stopping (?:virtual guest|vm)\b")
_SAVED = re.compile(r"INFO: Finished Backup of VM (\d+)")
_FAILED = re.compile(r"ERROR: Backup of VM (\d+) failed - (.*)")
_ABORTED = re.compile(r"interrupted by signal|received interrupt")
"""Errors of the signal handlers in Proxmox's PVE/API2/VZDump.pm and PVE/RESTEnvironment.pm."""
BACKUP_LOG_MAX_BYTES = 8 << 20
BULK = ""
"""Guest id of a task that concerns several guests."""


class Task(msgspec.Struct, frozen=True):
    """Task that can start, stop or lock a guest. Times are Unix times."""

    upid: str
    action: Action
    guest_id: str
    user: str
    start_s: int
    end_s: int | None
    """None while the task runs."""
    error: str

    def contains(self, other: Task) -> bool:
        """Returns True if the other task started while this task was running."""
        return self.start_s <= other.start_s and (self.end_s is None or other.start_s <= self.end_s)


def parse_tasks(text: str) -> list[Task]:
    """Parses the file `index` or `active`. Skips the tasks that never start, stop or lock a guest, such as consoles."""
    tasks = []
    for match in _TASK.finditer(text):
        action = _ACTIONS.get(match["type"])
        if action is None:
            continue
        status = (match["status"] or "").strip()
        has_succeeded = status == "OK" or status.startswith("WARNINGS")
        tasks.append(
            Task(
                upid=match["upid"],
                action=action,
                guest_id=match["id"],
                user=match["user"],
                start_s=int(match["start"], 16),
                end_s=int(match["end"], 16) if match["end"] else None,
                error="" if has_succeeded else status,
            )
        )
    return tasks


def parse_backup_stops(text: str) -> set[str]:
    """Returns the ids of the guests that a backup has shut down, from the backup's log."""
    stopped = set()
    guest_id = ""
    for step in _BACKUP_STEP.finditer(text):
        if step[1]:
            guest_id = step[1]
        else:
            stopped.add(guest_id)
    return stopped


class TaskLog:
    """The recent tasks of this Proxmox node, by guest. The methods do blocking I/O."""

    def __init__(self, root: Path) -> None:
        self._folder = str(root / "var/log/pve/tasks")
        self._lists = ParsedFiles(parse_tasks)
        self._backup_logs = ParsedFiles(parse_backup_stops)
        self._parsed: list[list[Task]] = []
        self._by_guest: dict[str, list[Task]] = {}
        self._ended_backups: dict[str, Task] = {}

    def refresh(self) -> None:
        """Reads the files that have changed."""
        # Tasks move through the files in this order, so a task that moves meanwhile is still found.
        parsed = [self._lists.get(f"{self._folder}/{name}") or [] for name in ("active", "index", "index.1")]
        if parsed == self._parsed:
            return
        active, index, rotated = parsed
        self._by_guest = _group_by_guest([*rotated, *index, *reversed(active)])
        self._drop_stops_by_backups()
        self._ended_backups = {task.upid: task for task in (*rotated, *index) if task.action == "backup"}
        self._parsed = parsed

    def tasks_of(self, guest_id: str) -> Sequence[Task]:
        """Returns a guest's tasks, oldest first."""
        return self._by_guest.get(guest_id, ())

    def backups_after(self, last_id: str | None) -> list[Backup]:
        """Returns the backups that ended after `last_id`, in log order, which doesn't depend on the clock."""
        ids = list(self._ended_backups)
        if last_id is None:
            ids = ids[-1:]
        elif last_id in ids:
            ids = ids[ids.index(last_id) + 1 :]
        return [self._read_backup(self._ended_backups[upid]) for upid in ids]

    def _read_backup(self, task: Task) -> Backup:
        try:
            text = read_tail(self._log_path(task), BACKUP_LOG_MAX_BYTES)
        except FileNotFoundError:
            text = ""
        failed = {guest_id: error for guest_id, error in _FAILED.findall(text) if not _ABORTED.search(error)}
        # Proxmox kills a task that is slow to abort, and only its log then shows the request.
        is_aborted = _ABORTED.search(task.error) or _ABORTED.search(text)
        if task.error and not failed and not is_aborted:
            failed = {task.guest_id: task.error}
        saved = set(_SAVED.findall(text))
        return Backup(task.upid, task.guest_id, has_succeeded=not task.error, saved=saved, failed=failed)

    def has_subtasks(self, bulk: Task) -> bool:
        """Returns True if the log shows which guests a task such as `stopall` has acted on."""
        return any(
            task.guest_id != BULK and task.action == bulk.action and bulk.contains(task)
            for tasks in self._by_guest.values()
            for task in tasks
        )

    def _drop_stops_by_backups(self) -> None:
        """Forgets the shutdown tasks that belong to a backup in stop mode.

        Such a backup restarts the VM without logging a task, so the VM's next crash would look like that shutdown.
        """
        for guest_id, tasks in self._by_guest.items():
            stops = [task for task in tasks if task.action == "stop" and task.end_s and not task.error]
            if guest_id == BULK or not stops:
                continue
            for backup in (*tasks, *self.tasks_of(BULK)):
                if backup.action != "backup" or not backup.contains(stops[-1]):
                    continue
                # A backup stops each guest once, so a second stop is an operator's.
                is_only_stop = sum(map(backup.contains, stops)) == 1
                if is_only_stop and guest_id in (self._backup_logs.get(self._log_path(backup)) or ()):
                    logger.debug("the last stop of guest %s was a step of a backup", guest_id)
                    tasks[:] = [task for task in tasks if task not in stops]
        self._backup_logs.prune()

    def _log_path(self, task: Task) -> str:
        return f"{self._folder}/{task.start_s % 16:X}/{task.upid}"


def _group_by_guest(tasks: Iterable[Task]) -> dict[str, list[Task]]:
    """Groups tasks by guest id, in the order of their starts. The first entry of a task that is listed twice counts."""
    distinct: dict[str, Task] = {}
    for task in tasks:
        distinct.setdefault(task.upid, task)
    by_guest: dict[str, list[Task]] = {}
    for task in sorted(distinct.values(), key=lambda task: task.start_s):
        by_guest.setdefault(task.guest_id, []).append(task)
    return by_guest
