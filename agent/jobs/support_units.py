"""Reads systemd's mount, socket, timer and path units, to check that a rolling job hasn't broken them.

These support units have no processes, but services depend on them.
"""

from collections.abc import Collection

from agent.host.services.systemd.systemd_dbus import SystemdConnection, UnitRow, find_bus, open_systemd
from agent.host.services.systemd.unit_details import starts_with_host
from agent.jobs.gate_conditions import UnmetCondition
from discovery.errors import Unreachable

SUFFIXES = (".mount", ".automount", ".socket", ".timer", ".path")


async def active_support_units() -> list[str]:
    """Returns the mount, socket, timer and path units that are active and configured to start at boot.

    Raises OSError, Refused or Unreachable if systemd can't be read.
    """
    bus = await find_bus(own=False)
    if bus is None:
        return []
    async with open_systemd(bus) as manager:
        units = await manager.services("active", suffixes=SUFFIXES)
        return sorted([unit.name for unit in units if await _is_configured(manager, unit)])


async def broken_support_units(names: Collection[str]) -> list[UnmetCondition]:
    """Returns the named units that are no longer active. Raises OSError, Refused or Unreachable."""
    if not names:
        return []
    bus = await find_bus(own=False)
    if bus is None:
        raise Unreachable("no connection to systemd")
    unmet = []
    async with open_systemd(bus) as manager:
        for unit in await manager.services(suffixes=SUFFIXES):
            if unit.name not in names or unit.active == "active":
                continue
            # Upgrades routinely remove or disable such units, for example the mount of a snap. That is no failure.
            if unit.load in ("bad-setting", "error"):
                unmet.append(UnmetCondition(unit.name, "invalid"))
            elif unit.active == "failed" or await _is_configured(manager, unit):
                unmet.append(UnmetCondition(unit.name, "not active"))
    return unmet


async def _is_configured(manager: SystemdConnection, unit: UnitRow) -> bool:
    """Returns True if a unit starts at boot, and is either enabled or generated, as from /etc/fstab."""
    file_state, triggers = await manager.get_all(unit.path, "Unit.UnitFileState", "Unit.TriggeredBy")
    is_mounted_on_demand = bool(triggers)
    if is_mounted_on_demand or file_state not in ("enabled", "generated"):
        return False
    return bool(await starts_with_host(manager, unit.path))
