"""After a job's reboot, starts the units, containers and guests that were running but don't start at boot."""

import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from agent.host.services.host_services import HostServices
from agent.host.services.service import CLUSTER_MANAGERS, KINDS, FoundService, Kind
from agent.host.services.systemd.systemd_dbus import MANAGER, ROOT, find_bus, open_systemd
from agent.jobs.gate_conditions import MIGRATED, NAMES_MAX, SeenService, UnmetCondition, read_failure
from agent.jobs.service_scan import scan_services
from agent.jobs.turn_state import TurnFailed, TurnState
from agent.system.files.mounts import MOUNTS_OF_INIT, Mount, read_mounts
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable
from discovery.text import clean
from discovery.wording import some_names

logger = logging.getLogger(__name__)

type Wait = Callable[[Callable[[], Awaitable[list[UnmetCondition]]]], Awaitable[None]]
"""Polls a function until it returns no condition. Raises TurnFailed after a timeout."""
RUNTIME_KINDS = ("overlay", "fuse.fuse-overlayfs", "fuse.lxcfs", "nsfs", "squashfs", "rpc_pipefs")
RUNTIME_FOLDERS = (
    *("/proc/", "/sys/", "/dev/", "/run/", "/snap/", "/var/snap/"),
    *(f"/var/lib/{name}/" for name in ("docker", "containers", "kubelet", "lxc", "lxd", "incus")),
)
"""Folders below which the system and container engines mount and unmount by themselves."""


def record_restorable(state: TurnState, seen: Sequence[SeenService]) -> None:
    """Records which services to start after a reboot, and which file systems they may need."""
    services = [service for service in seen if service.restorable]
    # Units come first, because they may run the engines and the containers. Otherwise the earlier order is repeated.
    services.sort(key=lambda each: (KINDS.index(each.kind), each.start_order, -(each.since_ms or 0)))
    state.restorable = [service.key for service in services]
    # The mounts of a cluster move to another host during the reboot.
    is_cluster_node = any(each.name.startswith(CLUSTER_MANAGERS) and each.is_healthy for each in seen)
    state.mounts = data_mounts(_read_mounts()) if services and not is_cluster_node else []


def data_mounts(mounts: Sequence[Mount]) -> list[str]:
    """Returns the mount points that may hold the data of a service, and that aren't mounted on demand."""
    automounts = {mount.id for mount in mounts if mount.kind == "autofs"}
    paths = {
        clean(mount.path)
        for mount in mounts
        if mount.kind not in RUNTIME_KINDS
        and mount.source != "shm"
        and mount.parent not in automounts
        and (not mount.path.startswith(RUNTIME_FOLDERS) or mount.path.startswith("/run/media/"))
    }
    return sorted(paths)


async def restore_services(host: HostServices, state: TurnState, wait: Wait) -> None:
    """Starts the services in `state.unrestored` that are down. The health gate reports those that fail.

    If a file system is missing, starts nothing and raises TurnFailed: a database would create an empty data folder.
    """

    async def find_down() -> dict[str, str]:
        """Maps the key of each service that has to be started to its name."""
        seen = {each.key: each for each in (await scan_services(host, state.unrestored)).services}
        return {
            key: seen[key].name if key in seen else key.partition(":")[2]
            for key in state.unrestored
            if key not in seen or seen[key].state not in ("running", MIGRATED)
        }

    async def missing_mounts() -> list[UnmetCondition]:
        mounted = {clean(mount.path) for mount in _read_mounts()}
        return [UnmetCondition(path, "not mounted") for path in state.mounts if path not in mounted]

    # The boot may still start these services or what they need. One unit that hangs mustn't keep them down.
    with contextlib.suppress(TurnFailed):
        await wait(_unfinished_boot)
    down = await find_down()
    state.unrestored = list(down)
    if not down:
        return
    try:
        await wait(missing_mounts)
    except TurnFailed as error:
        reason = f"{error}, so not started again: {some_names(down.values(), NAMES_MAX)}"
        fix = f"mount it, then run `qd jobs resume {state.job} --retry`"
        raise TurnFailed(error.result, f"{reason}; {fix}") from None
    for key, name in down.items():
        kind, _, service_id = key.partition(":")
        with log_and_ignore(logger, "starting a service after the reboot", Refused, Unreachable, OSError):
            result, _, _ = await host.control("start", FoundService(cast(Kind, kind), service_id))
            if result != "failed":
                state.unrestored.remove(key)
                state.restored.append(name)


def _read_mounts() -> list[Mount]:
    return read_mounts(MOUNTS_OF_INIT) or read_mounts()


async def _unfinished_boot() -> list[UnmetCondition]:
    try:
        bus = await find_bus(own=False)
        if bus is None:
            return []
        async with open_systemd(bus) as manager:
            state = await manager.get(ROOT, MANAGER, "SystemState")
    except (OSError, Refused, Unreachable) as error:
        return [read_failure("systemd", error)]
    return [UnmetCondition("the boot", "not finished")] if state in ("initializing", "starting") else []
