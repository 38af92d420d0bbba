"""Lists the failed and recently crashed units of one systemd instance: all names at once, and the details in time."""

import asyncio
import logging
import time
from typing import NamedTuple

from agent.host.services.restart_loops import with_repeated_crashes
from agent.host.services.service import Service, unit_state, with_crash
from agent.host.services.systemd.run_journal import stopped_units
from agent.host.services.systemd.systemd_dbus import SystemdConnection, UnitRow
from agent.host.services.systemd.unit_crashes import UnitCrashes
from agent.host.services.systemd.unit_rows import UnitDescriber, aged, brief_row
from agent.host.services.systemd.unit_sweep import Sweep
from agent.spec.unit_names import OTHER_SUFFIXES, SUFFIX
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)

SETTLED_MS = 60_000
"""Age of a unit's failure after which all related log lines have reached the journal."""
RECENT_STOP_MS = 600_000
FAILED_STATES = ("failed", "auto-restart", "auto-restart-queued")


class _Description(NamedTuple):
    row: Service
    read_at: float
    is_settled: bool
    """True for an old failure whose cause is known."""


class ProblemUnits:
    """Lists the failed and restarting units. Caches their details, because one poll may be too short to read them all."""

    def __init__(self, describer: UnitDescriber) -> None:
        self.crashes = UnitCrashes()
        self._describer = describer
        self._sweep = Sweep[UnitRow]()
        self._descriptions: dict[UnitRow, _Description] = {}
        self._reasons: dict[str, str] = {}
        """Reason of each unit's crash, until the unit has been up again for a minute."""
        self._repeated: dict[str, tuple[int, str | None]] = {}

    async def rows(
        self, manager: SystemdConnection, *, is_unchanged: bool = False, in_full: bool = False
    ) -> list[Service]:
        """Returns a row for each unit that has failed, waits for a restart, or was restarted after a crash.

        `is_unchanged` means that no unit has started or stopped since the last call, so old failures aren't read again.
        `in_full` reads the details of every unit, however long that takes, as the health check of a job requires.
        """
        failed = await manager.services(*FAILED_STATES, suffixes=(SUFFIX, *OTHER_SUFFIXES))
        restarted = await self._restarted_units(manager)
        units = list({unit.name: unit for unit in (*failed, *restarted)}.values())
        if in_full:
            described = await asyncio.gather(
                *(self._describer.describe(manager, unit, None) for unit in units)
            )
            return [self.with_crashes(row) for row in described]

        known = self._descriptions  # changed in place, because a client's request may be adding to it too
        for unit in known.keys() - units:
            del known[unit]
        settled = {unit for unit, each in known.items() if each.is_settled and is_unchanged}
        for unit in self._sweep.due(units, settled):
            known[unit] = await self._describe(manager, unit)

        rows = [aged(known[unit].row, known[unit].read_at) for unit in units if unit in known]
        rows += await _brief_rows(manager, [unit for unit in units if unit not in known])
        return [self.with_crashes(row) for row in rows]

    def with_crashes(self, row: Service) -> Service:
        """Returns a unit's row with the crashes that the last call of `rows` found."""
        row = with_crash(row, self._reasons.get(row.name))
        return with_repeated_crashes(row, *self._repeated.get(row.name, (0, None)))

    async def _describe(self, manager: SystemdConnection, unit: UnitRow) -> _Description:
        row = await self._describer.describe(manager, unit, None)
        is_old = unit.active == "failed" and (row.since_ms or 0) > SETTLED_MS
        return _Description(row, time.monotonic(), is_old and not self._describer.is_pending(unit.name))

    async def _restarted_units(self, manager: SystemdConnection) -> list[UnitRow]:
        """Returns the units that systemd has just restarted after a crash, or that crash repeatedly."""
        reasons, self._repeated = await self.crashes.read(manager)
        if not (reasons or self._reasons or self._repeated):
            return []
        units = await manager.services()
        for unit in units:
            if unit.name in self._reasons and unit_state(unit.active, unit.sub) == "starting":
                reasons.setdefault(unit.name, self._reasons[unit.name])
        self._reasons = reasons
        return [unit for unit in units if unit.name in reasons or unit.name in self._repeated]


async def _brief_rows(manager: SystemdConnection, units: list[UnitRow]) -> list[Service]:
    """Returns name-and-state rows for units whose details aren't read yet. Omits failed units just stopped on request."""
    stopped: set[str] = set()
    if units:
        with log_and_ignore(logger, "searching the journal for stops", OSError, Refused):
            stopped = await stopped_units(manager.bus, wall_ms() - RECENT_STOP_MS)
    return [brief_row(unit) for unit in units if unit.name not in stopped or unit.active != "failed"]
