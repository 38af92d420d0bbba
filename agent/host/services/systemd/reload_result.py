"""Finds out if a unit's last reload has failed, in which case the unit probably can't start again."""

import asyncio

from agent.host.services.systemd.systemd_dbus import UNIT, SystemdConnection
from agent.system.runtime.event_log import wall_ms
from discovery.bounded_dict import BoundedDict
lazy from agent.host.services.systemd.unit_logs import errors_in_files

NGINX_NAMES = ("nginx", "openresty")
REJECTS_WITHIN_MS = 2000
QUIET_AFTER_MS = 4000
"""nginx repeats an error for 2.5 s, and logs whole seconds. A reload before this time would inherit the error."""
_rejections = BoundedDict[tuple[str, int], str]()
"""The result for each (unit, time of its reload), so that its log is read only once."""


async def reload_failure(manager: SystemdConnection, name: str, path: str) -> str:
    """Returns why the last reload of a running service failed, or an empty string."""
    (result,) = await manager.get_all(path, "Service.ReloadResult")
    if result != "success":
        return "its reload command failed"
    return await _nginx_rejection(manager, name, path) if name.startswith(NGINX_NAMES) else ""


async def _nginx_rejection(manager: SystemdConnection, name: str, path: str) -> str:
    """Returns the error that nginx logged at its last reload. The command itself succeeds even if a port is taken."""
    started_us, changed_us = await manager.get_all(
        path, "Unit.ActiveEnterTimestampMonotonic", "Unit.StateChangeTimestampMonotonic"
    )
    if changed_us <= started_us:
        return ""
    if (name, changed_us) in _rejections:
        return _rejections[name, changed_us]

    reloaded_ms = await manager.get(path, UNIT, "StateChangeTimestamp") // 1000
    until_ms = reloaded_ms + REJECTS_WITHIN_MS
    is_final = wall_ms() > until_ms
    errors = await errors_in_files(name, reloaded_ms, until_ms, own=manager.bus.own, uid=None)
    rejection = next((error[error.index("[emerg]") :] for error in errors if "[emerg]" in error), "")
    if rejection:
        await asyncio.sleep(min(reloaded_ms + QUIET_AFTER_MS - wall_ms(), QUIET_AFTER_MS) / 1000)
    if is_final or rejection:
        _rejections[name, changed_us] = rejection
    return rejection
