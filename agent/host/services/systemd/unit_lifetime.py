"""Distinguishes long-running systemd services from services that exit by design."""

from typing import Literal

from agent.host.services.systemd.systemd_dbus import SystemdConnection
from agent.host.services.systemd.unit_details import active_triggers, read_job, starts_with_host
from agent.protocol.noisy_units import matches_any

type Lifetime = Literal["long_running", "ad_hoc", "may_exit", "temporary"]
"""How long a service is designed to run.

- `long_running`: until it is stopped.
- `ad_hoc`: unknown. `systemd-run` started it without a restart policy, so it may be a server or a single task.
- `may_exit`: until its work is done. It is a oneshot, or exits when idle.
- `temporary`: for one login, connection or scheduled run.
"""

TEMPORARY_UNITS = (
    "user@*",
    "user-runtime-dir@*",
    "run-*",
    "getty@*",
    "*-getty@*",
    "console-getty",
    "autovt@*",
    "container-shell@*",
    # The agent's own requests start Podman's API service. Containers don't depend on it.
    "podman",
)


async def read_lifetime(manager: SystemdConnection, name: str, path: str) -> Lifetime:
    """Returns the lifetime of an active service. A service is long-running unless its configuration says otherwise."""
    if matches_any(name, TEMPORARY_UNITS):
        return "temporary"
    service_type, bus_name, stops_when_unneeded, triggers, wanted_by, required_by = await manager.get_all(
        path,
        "Service.Type",
        "Service.BusName",
        "Unit.StopWhenUnneeded",
        "Unit.TriggeredBy",
        "Unit.WantedBy",
        "Unit.RequiredBy",
    )
    if await _serves_one_connection(manager, name, triggers):
        return "temporary"
    if service_type == "oneshot" or stops_when_unneeded:
        return "may_exit"

    is_part_of_a_target = any(unit.endswith(".target") for unit in (*wanted_by, *required_by))
    if is_part_of_a_target:
        return "long_running"
    if await read_job(manager, path) is not None:
        return "temporary"

    (file_state,) = await manager.get_all(path, "Unit.UnitFileState")
    if file_state == "transient":
        (restart_policy,) = await manager.get_all(path, "Service.Restart")
        return "ad_hoc" if restart_policy == "no" else "long_running"
    # D-Bus starts a service with a bus name at the next request, so PackageKit and many others exit when idle.
    return "may_exit" if bus_name else "long_running"


async def runs_to_completion(manager: SystemdConnection, path: str) -> bool:
    """Returns True if a service is a task that exits when done, and False if it is a daemon, removed or masked."""
    load, kind, restart, file_state = await manager.get_all(
        path, "Unit.LoadState", "Service.Type", "Service.Restart", "Unit.UnitFileState"
    )
    if load in ("not-found", "masked"):
        return False
    is_plain_command = kind in ("simple", "exec", "idle") and restart == "no" and file_state != "enabled"
    return bool(kind == "oneshot" or is_plain_command)


async def is_lost_at_reboot(manager: SystemdConnection, name: str, path: str) -> bool:
    """Returns True if a long-running service that isn't enabled would stay down after a reboot.

    An enabled socket, timer or path unit would start the service again.
    """
    if await read_lifetime(manager, name, path) not in ("long_running", "ad_hoc"):
        return False
    (triggers,) = await manager.get_all(path, "Unit.TriggeredBy")
    for trigger in triggers:
        if await starts_with_host(manager, await manager.load_unit(trigger)):
            return False
    return True


async def is_idle(manager: SystemdConnection, name: str) -> bool:
    """Returns True if a stopped service merely waits for its socket, path or timer to start it."""
    path = await manager.load_unit(name)
    load_state, left_active_at, became_inactive_at = await manager.get_all(
        path, "Unit.LoadState", "Unit.ActiveExitTimestamp", "Unit.InactiveEnterTimestamp"
    )
    # A trigger can outlive its service, but can't start a masked or removed one.
    if load_state != "loaded" or not await active_triggers(manager, name):
        return False

    # A service that exits by itself, as CUPS does when idle, becomes inactive without a phase of stopping.
    was_stopped = left_active_at != became_inactive_at
    # An active socket doesn't prove that the service can start, so a stopped service that starts at boot isn't idle.
    return not (was_stopped and await starts_with_host(manager, path))


async def _serves_one_connection(manager: SystemdConnection, name: str, triggers: list[str]) -> bool:
    """Returns True for an instance that a socket with `Accept=yes` has started."""
    if "@" not in name:
        return False
    sockets = [trigger for trigger in triggers if trigger.endswith(".socket")]
    for socket in sockets:
        (accepts,) = await manager.get_all(await manager.load_unit(socket), "Socket.Accept")
        if accepts:
            return True
    return False
