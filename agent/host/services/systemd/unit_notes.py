"""Finds stopped timers, hanging timer jobs and failed reloads.

These never alert, so they are read only for a client's request or a report.
"""

from __future__ import annotations

import asyncio
import logging
import re

from agent.host.services.systemd.systemd_dbus import SystemdConnection, UnitRow
from agent.host.services.systemd.unit_details import REPEATING, has_unmet_condition
from discovery.errors import Refused
from discovery.time_units import HOUR_MS, MINUTE_MS

logger = logging.getLogger(__name__)

RELOAD_FAILED = "its last reload failed, so a restart may fail too"
TIMER_STOPPED = "the timer is enabled, but won't fire until it is started"
RUNS_MISSED = "still running, so its timer has missed a run"

LONGEST_DAY_US = 25 * HOUR_MS * 1000
"""The day on which daylight saving time ends."""
LONG_RUN_US = 3 * MINUTE_MS * 1000
"""Minimum duration of a run before the job is reported as hanging, however often its timer fires."""
CALENDAR_GAPS_US = {
    r"\*-\*-\* \*:\*:": MINUTE_MS * 1000,
    r"\*-\*-\* \*:": HOUR_MS * 1000,
    r"\*-\*-\* ": LONGEST_DAY_US,
    r"\S+ \*-\*-\* ": 7 * LONGEST_DAY_US,
}
"""Maximum time between two runs of a timer, keyed by a pattern for its `OnCalendar=`; see systemd.time(7)."""


async def read_notes(manager: SystemdConnection, now_us: int) -> dict[str, str]:
    """Returns a message for each stopped timer, hanging job and failed reload, by unit name. `now_us` is monotonic."""
    services, timers = await asyncio.gather(
        manager.services("active", "activating"), manager.services("inactive", suffixes=(".timer",))
    )
    units = [*services, *timers]
    notes = await asyncio.gather(*(_read_note(manager, unit, now_us) for unit in units))
    return {unit.name: note for unit, note in zip(units, notes, strict=True) if note}


async def _read_note(manager: SystemdConnection, unit: UnitRow, now_us: int) -> str | None:
    try:
        if unit.name.endswith(".timer"):
            return TIMER_STOPPED if await _should_be_active(manager, unit.path) else None
        if unit.active == "activating":
            return RUNS_MISSED if await _has_missed_a_run(manager, unit, now_us) else None
        (result,) = await manager.get_all(unit.path, "Service.ReloadResult")
    except Refused as error:
        logger.debug("can't read %s: %s", unit.name, error)
        return None
    return None if result == "success" else RELOAD_FAILED


async def _should_be_active(manager: SystemdConnection, path: str) -> bool:
    """Returns True if an inactive timer is enabled, and no pending job or unmet condition explains its state."""
    file_state, (job_id, _), wanted_by = await manager.get_all(
        path, "Unit.UnitFileState", "Unit.Job", "Unit.WantedBy"
    )
    # mdadm enables its timers for a service that runs only on hosts with an array.
    is_for_a_service = bool(wanted_by) and not any(name.endswith(".target") for name in wanted_by)
    if file_state != "enabled" or job_id or is_for_a_service:
        return False
    return not await has_unmet_condition(manager, path)


async def _has_missed_a_run(manager: SystemdConnection, unit: UnitRow, now_us: int) -> bool:
    """Returns True if a `Type=oneshot` service has been running for longer than its timer's interval.

    Services of other types are never reported, because they may be meant to run forever.
    """
    if not unit.sub.startswith("start"):
        return False  # The unit is waiting for a restart.
    kind, began_us, triggers = await manager.get_all(
        unit.path, "Service.Type", "Unit.InactiveExitTimestampMonotonic", "Unit.TriggeredBy"
    )
    running_us = now_us - began_us
    if kind != "oneshot" or not began_us or running_us < LONG_RUN_US:
        return False
    for name in triggers:
        if name.endswith(".timer") and any(running_us > gap for gap in await _gaps_us(manager, name)):
            logger.debug("%s has run for longer than the interval of %s", unit.name, name)
            return True
    return False


async def _gaps_us(manager: SystemdConnection, timer: str) -> list[int]:
    """Returns upper bounds for the interval between a timer's runs; empty if the timer is inactive.

    They are derived from the timer's settings, because systemd reports no next run while the job is running.
    """
    state, calendar, monotonic, delay_us = await manager.get_all(
        await manager.load_unit(timer),
        "Unit.ActiveState",
        "Timer.TimersCalendar",
        "Timer.TimersMonotonic",
        "Timer.RandomizedDelayUSec",
    )
    if state != "active":
        return []
    gaps_us: list[int] = []
    for _, schedule, _ in calendar:
        gaps_us += [gap_us for pattern, gap_us in CALENDAR_GAPS_US.items() if re.match(pattern, schedule)]
    for setting, interval_us, _ in monotonic:
        if setting == "OnUnitInactiveUSec":
            # The pause between two runs says nothing about the length of a run.
            gaps_us.append(max(interval_us, LONGEST_DAY_US))
        elif setting in REPEATING:
            gaps_us.append(interval_us)
    return [gap_us + delay_us for gap_us in gaps_us]
