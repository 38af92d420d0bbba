"""Finds the running tasks, such as backups, that an upgrade or reboot would interrupt.

Tasks are oneshot units, timer-driven services, `cron` and `at` jobs, commands started over ssh or by `qd run`, and
Proxmox's backups and migrations.

Daemons that a timer or cron has started are excluded, because a reboot would wait for them forever.
"""

import asyncio
import logging
import os
import re
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from agent.context.node_context import NodeContext
from agent.exec.remote_command import RemoteCommand
from agent.exec.running_commands import command_folders
from agent.host.services.process_table import (
    Process,
    age_ms,
    command_matches,
    command_of,
    process_tree,
    read_text,
    scan_processes,
)
from agent.host.services.systemd.systemd_dbus import SystemdConnection, UnitRow, find_buses, open_systemd
from agent.host.services.systemd.unit_details import is_repeating
from agent.jobs.ssh_commands import SshCommands
from discovery.errors import Refused, Unreachable
from discovery.time_units import DAY_MS

logger = logging.getLogger(__name__)

INTERRUPTIBLE_UNITS = (
    # Storage checks take hours, and lose no data when they are interrupted.
    *("mdcheck_*", "raid-check.*", "zfs-scrub*", "zfs-trim*", "btrfs-scrub*"),
    # These only wait. The jobs that anacron starts are found among the processes.
    *("anacron.*", "plymouth-*", "*-wait-online*"),
)
CRON = frozenset({"cron", "crond"})
SCHEDULERS = CRON | {"anacron", "atd"}
DAEMON_AGE_MS = DAY_MS
"""Age from which a cron job, or a timer's service that is no oneshot, counts as a daemon."""
CRON_START_MS = 3_000
"""A job that cron starts within this time of cron's own start counts as an `@reboot` entry."""
BOOT_MS = 300_000
"""Time after boot within which cron is assumed to have started."""
ROLLOUT_COMMAND = re.compile(
    r"^(\S*python\S* (-\S+ )*)?(\S*/)?qd (\S+ )*?(patch|reboot|images update|--rolling)( |$)"
)
PROXMOX_TASK_TYPES = {
    "backup": "vzdump",
    "restore": "qmrestore|vzrestore",
    "migration": "qmigrate|vzmigrate|migrateall",
    "disk copy": "qmclone|vzclone|qmmove|move_volume",
}
"""Pattern of the types of Proxmox's tasks, for each activity that a reboot would abort."""

type Processes = Mapping[int, Process]


class Task(NamedTuple):
    """A running systemd unit, cron job or command that should finish before an upgrade or reboot."""

    key: str
    """Identifies the task across runs: the unit's name, or the command line."""
    run: int
    """Identifies one run of the task: the start time, or the pid."""
    label: str
    """Display name of the task. Every role can read the label, so it contains no command line."""


class RunningTasks:
    """Tracks the tasks that must finish before an upgrade or reboot. Only the first observed run of each task counts:
    a task that runs back to back would otherwise block every reboot."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._ssh_commands = SshCommands()
        self._first_runs: dict[str, set[int]] = {}

    async def blockers(self) -> list[str]:
        """Returns a label for each task that has yet to finish."""
        processes = await asyncio.to_thread(scan_processes)
        tasks = await asyncio.to_thread(self._process_tasks, processes)
        try:
            tasks += await unit_tasks(processes)
        except Unreachable as error:
            logger.debug("running units are unknown: %s", error)
            return ["systemd (no response about running tasks)"]
        for task in tasks:
            self._first_runs.setdefault(task.key, {other.run for other in tasks if other.key == task.key})
        return [task.label for task in tasks if task.run in self._first_runs[task.key]]

    def _process_tasks(self, processes: Processes) -> list[Task]:
        """Returns the running Proxmox tasks, cron jobs, ssh commands and `qd run` commands. Does blocking I/O."""
        names = {pid: program_name(pid) for pid in processes}
        origins = {job: f"{names[job.parent]} job" for job in _cron_jobs(processes, names)}
        origins |= dict.fromkeys(self._ssh_commands.working(processes, names), "ssh command")
        origins |= dict.fromkeys(_operator_commands(self._context, processes), "qd run")
        tasks = _proxmox_tasks(processes, names)
        for process, origin in origins.items():
            tree = process_tree(processes, process.pid)
            if _is_daemon_by_age(process) or _waits_for_reboot(tree):
                logger.debug("process %d (%s) wouldn't finish before a reboot", process.pid, origin)
                continue
            programs = (names[each.pid] for each in tree if names[each.pid] not in ("sh", "bash"))
            program = next(programs, names[process.pid])
            tasks.append(
                Task(command_of(process.pid), process.pid, f"{program} ({origin}, pid {process.pid})")
            )
        return tasks


async def unit_tasks(processes: Processes) -> list[Task]:
    """Returns the running units that will finish by themselves. Raises Unreachable if systemd doesn't respond."""
    tasks = []
    for bus in await find_buses():
        try:
            async with open_systemd(bus) as manager:
                for unit in await manager.services("start-pre", "start", "start-post", "running"):
                    task = await _unit_task(manager, unit, processes)
                    if task is not None:
                        tasks.append(task)
        except Refused as error:
            logger.debug("no service manager at %s: %s", bus.address, error)
        except Unreachable as error:
            # A bus that refuses connections won't recover by waiting, and a reboot is the usual fix.
            if error.maybe_arrived or isinstance(error.__cause__, TimeoutError):
                raise
            logger.debug("no bus at %s: %s", bus.address, error)
    return tasks


async def _unit_task(manager: SystemdConnection, unit: UnitRow, processes: Processes) -> Task | None:
    if any(fnmatchcase(unit.name, pattern) for pattern in INTERRUPTIBLE_UNITS):
        return None
    try:
        if not await _will_finish(manager, unit, processes):
            return None
        pid, started = await manager.get_all(
            unit.path, "Service.MainPID", "Unit.InactiveExitTimestampMonotonic"
        )
    except Refused as error:
        logger.debug("%s was unloaded while it was read: %s", unit.name, error)
        return None
    if pid and await asyncio.to_thread(_waits_for_reboot, process_tree(processes, pid)):
        return None
    return Task(unit.name, started, f"{unit.name} (still running)")


async def _will_finish(manager: SystemdConnection, unit: UnitRow, processes: Processes) -> bool:
    service_type, triggers = await manager.get_all(unit.path, "Service.Type", "Unit.TriggeredBy")
    timers = [name for name in triggers if name.endswith(".timer")]
    if service_type == "oneshot":
        # RemainAfterExit marks a step of the boot. Some never finish, such as systemd-time-wait-sync without NTP.
        (is_boot_step,) = await manager.get_all(unit.path, "Service.RemainAfterExit")
        return bool(timers) or not is_boot_step
    if not timers:
        return False
    restart, pid = await manager.get_all(unit.path, "Service.Restart", "Service.MainPID")
    if restart == "always" or (pid in processes and _is_daemon_by_age(processes[pid])):
        return False
    return any([await _repeats(manager, timer) for timer in timers])


async def _repeats(manager: SystemdConnection, timer: str) -> bool:
    """Returns True if a systemd timer fires repeatedly.

    A timer that fires once, as with `OnBootSec=` alone, is assumed to merely delay the start of a daemon.
    """
    path = await manager.load_unit(timer)
    calendar, monotonic = await manager.get_all(path, "Timer.TimersCalendar", "Timer.TimersMonotonic")
    return is_repeating(calendar, monotonic)


def _cron_jobs(processes: Processes, names: Mapping[int, str]) -> list[Process]:
    """Returns the top process of each running `cron`, `anacron` or `at` job, except for those in containers or guests."""
    jobs = []
    for process in processes.values():
        is_job = names.get(process.parent) in SCHEDULERS and names[process.pid] not in SCHEDULERS
        if not is_job or process.container or process.guest:
            continue
        # A job that has put a daemon into the background leaves a zombie, and a mailer that waits for more output.
        is_zombie = process.private + process.shared == 0
        if is_zombie or names[process.pid] == "sendmail":
            continue
        if _is_reboot_entry(process, processes, names):
            logger.debug("process %d of cron counts as a daemon", process.pid)
            continue
        jobs.append(process)
    return jobs


def _proxmox_tasks(processes: Processes, names: Mapping[int, str]) -> list[Task]:
    """Finds Proxmox's tasks by the titles of their workers. Unlike a guest's lock, a worker can't outlive its task."""
    tasks = []
    for pid, process in processes.items():
        if not names[pid].startswith("task") or process.uid != 0 or process.container or process.guest:
            continue
        for activity, types in PROXMOX_TASK_TYPES.items():
            title = re.compile(rf"^task UPID:([^:]+:){{4}}({types}):")
            if command_matches(pid, title) and not command_matches(
                process.parent, title
            ):  # forks keep the title
                tasks.append(Task(command_of(pid), pid, f"{activity} (Proxmox task, pid {pid})"))
    return tasks


def _operator_commands(context: NodeContext, processes: Processes) -> list[Process]:
    """Returns the first process of each running command of `qd run` and `qd copy --then`. Does blocking I/O."""
    commands = filter(None, map(RemoteCommand.find, command_folders(context)))
    monitors = {command.monitor_pid() for command in commands}
    return [process for process in processes.values() if process.parent in monitors]


def program_name(pid: int) -> str:
    """Returns the name of a process; empty if the process has exited."""
    try:
        return read_text(f"/proc/{pid}/comm").strip()
    except OSError:
        return ""


def _is_daemon_by_age(process: Process) -> bool:
    return age_ms(process.start) >= DAEMON_AGE_MS


def _is_reboot_entry(job: Process, processes: Processes, names: Mapping[int, str]) -> bool:
    """Returns True if a cron job appears to come from an `@reboot` line, because it started right after cron.

    Cron forks once for each job, so the cron daemon is the grandparent of the process `job`.
    """
    starter = processes.get(processes[job.parent].parent)
    if names[job.parent] not in CRON or starter is None:
        return False
    delay_ms = age_ms(starter.start) - age_ms(job.start)
    # After a restart of cron, as by an upgrade, the fork belongs to init.
    return delay_ms < (CRON_START_MS if names[starter.pid] in CRON else BOOT_MS)


def _waits_for_reboot(tree: Sequence[Process]) -> bool:
    """Returns True if a process tree includes this agent or a rolling command such as `qd patch`.

    Those processes don't exit before the reboot, so delaying the reboot for them would be a deadlock.
    """
    return any(each.pid == os.getpid() or command_matches(each.pid, ROLLOUT_COMMAND) for each in tree)
