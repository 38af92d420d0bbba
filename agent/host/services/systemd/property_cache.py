"""Reuses what systemd has reported about its units from one list to the next. Each property takes one D-Bus call.

Entries don't expire. Instead, each list checks whether any unit file has changed, and whether each unit has changed state.
"""

import contextlib
import logging
import os
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from agent.host.services.systemd.systemd_dbus import ROOT, SystemdConnection, UnitRow
from agent.spec.unit_names import SUFFIX
from agent.system.files.path_calls import call_on_path
from agent.system.platform.privileges import is_container_agent
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)

CHANGED = "Unit.StateChangeTimestampMonotonic"
"""systemd also updates this time when a service reloads, and when it computes a timer's next run."""
STABLE_PROPERTIES = frozenset({
    CHANGED, "Unit.ActiveState", "Unit.ActiveEnterTimestamp", "Unit.ActiveEnterTimestampMonotonic",
    "Unit.UnitFileState", "Unit.FragmentPath", "Unit.DropInPaths", "Unit.StopWhenUnneeded",
    "Unit.WantedBy", "Unit.RequiredBy", "Unit.BoundBy", "Unit.TriggeredBy",
    "Unit.SubState", "Service.Type", "Service.BusName", "Service.Restart",
    "Service.ExecMainStatus", "Service.ExecMainCode", "Service.ExecMainStartTimestamp",
    "Timer.Unit", "Timer.TimersCalendar", "Timer.TimersMonotonic", "Timer.RandomizedDelayUSec",
    "Timer.NextElapseUSecRealtime", "Timer.NextElapseUSecMonotonic", "Timer.LastTriggerUSec",
})  # fmt: skip
"""Properties that are kept between lists. All others, such as the result of a reload, are read for each list."""
STABLE_WHILE_IDLE = STABLE_PROPERTIES | {"Service.MainPID", "Service.Result"}
TRIGGER_SUFFIXES = (".timer", ".socket", ".path", ".target")
"""Types of units that change the dependencies of services when systemd loads them, which needs no reload."""


@dataclass
class _Cache:
    """Responses of systemd, packed to save memory. `version` identifies the configuration that they belong to."""

    version: int | None = None
    properties: dict[str, bytes] = field(default_factory=dict)
    """The stable properties of each unit, by object path."""
    files: dict[str, tuple[int, bytes]] = field(default_factory=dict)
    """The last list of unit files for each suffix, with the hash of the names that it leaves out."""


_system_cache = _Cache()


class _CachingConnection(SystemdConnection):
    """Reads each property of an active or inactive unit once, or not at all if the cache has its current value."""

    def __init__(self, manager: SystemdConnection, units: list[UnitRow], cache: _Cache) -> None:
        super().__init__(manager.bus, None)
        self._manager = manager
        self._paths = {unit.name: unit.path for unit in units}
        self._steady = {unit.path for unit in units if unit.active in ("active", "inactive")}
        self._cache = cache
        self._properties: dict[str, dict[str, Any]] = {}

    async def _send(self, *message: Any) -> list[Any]:  # type: ignore[override]
        return await self._manager._send(*message)

    async def load_unit(self, name: str) -> str:
        return self._paths.get(name) or await super().load_unit(name)

    async def get_all(self, path: str, *names: str) -> list[Any]:
        if path not in self._steady:
            return await super().get_all(path, *names)
        if path not in self._properties:
            # The time is read first, so that any later change invalidates the other properties.
            (changed_us,) = await super().get_all(path, CHANGED)
            packed = self._cache.properties.get(path)
            stored = msgspec.msgpack.decode(packed) if packed else {}
            is_current = stored.get(CHANGED) == changed_us
            self._properties.setdefault(path, stored if is_current else {CHANGED: changed_us})
        known = self._properties[path]
        if missing := [name for name in names if name not in known]:
            known.update(zip(missing, await super().get_all(path, *missing), strict=True))
        return [known[name] for name in names]

    async def unit_files(self, suffix: str = SUFFIX, *, without: Iterable[str]) -> dict[Path, str]:
        omitted = frozenset(without)
        omitted_hash, packed = self._cache.files.get(suffix, (None, b""))
        if omitted_hash != hash(omitted):
            files = await super().unit_files(suffix, without=omitted)
            packed = msgspec.msgpack.encode({str(path): state for path, state in files.items()})
            self._cache.files[suffix] = hash(omitted), packed
        return {Path(path): state for path, state in msgspec.msgpack.decode(packed).items()}

    def store(self) -> None:
        stored = self._cache.properties
        for path, known in self._properties.items():
            is_idle = known.get("Unit.ActiveState") == "inactive" and known.get("Service.Result") == "success"
            stable = STABLE_WHILE_IDLE if is_idle else STABLE_PROPERTIES
            stored[path] = msgspec.msgpack.encode({name: known[name] for name in known.keys() & stable})
        for path in stored.keys() - self._steady:
            del stored[path]


@contextlib.asynccontextmanager
async def cached_properties(manager: SystemdConnection) -> AsyncIterator[SystemdConnection]:
    """Yields a connection for reading one list of units. It may not show the changes that happen meanwhile."""
    global _system_cache
    files_version = await _read_files_version(manager)
    units = await manager.services(suffixes=(SUFFIX, *TRIGGER_SUFFIXES))
    cache = _Cache()
    if files_version is not None:
        triggers = frozenset(unit.name for unit in units if unit.name.endswith(TRIGGER_SUFFIXES))
        version = hash((files_version, triggers))
        if _system_cache.version != version:
            _system_cache = _Cache(version)
        cache = _system_cache
    connection = _CachingConnection(manager, units, cache)
    yield connection
    connection.store()


async def _read_files_version(manager: SystemdConnection) -> int | None:
    """Returns a value that changes with the system's unit files, and at each `daemon-reload`; None if it is unknown."""
    if not (manager.bus.own or is_container_agent()):
        with log_and_ignore(logger, "checking for changed unit files", OSError, Refused):
            (folders,) = await manager.get_all(ROOT, "Manager.UnitPath")
            return await call_on_path("a folder of unit files", lambda: _hash_folders(map(Path, folders)))
    return None


def _hash_folders(folders: Iterable[Path]) -> int | None:
    """Returns a hash of the change times of everything in systemd's unit folders. Does blocking I/O."""
    # Each login adds a transient unit. Such a unit is always loaded, so its own changes of state suffice.
    existing = [folder for folder in folders if folder.name != "transient" and folder.is_dir()]
    # Each reload recreates the generators' folder. Without that folder, a reload would go unnoticed.
    if not any(folder.name == "generator" for folder in existing):
        return None
    changes = []
    for folder in existing:
        changes.append((str(folder), folder.stat().st_ctime_ns))
        with os.scandir(folder) as entries:
            changes += [(entry.name, entry.stat(follow_symlinks=False).st_ctime_ns) for entry in entries]
    return hash(frozenset(changes))
