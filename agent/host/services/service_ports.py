"""Reads the ports on which services listen, so that they can be compared before and after a change."""

import os
from collections.abc import Iterable, Mapping

from agent.host.services.listening_ports import ListeningPorts, Ports
from agent.host.services.process_table import Process, process_tree, scan_processes
from agent.host.services.service import Service


def read_ports(rows: Iterable[Service]) -> list[tuple[Service, Ports]]:
    """Returns each service that has a process, with its listening ports. Does blocking I/O."""
    processes = scan_processes()
    listening = ListeningPorts()
    found = []
    for row in rows:
        if row.kind == "guest":
            continue  # the ports of a VM's process belong to its console, and change with each start
        main = _main_process(row, processes)
        # The agent's own unit also contains the daemons, whose ports may move to other hosts.
        if main is not None and main.pid != os.getpid():
            found.append((row, listening.of_service(main.pid, _pids(row, main, processes))))
    return found


def _main_process(row: Service, processes: Mapping[int, Process]) -> Process | None:
    """Returns the main process of a service, or the oldest process of a unit for which systemd tracks none."""
    if row.pid is not None:
        return processes.get(row.pid)
    if row.kind != "unit" or row.state != "running":
        return None
    members = (process for process in processes.values() if process.unit == row.name)
    return min(members, key=lambda process: process.start, default=None)


def _pids(row: Service, main: Process, processes: Mapping[int, Process]) -> list[int]:
    has_own_cgroup = row.kind != "daemon" and (main.unit is not None or main.container is not None)
    if not has_own_cgroup:
        return [process.pid for process in process_tree(processes, main.pid)]
    cgroup = (main.unit, main.container)
    return [pid for pid, process in processes.items() if (process.unit, process.container) == cgroup]
