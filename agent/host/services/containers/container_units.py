"""Queries systemd about container engines: whether they run, and which containers start at boot or after a stop."""

import logging
import os
from collections.abc import Collection
from typing import Any, NamedTuple

from agent.host.services.containers.docker_api import DockerApi
from agent.host.services.containers.engine_sockets import FOLDERS, find_engines, is_installed
from agent.host.services.process_table import user_of
from agent.host.services.systemd.systemd_dbus import (
    LINGER,
    MANAGER,
    ROOT,
    Bus,
    SystemdConnection,
    find_buses,
    open_systemd,
)
from agent.host.services.systemd.unit_details import starts_with_host
from agent.protocol.lists.listing import UnreadSource
from agent.system.files.path_calls import call_on_path
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

DOCKER_POLICIES = frozenset({"always", "unless-stopped"})
"""Restart policies that Docker follows when it starts."""
DOCKER_SERVICE = "docker.service"
DOCKER_UNITS = (DOCKER_SERVICE, "docker.socket")
PODMAN_SERVICE = "/sys/fs/cgroup/system.slice/podman.service"
PODMAN_UNIT = "podman-restart.service"
"""Unit that applies Podman's restart policies at boot. Podman has no daemon that would do so."""


class BootRules(NamedTuple):
    """Rules that determine which containers of an engine start when the host boots."""

    policies: frozenset[str] | None
    """Restart policies whose containers the engine starts at boot; None if unknown."""
    units: frozenset[str] = frozenset()
    """Units that run one container each, and start with the host."""


class RunningEngines(NamedTuple):
    """Result of discovering the container engines of this host."""

    engines: list[DockerApi]
    gaps: list[UnreadSource]
    """An entry for each engine whose containers can't be shown."""
    are_all_running: bool
    """False if an engine was left out because it is stopped."""


async def running_engines(*, first_start: bool = False) -> RunningEngines:
    """Finds the container engines to query. A stopped Docker is left out, since a request would socket-activate it.

    With `first_start`, a Docker that hasn't run since the boot is included. Raises OSError if a directory hangs.
    """
    sockets, gaps = await call_on_path(FOLDERS, find_engines)
    engines = [
        engine for engine in map(DockerApi, sockets) if not await _would_socket_activate(engine, first_start)
    ]
    # docker.socket can stay active after its package was removed.
    are_all_running = len(engines) == len(sockets) or not await has_program("docker")
    if not are_all_running:
        reason = "docker is stopped, so its containers are not shown; `systemctl start docker` starts it"
        gaps = [*gaps, UnreadSource("docker", reason, is_absent=True)]
    return RunningEngines(engines, gaps, are_all_running)


def is_asleep(engine: DockerApi) -> bool:
    """Returns True if a request would start Podman's socket-activated service."""
    return engine.is_podman and not os.path.isdir(PODMAN_SERVICE)  # noqa: PTH112


async def has_program(engine: str) -> bool:
    """Returns True if the engine `docker` or `podman` is installed.

    Also returns True if that can't be checked, as with `DOCKER_HOST`, whose engine may be installed anywhere.
    """
    try:
        if os.environ.get("DOCKER_HOST"):
            return True
        return await call_on_path(FOLDERS, lambda: is_installed(engine))
    except OSError as error:
        logger.debug("can't check whether %s is installed: %s", engine, type(error).__name__)
        return True


async def is_host_stopping(engine: DockerApi) -> bool:
    """Returns True if the systemd instance that runs an engine is shutting down, or no longer responds."""
    bus = await bus_of(engine)
    if bus is None:
        return False
    try:
        async with open_systemd(bus) as manager:
            return bool(await manager.get(ROOT, MANAGER, "SystemState") == "stopping")
    except Refused as error:
        logger.debug("can't read systemd's state: %s", error.code)
        return False
    except Unreachable:
        logger.debug("systemd doesn't respond; assuming a shutdown")
        return True


async def _would_socket_activate(engine: DockerApi, first_start: bool) -> bool:
    """Returns True if Docker is stopped, and a request to its socket would make systemd start it."""
    if engine.is_podman:  # Podman's service is meant to run only on demand
        return False

    service, socket = DOCKER_UNITS
    service_properties = await _read_unit(engine, service, "Unit.ActiveState", "Unit.ActiveExitTimestamp")
    if service_properties is None:
        return False
    service_state, stopped_at = service_properties
    if service_state not in ("inactive", "failed", "deactivating"):
        return False
    if first_start and not stopped_at:  # Docker wasn't stopped: it hasn't run since the boot
        return False

    socket_properties = await _read_unit(engine, socket, "Unit.ActiveState", "Socket.Listen")
    if socket_properties is None:
        return False
    socket_state, listens = socket_properties
    if socket_state != "active":
        return False
    # /var/run is a symlink to /run, and the engine's path is resolved.
    return any(str(engine.socket) in (path, path.removeprefix("/var")) for _, path in listens)


async def read_boot_rules(engine: DockerApi, units: Collection[str]) -> BootRules:
    """Queries systemd for the rules that decide which of an engine's containers start when the host boots.

    The result has the restart policies, such as `always`, that the engine applies at boot. It also has those `units`
    (systemd units that run containers) which start at boot.
    """
    # For policies, None means unknown, and an empty set means that no policy starts a container at boot.
    default_policies = None if engine.is_podman else DOCKER_POLICIES
    bus = await bus_of(engine)
    if bus is None:
        return BootRules(default_policies)
    if bus.own and not (LINGER / user_of(os.geteuid())).exists():
        return BootRules(frozenset())  # without lingering, a user's services start only at login
    try:
        async with open_systemd(bus) as manager:
            enabled = {unit for unit in units if await _starts_at_boot(manager, unit)}
            if engine.is_podman:
                return BootRules(await _podman_policies(manager), frozenset(enabled))
            states = [await _starts_at_boot(manager, unit) for unit in DOCKER_UNITS]
    except (Refused, Unreachable) as error:
        logger.debug("%s: can't read which containers start at boot: %s", engine.name, type(error).__name__)
        return BootRules(default_policies)

    # A state of None means that the unit doesn't exist. Without units, assume that something else starts Docker.
    has_no_units = all(state is None for state in states)
    policies = DOCKER_POLICIES if has_no_units or any(states) else frozenset()
    return BootRules(policies, frozenset(enabled))


async def unit_will_restart(engine: DockerApi, unit: str) -> bool:
    """Returns True if a unit is active and has a restart policy, so systemd would restart its container after a stop."""
    values = await _read_unit(engine, unit, "Unit.ActiveState", "Service.Restart")
    if values is None:
        return False
    active, restart_policy = values
    return bool(active == "active" and restart_policy != "no")


async def is_engine_stopping(engine: DockerApi) -> bool:
    """Returns True while Docker is being stopped."""
    if engine.is_podman:
        return False
    return await _read_unit(engine, DOCKER_SERVICE, "Unit.ActiveState") == ["deactivating"]


async def was_stopped_cleanly(engine: DockerApi) -> bool:
    """Returns True if systemd reports a container engine as deliberately stopped rather than failed."""
    unit = "podman.socket" if engine.is_podman else DOCKER_SERVICE
    values = await _read_unit(engine, unit, "Unit.LoadState", "Unit.ActiveState")
    if values is None:
        return False
    load, active = values
    return load != "not-found" and active in ("inactive", "deactivating")


async def ended_with_engine(engine: DockerApi, ended_ms: int) -> bool:
    """Returns True if a container's exit at `ended_ms` was caused by a stop or restart of the Docker daemon.

    Always False for Podman, whose containers don't depend on a daemon.
    """
    if engine.is_podman:
        return False
    times = await _read_unit(engine, DOCKER_SERVICE, "Unit.ActiveExitTimestamp", "Unit.ActiveEnterTimestamp")
    if times is None:
        return False
    stopped_ms, started_ms = (time // 1000 for time in times)
    if not 0 < stopped_ms <= ended_ms:
        return False
    is_still_down = started_ms < stopped_ms
    return bool(is_still_down or ended_ms <= started_ms)


async def ended_by_engine_start(engine: DockerApi, started_ms: int, ended_ms: int) -> bool:
    """Returns True if a container was started by one Docker daemon, and exited while the next daemon was starting.

    After a crash, Docker stops the surviving containers, with the same events as for `docker stop`. Only the time
    distinguishes the two: Docker serves no request until it has started.
    """
    if engine.is_podman:
        return False
    times = await _read_unit(
        engine, DOCKER_SERVICE, "Unit.InactiveExitTimestamp", "Unit.ActiveEnterTimestamp"
    )
    if times is None:
        return False
    launched_ms, ready_ms = (time // 1000 for time in times)
    if not started_ms < launched_ms <= ended_ms:
        return False
    is_still_starting = ready_ms < launched_ms
    return bool(is_still_starting or ended_ms <= ready_ms)


async def _read_unit(engine: DockerApi, unit: str, *properties: str) -> list[Any] | None:
    """Reads properties of a unit from the systemd instance that runs `engine`; None if systemd doesn't respond."""
    bus = await bus_of(engine)
    if bus is None:
        return None
    try:
        async with open_systemd(bus) as manager:
            return await manager.get_all(await manager.load_unit(unit), *properties)
    except Refused, Unreachable:
        return None


async def bus_of(engine: DockerApi) -> Bus | None:
    """Returns the bus of the systemd instance that runs an engine: the user's for a rootless engine, else the system's."""
    for bus in await find_buses():
        if not bus.own or (bus.path is not None and engine.socket.is_relative_to(bus.path.parent)):
            return bus
    return None


async def _podman_policies(manager: SystemdConnection) -> frozenset[str]:
    """Returns the restart policies whose containers podman-restart.service starts at boot."""
    if not await _starts_at_boot(manager, PODMAN_UNIT):
        return frozenset()
    (commands,) = await manager.get_all(await manager.load_unit(PODMAN_UNIT), "Service.ExecStart")
    arguments = {argument for _program, argv, *_ in commands for argument in argv}
    if "should-start-on-boot=true" in arguments:  # newer versions have one filter for both policies
        return DOCKER_POLICIES
    return frozenset(policy for policy in DOCKER_POLICIES if f"restart-policy={policy}" in arguments)


async def _starts_at_boot(manager: SystemdConnection, unit: str) -> bool | None:
    """Returns True if a unit starts when the host boots, and None if there is no such unit."""
    path = await manager.load_unit(unit)
    (load,) = await manager.get_all(path, "Unit.LoadState")
    return None if load == "not-found" else await starts_with_host(manager, path)
