"""Finds stopped timers and failed reloads. These never alert, so they are read only when a client or report asks."""

from __future__ import annotations

import asyncio
import logging

from agent.host.services.systemd_dbus import SystemdConnection, UnitRow
from agent.host.services.unit_details import has_unmet_condition
from discovery.errors import Refused

logger = logging.getLogger(__name__)

RELOAD_FAILED = "its last reload failed, so a restart may fail too"
TIMER_STOPPED = "the timer is enabled, but won't fire until it is started"


async def read_notes(manager: SystemdConnection) -> dict[str, str]:
    """Returns the notes by unit name."""
    services, timers = await asyncio.gather(
        manager.services("active"), manager.services("inactive", suffixes=(".timer",))
    )
    units = [*services, *timers]
    notes = await asyncio.gather(*(_read_note(manager, unit) for unit in units))
    return {unit.name: note for unit, note in zip(units, notes, strict=True) if note}


async def _read_note(manager: SystemdConnection, unit: UnitRow) -> str | None:
    try:
        if unit.name.endswith(".timer"):
            return TIMER_STOPPED if await _should_be_active(manager, unit.path) else None
        (result,) = await manager.get_all(unit.path, "Service.ReloadResult")
    except Refused as error:
        logger.debug("can't read %s: %s", unit.name, error)
        return None
    return None if result == "success" else RELOAD_FAILED


async def _should_be_active(manager: SystemdConnection, path: str) -> bool:
    file_state, (job_id, _), wanted_by = await manager.get_all(
        path, "Unit.UnitFileState", "Unit.Job", "Unit.WantedBy"
    )
    # mdadm enables its timers for a service that runs only on hosts with an array.
    is_for_a_service = bool(wanted_by) and not any(name.endswith(".target") for name in wanted_by)
    if file_state != "enabled" or job_id or is_for_a_service:
        return False
    return not await has_unmet_condition(manager, path)
