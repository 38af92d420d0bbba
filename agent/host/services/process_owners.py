"""Assigns processes to the services that they belong to, and sums each service's CPU and memory use."""

import os
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from agent.host.services.process_table import Process, ProcessScan, Usage, process_tree, user_of
from agent.host.services.service import USER_SEPARATOR, Service


class ProcessOwners:
    """Maps each process of a scan to its daemon, unit, container or guest.

    `container_names` is keyed by container id. `adopted` maps the (kind, name) of each unit or container that the spec
    manages to the name of its daemon.
    """

    def __init__(
        self,
        scan: ProcessScan,
        container_names: Mapping[str, str],
        daemons: Iterable[Service],
        adopted: Mapping[tuple[str, str], str] | None = None,
        guests: Sequence[Service] = (),
    ) -> None:
        self._scan = scan
        self._adopted = adopted or {}
        self._members: dict[tuple[str, str], list[Process]] = {}
        self._names: dict[int, str] = {}
        own_manager = f"user@{os.geteuid()}.service" if os.geteuid() != 0 else ""
        guests_by_pid = {guest.pid: guest for guest in guests}
        guests_by_cgroup = _index_by_cgroup(guests, scan)
        for process in scan.processes.values():
            guest = guests_by_pid.get(process.pid) or guests_by_cgroup.get(process.guest or "")
            if guest is not None:
                self._add(("guest", guest.id), process)
                self._names[process.pid] = guest.label
            elif process.guest is not None:  # its hypervisor is unsupported or unreadable
                self._names[process.pid] = process.guest.removeprefix("lxc.payload.")
            elif process.container is not None:
                self._add(
                    ("container", container_names.get(process.container, process.container[:12])), process
                )
            elif process.unit is not None:
                self._add_to_unit(process, process.unit, own_manager)

        for daemon in daemons:
            if daemon.pid is not None and daemon.pid != os.getpid():
                for process in process_tree(scan.processes, daemon.pid):
                    self._add(("daemon", daemon.name), process)

    def _add_to_unit(self, process: Process, unit_path: str, own_manager: str) -> None:
        """Assigns a process to its unit. `own_manager` is the `user@UID.service` of a non-root agent, or else empty."""
        manager, _, unit = unit_path.rpartition("/")
        if manager == own_manager:
            self._add(("unit", unit), process)
        elif manager:
            # Another user's process counts both for that user's manager and for its own unit.
            self._add(("unit", manager), process)
            uid = manager.removeprefix("user@").removesuffix(".service")
            if uid.isdecimal():
                self._add(("unit", user_of(int(uid)) + USER_SEPARATOR + unit), process)
        else:
            # For a non-root agent, a user unit hides a system unit of the same name, so the two are kept apart.
            self._add(("system unit", unit), process)
        self._names[process.pid] = unit

    def _add(self, key: tuple[str, str], process: Process) -> None:
        _kind, name = key
        self._members.setdefault(key, []).append(process)
        self._names[process.pid] = name

    def service_of(self, process: Process) -> str | None:
        return self._names.get(process.pid)

    def _members_of(self, kind: str, name: str) -> list[Process]:
        return self._members.get((kind, name)) or self._members.get((f"system {kind}", name), [])

    def by_service(self) -> dict[str, list[Process]]:
        """Returns the processes of each service, keyed by `KIND:NAME`."""
        services = {}
        for scoped_kind, name in self._members:
            kind = scoped_kind.removeprefix("system ")
            members = self._members_of(kind, name)
            services[f"{kind}:{name}"] = members
        for (kind, name), daemon in self._adopted.items():
            members = self._members_of(kind, name)
            if members:
                services[f"daemon:{daemon}"] = members
        return services

    def with_usage(self, row: Service) -> Service:
        """Returns a service's row with its CPU and memory use. Both are unknown for daemons inside the agent process."""
        members = [] if row.state == "stopped" else self._members_of(row.kind, row.id)
        usage: Usage = self._scan.usage_of(members)
        # A hypervisor's own values take precedence.
        cpu = usage.cpu if row.cpu is None else row.cpu
        return msgspec.structs.replace(row, cpu=cpu, mem_bytes=row.mem_bytes or usage.mem_bytes)


def _index_by_cgroup(guests: Iterable[Service], scan: ProcessScan) -> dict[str, Service]:
    """Maps each guest's cgroup to the guest. If the hypervisor reports no cgroup, uses that of the main process."""
    by_cgroup = {}
    for guest in guests:
        main = scan.processes.get(guest.pid or 0)
        cgroup = guest.cgroup or (main.guest if main is not None else None)
        if cgroup:
            by_cgroup[cgroup] = guest
    return by_cgroup
