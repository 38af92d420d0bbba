"""Finds the services whose last reload failed. They still run, so this is read only for a client's request or a report."""

from __future__ import annotations

import asyncio
import logging

from agent.host.services.systemd.systemd_dbus import SystemdConnection, UnitRow
from discovery.errors import Refused

logger = logging.getLogger(__name__)

RELOAD_FAILED = "its last reload failed, so a restart may fail too"


async def read_notes(manager: SystemdConnection) -> dict[str, str]:
    """Returns a message for each failed reload, by unit name."""
    units = await manager.services("active")
    results = await asyncio.gather(*(_has_failed_reload(manager, unit) for unit in units))
    return {unit.name: RELOAD_FAILED for unit, has_failed in zip(units, results, strict=True) if has_failed}


async def _has_failed_reload(manager: SystemdConnection, unit: UnitRow) -> bool:
    try:
        (result,) = await manager.get_all(unit.path, "Service.ReloadResult")
    except Refused as error:
        logger.debug("can't read %s: %s", unit.name, error)
        return False
    return bool(result != "success")
