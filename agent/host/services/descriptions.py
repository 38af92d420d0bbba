"""Describes one service of this host for `qd service`: its definition, ports, mounts, dependencies and log files."""

import asyncio
from collections.abc import Sequence

from agent.host.services.command_text import argv_text, variable_names
from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.container_state import mapping
from agent.host.services.host_services import HostServices
from agent.host.services.listeners import Listener, read_all_listeners
from agent.host.services.service import USER_SEPARATOR
from agent.host.services.systemd.systemd_dbus import Bus, SystemdConnection, open_systemd
from agent.host.services.systemd.unit_control import find_unit
from agent.host.services.systemd.unit_logs import instances_of, unit_log_files
from agent.host.services.systemd.unit_text import read_definition
from agent.host.services.systemd.user_units import find_named_buses
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.host_details import DescribedService
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Query, Report
from agent.protocol.lists.services import SERVICES, ListedService
from agent.protocol.ops.op_args import Service as ServiceArgs
from agent.spec.unit_names import SUFFIX
from agent.text.formatting import list_of, mappings
from agent.text.masking import Source, mask
from discovery.errors import Refused
from discovery.member import addr_text
from discovery.text import error_text, os_text

COMMAND_SETTINGS = ("ExecStartPre", "ExecStart", "ExecReload", "ExecStop")
COMPOSE_FILES = "com.docker.compose.project.config_files"


async def describe_service(services: HostServices, query: Query) -> Report[DescribedService]:
    """Returns the one row for `query.name`. Raises Refused if no service, or more than one, has that name."""
    found = await services.find_any(ServiceArgs(query.name or ""))
    units = [found.name] if found.kind == "unit" else []
    report, (listeners, _) = await asyncio.gather(
        services.services(True, units), read_all_listeners(services)
    )
    listed = SERVICES.decode(report.rows)
    rows = {
        (each.kind, each.guest_id or each.name): row for each, row in zip(listed, report.rows, strict=True)
    }
    row = rows.get((found.kind, found.name))
    if row is None:
        reasons = "; ".join(report.lines()) or "it has just been removed"
        raise Refused("no_answer", f"{found.title} can't be read: {reasons}")

    details: Row = {}
    notes: list[str] = []
    owners = [found.name]
    if found.kind == "unit":
        prefix, bus = await _find_manager(found.name)
        unit = found.name.removeprefix(prefix)
        async with open_systemd(bus) as manager:
            details = await _unit_details(manager, unit)
            if unit.endswith(SUFFIX):
                details |= await _service_details(manager, unit)
                owners += await instances_of(manager, unit)
                try:
                    details["log_files"] = list(map(os_text, await unit_log_files(manager, unit)))
                except OSError as error:
                    notes.append(f"its log files are not shown: {error_text(error)}")
    elif found.kind == "container":
        container = await services.containers.find(found.name)
        details = {} if container is None else _container_details(container, listed)
    addresses = [_address_text(listener) for listener in listeners if listener.service in owners]
    details["addresses"] = list(dict.fromkeys(addresses))
    return Report([decode_row(DescribedService, row | details)], notes)


def _address_text(listener: Listener) -> str:
    text = f"{addr_text((listener.addresses[0], listener.port))}/{listener.protocol}"
    return text if listener.inner_port is None else f"{text} -> {listener.inner_port}"


async def _find_manager(name: str) -> tuple[str, Bus]:
    """Returns the prefix `USER+` of a unit's name, if it has one, and the systemd instance that has the unit."""
    if USER_SEPARATOR in name:
        for prefix, bus in await find_named_buses():
            if prefix and name.startswith(prefix):
                return prefix, bus
    found = await find_unit(name)
    if found is None:
        raise Refused("unknown", f"{name}: no such unit")
    return "", found[0]


async def _unit_details(manager: SystemdConnection, name: str) -> Row:
    path = await manager.load_unit(name)
    description, file, drop_ins, mounts = await manager.get_all(
        path, "Unit.Description", "Unit.FragmentPath", "Unit.DropInPaths", "Unit.RequiresMountsFor"
    )

    async def related(*relations: str) -> list[str]:
        groups = await manager.get_all(path, *(f"Unit.{relation}" for relation in relations))
        units = {unit for group in groups for unit in group}
        return sorted(unit for unit in units if unit != "-.mount" and not unit.endswith(".slice"))

    files = list(filter(None, [file, *drop_ins]))
    environment = []
    if name.endswith(SUFFIX):
        [environment] = await manager.get_all(path, "Service.Environment")
    return {
        # systemd-run uses the command line as the description.
        "description": None if "/transient/" in file else mask(Source.COMMAND_LINE, description),
        "files": files,
        "definition": await read_definition(files, environment, manager.bus.uid),
        "mounts": mounts,
        "depends_on": await related("Requires", "Requisite", "BindsTo", "Wants", "Triggers"),
        "wanted_by": await related("RequiredBy", "BoundBy", "WantedBy", "TriggeredBy"),
    }


async def _service_details(manager: SystemdConnection, name: str) -> Row:
    path = await manager.load_unit(name)
    user, folder, restart, environment, environment_files = await manager.get_all(
        path,
        *("Service.User", "Service.WorkingDirectory", "Service.Restart"),
        *("Service.Environment", "Service.EnvironmentFiles"),
    )
    required, writable, read_only = await manager.get_all(
        path, "Unit.RequiresMountsFor", "Service.BindPaths", "Service.BindReadOnlyPaths"
    )
    mounts = [_mount_text(source, target, is_writable=True) for source, target, *_ in writable]
    mounts += [_mount_text(source, target, is_writable=False) for source, target, *_ in read_only]
    commands = await manager.get_all(path, *(f"Service.{setting}" for setting in COMMAND_SETTINGS))
    return {
        "user": user or (None if manager.bus.own else "root"),
        "folder": folder.lstrip("!") or None,
        "restart": restart,
        "commands": [
            f"{setting}={argv_text(argv, environment)}"
            for setting, lines in zip(COMMAND_SETTINGS, commands, strict=True)
            for _, argv, *_ in lines
        ],
        "environment": variable_names(environment),
        "environment_files": [file for file, _ in environment_files],
        "mounts": [*mounts, *required],
    }


def _container_details(container: Container, services: Sequence[ListedService]) -> Row:
    details = container.details
    config = mapping(details.get("Config"))
    environment = list(map(str, list_of(config.get("Env"))))
    argv = [*list_of(config.get("Entrypoint")), *list_of(config.get("Cmd"))]
    if isinstance(config.get("Entrypoint"), str):  # Podman 4
        argv = [*str(config["Entrypoint"]).split(), *argv]
    log_file = details.get("LogPath") or mapping(mapping(details.get("HostConfig")).get("LogConfig")).get(
        "Path"
    )
    dependents = [other.name for other in services if container.name in (other.depends_on or ())]
    return {
        "files": list(filter(None, container.label(COMPOSE_FILES).split(","))),
        "user": str(config.get("User") or "root"),
        "folder": str(config.get("WorkingDir") or "") or None,
        "restart": container.policy,
        "commands": [argv_text(list(map(str, argv)), environment)] if argv else [],
        "environment": variable_names(environment),
        "mounts": [
            _mount_text(
                mount.get("Name") or mount.get("Source") or mount.get("Type"),
                mount.get("Destination"),
                is_writable=mount.get("RW") is not False,
            )
            for mount in mappings(details.get("Mounts"))
        ],
        "wanted_by": list(filter(None, [container.unit, *dependents])),
        "log_files": [str(log_file)] if log_file else [],
    }


def _mount_text(source: object, target: object, *, is_writable: bool) -> str:
    return f"{source} -> {target}" + ("" if is_writable else " (read-only)")
