"""Finds the files that a systemd service writes under /var/log, and the errors of a failed run in them."""

import asyncio
import contextlib
import logging
import os
from math import inf
from pathlib import Path

from agent.host.log_query import LogQuery
from agent.host.logs import log_folder
from agent.host.logs.log_file import LogFile
from agent.host.logs.ownership import Definition, Writer, find_logs
from agent.host.services.systemd.systemd_dbus import (
    Bus,
    SystemdConnection,
    find_bus,
    open_systemd,
    user_bus,
)
from agent.spec.unit_names import SUFFIX
from agent.system.files.path_calls import call_on_path
from agent.text.cause_line import LINES_READ, looks_like_error
from agent.text.masking import Masked
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

CAUSE_TIMEOUT_S = 3.0
CLOCK_SLACK_MS = 20
"""Time by which a file's modification time may lag, because the kernel takes it from a coarse clock."""
UNTIMED_LINES = 3
"""Number of final lines without a time that count as the failed run's. Earlier ones may be from an earlier run."""


async def files_of(bus: Bus | None, name: str) -> list[Path]:
    """Returns the log files of a service; an empty list if systemd or the disk doesn't respond."""
    with log_and_ignore(logger, "finding a unit's log files", Refused, Unreachable, OSError):
        if bus is not None:
            async with open_systemd(bus) as manager:
                return await unit_log_files(manager, name)
    return []


async def unit_log_files(manager: SystemdConnection, name: str) -> list[Path]:
    """Returns the files under /var/log that a service and its instances write, whether or not it is running.

    Raises Refused or Unreachable if systemd doesn't respond, and OSError if a file system hangs.
    """
    if not name.endswith(SUFFIX):
        return []
    uid = (manager.bus.uid or os.geteuid()) if manager.bus.own else None
    services = []
    for unit in (name, *await instances_of(manager, name)):
        path = await manager.load_unit(unit)
        names, file, drop_ins = await manager.get_all(
            path, "Unit.Names", "Unit.FragmentPath", "Unit.DropInPaths"
        )
        services.append(Definition(Writer(unit, uid), names, [file, *drop_ins]))
    return await call_on_path(log_folder.LOG_FOLDER, lambda: find_logs(services))


async def instances_of(manager: SystemdConnection, name: str) -> list[str]:
    """Returns the units that do a service's work, such as `postgresql@15-main.service` for `postgresql.service`."""
    (parts,) = await manager.get_all(await manager.load_unit(name), "Unit.ConsistsOf")
    return sorted(part for part in parts if part.startswith(f"{name.removesuffix(SUFFIX)}@"))


async def errors_in_files(
    name: str, since_ms: int, until_ms: int, *, own: bool, uid: int | None
) -> list[Masked]:
    """Returns the errors that a unit wrote to its log files in a period; empty if they can't be read in time."""
    with log_and_ignore(logger, "reading the log files of a failed unit", OSError):
        async with asyncio.timeout(CAUSE_TIMEOUT_S):
            bus = await find_bus(own=own) if uid is None else user_bus(uid)
            # Visitors choose the text in an access log.
            logs = [log for log in await files_of(bus, name) if "access" not in log.name]
            if logs:
                return await call_on_path(
                    log_folder.LOG_FOLDER,
                    lambda: [text for log in logs for text in last_errors(log, since_ms, until_ms)],
                )
    return []


def last_errors(log: Path, since_ms: int, until_ms: int) -> list[Masked]:
    """Returns the error lines among the last lines that a file has for a time range. Does blocking I/O."""
    with log_and_ignore(logger, "reading a log file", OSError), contextlib.closing(LogFile(log)) as file:
        if file.modified_ms < since_ms - CLOCK_SLACK_MS:
            return []
        lines = file.last_lines(LINES_READ, 0, inf, LogQuery())
        # Many logs have only whole seconds.
        period = LogQuery(since_ms=since_ms // 1000 * 1000, until_ms=until_ms)
        timed = [line.text for line in lines if line.at_ms and period.is_in_time(line.at_ms)]
        # A stack trace or the output of a script has no time, but the file has just changed.
        final = [line for line in lines if line.text[:1].strip()][-UNTIMED_LINES:]
        untimed = [line.text for line in final if not line.has_own_time and looks_like_error(line.text)]
        return [*filter(looks_like_error, timed), *untimed[-1:]]
    return []
