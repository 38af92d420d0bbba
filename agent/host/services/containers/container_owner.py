"""Finds the systemd unit that manages a container, so that stops and restarts can go through systemd.

After a direct `docker stop` or `docker restart`, the unit would consider its service ended, and would stop or remove
the container.
"""

import itertools
import logging
from collections.abc import Sequence
from pathlib import Path, PurePath

from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.container_units import bus_of
from agent.host.services.systemd.systemd_dbus import SystemdConnection, UnitRow, open_systemd
from agent.system.files.path_calls import call_on_path
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

_DOWN_STATES = ("inactive", "failed")


async def find_managing_unit(container: Container, others: Sequence[Container]) -> str | None:
    """Returns the systemd unit that runs only this container, or None. `others` are the engine's other containers.

    Raises Refused `no_answer` if the container's label names a unit and systemd doesn't respond.
    """
    # The unit that the container's label names, if any. Without a label, each candidate unit is inspected.
    label = container.unit
    if label and (label.startswith("podman-compose@") or any(other.unit == label for other in others)):
        logger.debug("%s: %s belongs to a whole project or pod", container.name, label)
        return None
    bus = await bus_of(container.engine)
    if bus is None:
        return None
    try:
        async with open_systemd(bus) as manager:
            return await _search_units(manager, container)
    except (Refused, Unreachable) as error:
        logger.debug("%s: can't look for its unit: %s", container.name, error)
        if label:
            raise Refused(
                "no_answer", f"{container.name} is managed by {label}, which can't be read: {error}"
            ) from error
    return None


async def _search_units(manager: SystemdConnection, container: Container) -> str | None:
    """Returns the unit that a container's label names or, without a label, the unit whose command runs the container."""
    label = container.unit
    if label:
        await manager.keep_loaded(label)
    # A unit that is down can manage only a container that is down too.
    units = [
        unit
        for unit in await manager.services()
        if unit.active not in _DOWN_STATES or (unit.load == "loaded" and container.pid is None)
    ]
    if label:
        return label if any(unit.name == label for unit in units) else None

    # An active unit takes precedence over an unused one for the same container.
    for unit in sorted(units, key=lambda unit: unit.active in _DOWN_STATES):
        if await _unit_runs(manager, unit, container):
            return unit.name
    return None


async def _unit_runs(manager: SystemdConnection, unit: UnitRow, container: Container) -> bool:
    """Returns True if the main command of a unit runs the container."""
    try:
        kind, commands, pid = await manager.get_all(
            unit.path, "Service.Type", "Service.ExecStart", "Service.MainPID"
        )
    except Refused:  # the unit was unloaded meanwhile
        logger.debug("skipping %s, which can't be read", unit.name)
        return False
    if kind == "oneshot" or unit.sub == "exited":  # such as a backup job; it supervises nothing
        return False
    argvs = [argv for _program, argv, *_ in commands]
    if pid:  # the process has its variables expanded, and may have replaced a wrapper script
        argvs.append(await _read_argv(pid))
    return any(command_runs(argv, container) for argv in argvs)


async def _read_argv(pid: int) -> list[str]:
    path = Path(f"/proc/{pid}/cmdline")
    try:
        content = await call_on_path(str(path), path.read_bytes)
    except OSError:
        return []
    return content.decode(errors="backslashreplace").rstrip("\0").split("\0")


def command_runs(argv: Sequence[str], container: Container) -> bool:
    """Returns True if a command starts only this container, like `docker run --name NAME` or `docker start NAME`."""
    if not argv or PurePath(argv[0]).name != container.engine.name:
        return False
    match argv[1:]:
        case ["start", *arguments] | ["container", "start", *arguments]:
            names = [argument for argument in arguments if not argument.startswith("-")]
            return names in ([container.name], [container.id])
        case ["run", *arguments] | ["container", "run", *arguments]:
            # Only the first --name counts: a later one is an option of the program in the container.
            for option, value in itertools.pairwise(arguments):
                if option == "--name":
                    return value == container.name
                if option.startswith("--name="):
                    return option == f"--name={container.name}"
    return False
