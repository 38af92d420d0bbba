"""Recent crashes of services that systemd has restarted.

systemd restarts a service after 0.1 s by default, and forgets the exit status then. A service that crashes every few seconds
is therefore nearly always `running`, and only its journal has the crash.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
from pathlib import Path

from agent.host.log_query import LogQuery
from agent.host.services.service import CRASH_SHOWN_MS, UNKNOWN_CRASH_REASON, unit_reason
from agent.host.services.systemd.journalctl import (
    MESSAGE_TIMEOUT_S,
    JournalLine,
    failure_line,
    read_journal,
    with_message,
)
from agent.host.services.systemd.systemd_dbus import Bus, SystemdConnection, runtime_folder
from agent.process.event_log import wall_ms
from agent.process.system.cause_line import LINES_READ
from agent.process.system.path_calls import call_on_path
from agent.spec.unit_names import SUFFIX
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.text import os_text

logger = logging.getLogger(__name__)

SYSTEM_RUNTIME_FOLDER = Path("/run")
_FAILED = "Failed with result"
_RESULT = re.compile(rf"{_FAILED} '([a-z-]+)'")
_EXIT = re.compile(r"Main process exited, code=(exited|killed|dumped), status=(\d+)")
_RUNTIME_LIMIT = "Service reached runtime time limit"
RUNTIME_LIMIT_REASON = "reached its RuntimeMaxSec="
_EXIT_CODES = {"exited": 1, "killed": 2, "dumped": 3}


class UnitCrashes:
    """Finds the crashes of one host's services. The journal is read once for each restart."""

    def __init__(self) -> None:
        self._reasons: dict[Bus, dict[tuple[str, int], str | None]] = {}
        """Reason of the crash that preceded each recent start, by (service, start time); None if there was no crash."""

    async def recent(self, manager: SystemdConnection) -> dict[str, str]:
        """Returns the reason for each service that systemd restarted after a crash within the last minute."""
        cached = self._reasons.get(manager.bus, {})
        last_reasons = {name: reason for (name, _), reason in cached.items()}
        reasons = {}
        for start in await call_on_path("the folder of systemd's units", lambda: recent_starts(manager.bus)):
            try:
                reasons[start] = cached[start] if start in cached else await _crash_before(manager, *start)
            except TimeoutError:
                # A slow journal must not hide a crash loop, so assume that this exit was like the previous exit.
                name, _ = start
                logger.debug("%s restarted, but reading its journal timed out", name)
                reasons[start] = last_reasons.get(name, UNKNOWN_CRASH_REASON)
        self._reasons[manager.bus] = reasons
        return {name: reason for (name, _), reason in reasons.items() if reason is not None}

    def started(self, bus: Bus) -> list[str]:
        """Returns the names of the services that had started within the minute before the last poll."""
        return [name for name, _ in self._reasons.get(bus, {})]


def _units_folder(*, own: bool) -> Path:
    """Returns the directory in which systemd keeps a symlink per running unit. Does blocking I/O."""
    return (runtime_folder() if own else SYSTEM_RUNTIME_FOLDER) / "systemd/units"


def units_changed_ns() -> int | None:
    """Returns when any unit last started or stopped, from a directory's mtime; None if unreadable. Does blocking I/O."""
    has_user_manager = os.geteuid() != 0 and os.access(runtime_folder(), os.X_OK)
    with contextlib.suppress(OSError):
        return max(_units_folder(own=own).stat().st_mtime_ns for own in {False, has_user_manager})
    return None


def manager_changed_ns(bus: Bus) -> int | None:
    """Returns when a unit of one systemd instance last started or stopped; None if unreadable. Does blocking I/O."""
    with contextlib.suppress(OSError):
        return _folder_of(bus).stat().st_mtime_ns
    return None


def _folder_of(bus: Bus) -> Path:
    if bus.uid is not None and bus.path is not None:
        return bus.path.with_name("units")
    return _units_folder(own=bus.own)


def recent_starts(bus: Bus) -> list[tuple[str, int]]:
    """Returns (name, start time in Unix ms) for each service that started within the last minute. Does blocking I/O.

    systemd creates a symlink at each start. Reading these is much cheaper than a D-Bus call for every service.
    """
    folder = _folder_of(bus)
    now_ms = wall_ms()
    starts = []
    with contextlib.suppress(OSError), os.scandir(folder) as links:
        for link in links:
            kind, _, name = os_text(link.name).partition(":")
            if kind == "invocation" and name.endswith(SUFFIX):
                with contextlib.suppress(FileNotFoundError):
                    started_ms = link.stat(follow_symlinks=False).st_mtime_ns // 1_000_000
                    if abs(now_ms - started_ms) < CRASH_SHOWN_MS:
                        starts.append((name, started_ms))
    return starts


async def _crash_before(manager: SystemdConnection, name: str, started_ms: int) -> str | None:
    """Returns why a service crashed before its start at `started_ms`; None after a clean exit or a manual start."""
    with log_and_ignore(logger, "reading a unit's restart count", Refused):
        (restarts,) = await manager.get_all(await manager.load_unit(name), "Service.NRestarts")
        if restarts:
            reason = await last_crash(
                name, started_ms - CRASH_SHOWN_MS, own=manager.bus.own, uid=manager.bus.uid
            )
            # With Restart=, RuntimeMaxSec= is the usual way to restart a service regularly.
            return None if reason == RUNTIME_LIMIT_REASON else reason
    return None


async def last_crash(name: str, since_ms: int, *, own: bool, uid: int | None = None) -> str | None:
    """Returns the reason of a service's last crash since `since_ms`.

    Returns None if the journal shows no crash or may not be read. Raises TimeoutError if the journal is slow.
    """

    async def read(query: LogQuery) -> list[JournalLine]:
        return [line async for line in read_journal(name, query, own=own, uid=uid)]

    with log_and_ignore(logger, "reading a crash from the journal", Refused):
        async with asyncio.timeout(MESSAGE_TIMEOUT_S):
            for failure in await read(LogQuery(1, since_ms=since_ms, text=_FAILED)):
                return crash_reason(await read(LogQuery(LINES_READ, until_ms=failure.at_ms)))
    return None


def crash_reason(lines: list[JournalLine]) -> str | None:
    """Returns the exit status and the error line of the last crash in these journal lines; None if they have none."""
    reason = None
    status = None
    code = None
    reached_runtime_limit = False
    for index, line in enumerate(lines):
        if line.by != "systemd":
            continue
        if _RUNTIME_LIMIT in line.line:
            reached_runtime_limit = True
        elif exit_match := _EXIT.search(line.line):
            status = int(exit_match[2])
            code = _EXIT_CODES[exit_match[1]]
        elif result := _RESULT.search(line.line):
            reason = with_message(unit_reason(result[1], status, code), failure_line(lines[:index]))
            if reached_runtime_limit:
                reason = RUNTIME_LIMIT_REASON
            reached_runtime_limit = False
            status = None
            code = None
    return reason
