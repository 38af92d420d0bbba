"""Reads root's LXC containers from their configuration files and the kernel."""

import contextlib
import os
import re
from pathlib import Path

import msgspec

from agent.host.services.guests.guest import MAYBE_REQUESTED, REQUEST_VALID_S, Guest, Stop
from agent.host.services.guests.guest_files import list_folder, process_started_s, running_lxc_folders
from agent.host.services.guests.lxc_config import LxcConfig, LxcConfigs
from agent.host.services.guests.lxc_stop_requests import PAYLOAD_PREFIX, StopRequests
from agent.host.services.process_table import Process, read_text, scan_processes
from agent.system.runtime.event_log import wall_ms
from discovery.text import os_text

INIT_SEARCHES_MAX = 5
"""Number of process scans after which the init of a container with a custom cgroup stays unknown."""
_UNOBSERVED_STOP = Stop("unclear", reason=f"stopped while the agent wasn't watching: {MAYBE_REQUESTED}")
_MONITOR_TITLE = re.compile(r"\[lxc monitor\] (/.*) ([^ \0]+)")


class _Run(msgspec.Struct):
    """One run of a container, from the start of its init to the exit."""

    pid: int | None = None
    started_s: float | None = None
    cgroup: str = ""
    init_searches: int = 0


class Lxc:
    """The `Hypervisor` for LXC."""

    gap = ""

    def __init__(self, root: Path) -> None:
        self._root_path = root
        self._root = str(root).rstrip("/")
        self._configs = LxcConfigs(self._root)
        self._requests = StopRequests(self._root)
        self._has_proxmox = False
        self._enabled_units: set[str] = set()
        self._runs: dict[str, _Run] = {}
        """Current run of each running container, by the container's folder."""
        self._stops: dict[str, Stop] = {}

    def read(self) -> list[Guest]:
        lxc_path = self._configs.lxc_path()
        names = [name for name in sorted(list_folder(lxc_path)) if name != "lost+found"]
        configs = self._configs.read(
            [f"{lxc_path}/{name}" for name in names if not self._belongs_to_proxmox(name)]
        )
        self._stops = {folder: stop for folder, stop in self._stops.items() if folder in configs}
        if not configs:
            self._runs = {}
            return []

        # A request precedes its stop, so the requests must be read after the states.
        running = {self._root + folder for folder in running_lxc_folders(self._root_path)} & configs.keys()
        self._requests.watch(configs.keys())
        previously_running = set(self._runs)
        self._requests.poll(previously_running)
        self._update_runs(running)
        self._find_inits(lxc_path)
        for folder in configs.keys() - running:
            if self._requests.take(folder, was_running=folder in previously_running):
                self._stops[folder] = Stop("requested", wall_ms(), "stopped through LXC")
        for folder in self._requests.take_failed_starts(running):
            self._stops[folder] = Stop(
                "crashed", wall_ms(), "failed to start, or ended right after its start"
            )

        self._enabled_units = set(list_folder(f"{self._root}/etc/systemd/system/multi-user.target.wants"))
        return [self._describe(folder, config) for folder, config in configs.items()]

    def _belongs_to_proxmox(self, name: str) -> bool:
        if name.isdecimal() and not self._has_proxmox:
            self._has_proxmox = "pve" in list_folder(f"{self._root}/etc")  # /etc/pve itself can hang
        return name.isdecimal() and self._has_proxmox

    def _update_runs(self, running: set[str]) -> None:
        for folder in self._runs.keys() - running:
            del self._runs[folder]
            self._stops[folder] = Stop("unclear", wall_ms())
        for folder in running:
            run = self._runs.get(folder)
            if run is None:
                self._stops.pop(folder, None)
                self._runs[folder] = _Run()
            elif run.pid is not None and not os.access(f"/proc/{run.pid}", os.F_OK):
                self._runs[folder] = _Run()  # the container has rebooted, or is about to stop

    def _find_inits(self, lxc_path: str) -> None:
        """Fills in the process and cgroup of the containers that have just started."""
        new_runs = {
            folder: run
            for folder, run in self._runs.items()
            if run.pid is None and run.init_searches < INIT_SEARCHES_MAX
        }
        inits = self._scan_inits(lxc_path) if new_runs else {}
        for folder, run in new_runs.items():
            run.init_searches += 1
            init = inits.get(folder)
            if init is not None:
                run.pid = init.pid
                run.started_s = process_started_s(init.pid)
                run.cgroup = init.guest or ""

    def _scan_inits(self, lxc_path: str) -> dict[str, Process]:
        """Returns the oldest process of each container, by the container's folder."""
        oldest: dict[str, Process] = {}
        for process in sorted(scan_processes(self._root_path / "proc").values(), key=lambda each: each.start):
            if process.guest is not None and process.guest.startswith(PAYLOAD_PREFIX):
                oldest.setdefault(process.guest, process)

        inits = {}
        for cgroup, process in oldest.items():
            # A cgroup gets a suffix if its name is taken. The title is exact, but missing after `lxc-start -F`.
            title = None
            with contextlib.suppress(OSError):
                title = _MONITOR_TITLE.match(read_text(f"{self._root}/proc/{process.parent}/cmdline"))
            if title is not None:
                inits[f"{self._root}{title[1]}/{title[2]}"] = process
            else:
                inits.setdefault(f"{lxc_path}/{cgroup.removeprefix(PAYLOAD_PREFIX)}", process)
        return inits

    def _describe(self, folder: str, config: LxcConfig) -> Guest:
        name = folder.rpartition("/")[2]
        unit = f"lxc@{name}.service"
        guest = Guest(
            id=os_text(name),
            name=os_text(name),
            type="container",
            state="stopped",
            autostart=config.autostart or unit in self._enabled_units,
            start_delay_ms=config.start_delay_ms,
            stop=None if folder in self._runs else self._stops.get(folder, _UNOBSERVED_STOP),
            unit=unit,
        )
        run = self._runs.get(folder)
        if run is None:
            return guest
        state = "paused" if run.cgroup and self._is_frozen(run.cgroup) else "running"
        return msgspec.structs.replace(
            guest, state=state, pid=run.pid, started_s=run.started_s, cgroup=run.cgroup
        )

    def _is_frozen(self, cgroup: str) -> bool:
        try:
            return read_text(f"{self._root}/sys/fs/cgroup/{cgroup}/cgroup.freeze").startswith("1")
        except OSError:  # cgroup v1, or the container has just stopped
            return False

    def commands(self, verb: str, guest: Guest) -> list[list[str]]:
        commands = []
        if guest.state == "paused":
            commands.append(["lxc-unfreeze", "-n", guest.name])
        if guest.state != "stopped" and verb != "start":
            commands.append(["lxc-stop", "-n", guest.name, "--nokill", "--timeout", f"{REQUEST_VALID_S:.0f}"])
        if guest.state == "stopped" or verb == "restart":
            has_unit = guest.unit in self._enabled_units
            commands.append(
                ["systemctl", "restart", guest.unit] if has_unit else ["lxc-start", "-n", guest.name]
            )
        return commands
