"""Recent crashes of services that systemd has restarted.

systemd restarts a service after 0.1 s by default, and forgets the exit status then. A service that crashes every few seconds
is therefore nearly always `running`, and only its journal has the crash.
"""

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from agent.host.log_query import LogQuery
from agent.host.services.restart_loops import CRASHES_KEPT, Crash, repeated_crashes
from agent.host.services.service import CRASH_SHOWN_MS, UNKNOWN_CRASH_REASON, unit_reason
from agent.host.services.systemd.journalctl import (
    LOOKUP_TIMEOUT_S,
    MESSAGE_TIMEOUT_S,
    JournalLine,
    Lookups,
    failure_line,
    read_journal,
    with_file_errors,
    with_message,
)
from agent.host.services.systemd.systemd_dbus import Bus, SystemdConnection, runtime_folder
from agent.host.services.systemd.unit_details import UNSET_US
from agent.spec.unit_names import SUFFIX
from agent.system.files.path_calls import call_on_path
from agent.system.runtime.event_log import wall_ms
from agent.text.cause_line import LINES_READ
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.text import os_text
from discovery.time_units import HOUR_MS

logger = logging.getLogger(__name__)

SYSTEM_RUNTIME_FOLDER = Path("/run")
_FAILED = "Failed with result"
_RESULT = re.compile(rf"{_FAILED} '([a-z-]+)'")
_EXIT = re.compile(r"Main process exited, code=(exited|killed|dumped), status=(\d+)")
_RUNTIME_LIMIT = "Service reached runtime time limit"
RUNTIME_LIMIT_REASON = "reached its RuntimeMaxSec="
_KILL_RESULTS = ("signal", "core-dump", "oom-kill", "watchdog")
_EXIT_CODES = {"exited": 1, "killed": 2, "dumped": 3}


class _History(NamedTuple):
    """A service's crashes in the hour before one of its starts."""

    reason: str | None = None
    """Reason of the last crash; None if there was none."""
    has_just_crashed: bool = False
    crashes: tuple[Crash, ...] = ()


class _Restart(NamedTuple):
    """An automatic restart, with the unit's restart count and its `RestartSec=`."""

    started_ms: int
    restarts: int
    delay_ms: int
    has_runtime_limit: bool


_UNREAD = _History(UNKNOWN_CRASH_REASON, has_just_crashed=True)


class UnitCrashes:
    """Finds the crashes of one systemd instance's services. The journal is read once for each restart."""

    def __init__(self) -> None:
        self._starts: dict[tuple[str, int], _Restart | None] = {}
        """The starts of the last hour, by (service, start time); None if the start was no automatic restart."""
        self._histories = Lookups[_History]()
        self.is_incomplete = False
        """True if the last poll didn't wait for the journal of a service."""

    async def read(
        self, manager: SystemdConnection
    ) -> tuple[dict[str, str], dict[str, tuple[int, str | None]]]:
        """Returns the services that have crashed, by name, in two maps.

        The first has the reason for each service that systemd restarted after a crash within the last minute. The second
        has (number of crashes, last reason) for each service that should alert because of repeated crashes.
        """
        starts = await call_on_path("the folder of systemd's units", lambda: recent_starts(manager.bus))
        histories = await asyncio.gather(*(self._history_before(manager, *start) for start in starts))
        self._starts = {start: self._starts[start] for start in starts if start in self._starts}
        self.is_incomplete = any(self._histories.is_pending(name) for name, _ in starts)
        reasons = {}
        repeated = {}
        for (name, started_ms), history in zip(starts, histories, strict=True):
            if history.has_just_crashed and history.reason is not None and _is_just_now(started_ms):
                reasons[name] = history.reason
            if count := repeated_crashes(history.crashes, wall_ms()):
                repeated[name] = count, history.reason
        return reasons, repeated

    def started(self) -> list[str]:
        """Returns the names of the services that started within the last minute, as of the last poll."""
        return [name for name, started_ms in self._starts if _is_just_now(started_ms)]

    async def _history_before(self, manager: SystemdConnection, name: str, started_ms: int) -> _History:
        if (name, started_ms) not in self._starts:
            self._starts[name, started_ms] = await _read_restart(manager, name, started_ms)
        restart = self._starts[name, started_ms]
        if restart is None:
            return _History()
        history = await self._histories.get(
            name, started_ms, partial(_read_history, manager.bus, name, restart)
        )
        # A slow journal must not hide a crash loop, so assume that this exit was like the previous exit.
        return history or self._histories.latest(name) or _UNREAD


def _is_just_now(at_ms: int) -> bool:
    return abs(wall_ms() - at_ms) < CRASH_SHOWN_MS


def _units_folder(*, own: bool) -> Path:
    """Returns the directory in which systemd keeps a symlink per running unit. Does blocking I/O."""
    return (runtime_folder() if own else SYSTEM_RUNTIME_FOLDER) / "systemd/units"


def unit_folders(user_buses: Iterable[Bus] = ()) -> list[Path]:
    """Returns the directories that change when a unit starts or stops, also for other users. Does blocking I/O."""
    has_user_manager = os.geteuid() != 0 and os.access(runtime_folder(), os.X_OK)
    return [*(_units_folder(own=own) for own in {False, has_user_manager}), *map(_folder_of, user_buses)]


def units_changed_ns() -> int | None:
    """Returns when any unit last started or stopped, from a directory's mtime; None if unreadable. Does blocking I/O."""
    with contextlib.suppress(OSError):
        return max(folder.stat().st_mtime_ns for folder in unit_folders())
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
    """Returns (name, start time in Unix ms) for each service that started within the last hour. Does blocking I/O.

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
                    if abs(now_ms - started_ms) < HOUR_MS:
                        starts.append((name, started_ms))
    return starts


async def _read_restart(manager: SystemdConnection, name: str, started_ms: int) -> _Restart | None:
    """Returns the details of a service's last start if systemd restarted it automatically, and otherwise None."""
    with log_and_ignore(logger, "reading a unit's restart count", Refused):
        path = await manager.load_unit(name)
        (count,) = await manager.get_all(path, "Service.NRestarts")
        if count:
            delay_us, limit_us = await manager.get_all(path, "Service.RestartUSec", "Service.RuntimeMaxUSec")
            return _Restart(started_ms, count, delay_us // 1000, 0 < limit_us < UNSET_US)
    return None


async def _read_history(bus: Bus, name: str, restart: _Restart) -> _History:
    """Reads the crashes before an automatic restart from the journal. Finds none if the journal may not be read."""
    read = partial(_read_lines, name, own=bus.own, uid=bus.uid)
    # Each restart follows one exit, so any further failures are from before the last manual start.
    limit = min(restart.restarts, CRASHES_KEPT)
    since_ms = restart.started_ms - restart.delay_ms - HOUR_MS
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            crashes = _parse_crashes(await read(LogQuery(limit, since_ms=since_ms, text=_FAILED)), restart)
            if not crashes:
                return _History()
            lines = await read(LogQuery(LINES_READ, until_ms=crashes[-1].at_ms))
            reason = crash_reason(await with_file_errors(name, lines, own=bus.own, uid=bus.uid))
    except TimeoutError:
        logger.debug("%s restarted, but reading its journal timed out", name)
        return _UNREAD
    except Refused as error:
        logger.debug("can't read the crashes of %s: %s", name, error.code)
        return _History()
    return _History(reason, crashes[-1].at_ms >= restart.started_ms - CRASH_SHOWN_MS, crashes)


def _parse_crashes(failures: list[JournalLine], restart: _Restart) -> tuple[Crash, ...]:
    """Converts systemd's messages about a service's failures, oldest first, to crashes."""
    crashes: list[Crash] = []
    for line in failures:
        result = _RESULT.search(line.line)
        if line.by != "systemd" or line.at_ms is None or result is None:
            continue
        if result[1] == "timeout" and restart.has_runtime_limit:
            continue  # With Restart=, RuntimeMaxSec= is the usual way to restart a service regularly.
        run_started_ms = crashes[-1].at_ms + restart.delay_ms if crashes else 0
        crashes.append(Crash(line.at_ms, line.at_ms - run_started_ms, result[1] in _KILL_RESULTS))
    return tuple(crashes)


async def _read_lines(name: str, query: LogQuery, *, own: bool, uid: int | None) -> list[JournalLine]:
    return [line async for lines in read_journal(name, query, own=own, uid=uid) for line in lines]


async def last_crash(name: str, since_ms: int, *, own: bool, uid: int | None = None) -> str | None:
    """Returns the reason of a service's last crash since `since_ms`.

    Returns None if the journal shows no crash or may not be read. Raises TimeoutError if the journal is slow.
    """
    read = partial(_read_lines, name, own=own, uid=uid)
    with log_and_ignore(logger, "reading a crash from the journal", Refused):
        async with asyncio.timeout(MESSAGE_TIMEOUT_S):
            failures = await read(LogQuery(1, since_ms=since_ms, text=_FAILED))
            lines = await read(LogQuery(LINES_READ, until_ms=failures[0].at_ms)) if failures else []
        return crash_reason(await with_file_errors(name, lines, own=own, uid=uid))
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
