"""`Machine` implementations that hide the real host from demo agents. This module runs inside those agents.

Agents of `--check` are isolated from systemd, container engines and the package manager. Agents of the showcase, and all
agents behind the demo's console, are also simulated: whatever a command or spec names, they start only the sample
services and the sample shell, and neither of those can start a program.
"""

import atexit
import ctypes
import errno
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from agent.host.disks.disk_watch import MOUNTS
from agent.host.disks.walk_request import Sizes, SizesRequest
from agent.host.hardware.readings import Device, Hardware, HardwareRequest
from agent.host.logins import UTMP
from agent.host.timers.timer_list import CronRequest, Crontabs
from agent.host.vitals import permille
from agent.patches.package_state import PackageState, StaleUnits
from agent.protocol.lists.disks import FILE, FOLDER, ListedEntry
from agent.protocol.lists.host_details import ListedLogin
from agent.protocol.lists.patches import Package
from agent.protocol.settings.config import Settings
from agent.system.home import Home
from agent.system.install.version_folder import installed_python
from agent.system.processes.machine import Machine, install_machine
from agent.system.processes.program import Program
from agent.system.runtime.event_log import wall_ms
from discovery.host_facts import HostFacts
from discovery.member import Vitals
from tui.demo import sample_service
from tui.demo.network_cuts import CutFilter
from tui.demo.node_usage import NodeUsage
from tui.demo.sample_hosts import CPU_ALLOWANCE, FILES, FOLDERS, HostState
from tui.demo.sample_shell import PATCH_STEP, shell_argv
from tui.deploy.ssh.ssh_process import PR_SET_PDEATHSIG
lazy from agent.host.timers.crontabs import parse_crontab

logger = logging.getLogger(__name__)

PYTHON_MODULE = [sys.executable, "-P", "-m"]
PATCH_PROGRAM = [*PYTHON_MODULE, "agent.patches.patch_main"]
NOTIFIER = [*PYTHON_MODULE, "agent.alerts.apprising"]
REBOOT = ["reboot-demo-host"]
SHUTDOWN_DELAY_S = 0.5
REBOOT_S = 3.0
PASSED_VARIABLES = ("QD_DAEMON_RUN", "QD_NODE", "QD_NODE_NAME", "NOTIFY_SOCKET")
"""The only environment variables that a daemon or command may set. Others, such as LD_PRELOAD, could load code."""


class IsolatedMachine(Machine):
    """The real host, with its services and containers hidden and its packages replaced by sample data."""

    is_isolated = True

    def __init__(self, state: HostState) -> None:
        self._state = state

    def program(self, requested: Program) -> Program:
        argv = list(requested.argv)
        if argv[: len(PATCH_PROGRAM)] != PATCH_PROGRAM:
            return requested
        return requested._replace(
            argv=[*shell_argv(self._state.node_folder, [PATCH_STEP]), *argv[len(PATCH_PROGRAM) :]]
        )

    def package_stamp(self) -> str:
        return f"sample {len(self._state.pending())}"

    def read(self, function: str, request: object) -> object | None:
        _, _, function_name = function.partition(":")
        match function_name:
            case "read_state":
                return PackageState(
                    stamp=self.package_stamp(),
                    manager="sample",
                    packages=[Package(*upgrade) for upgrade in self._state.pending()],
                    fetched_ms=wall_ms(),
                    reboot_needed=False,
                    marks_security=True,
                )
            case "read_stale_units":
                return StaleUnits(pids={})
            case "forecast_restarts":
                return []
            case "find_reboot_reason":
                return ""
        return None


class SimulatedMachine(IsolatedMachine):
    """A simulated host with sample disks, whose only processes are the agent and its daemons."""

    is_simulated = True
    sample_interval_s = 3.0  # so that charts have a shape within the first half minute

    def __init__(self, state: HostState) -> None:
        super().__init__(state)
        self._host = state.host
        self._usage = NodeUsage(state.node_folder)
        self.root = state.folder
        state.boot()

        mounts = self.root / MOUNTS
        mounts.parent.mkdir(parents=True, exist_ok=True)
        with mounts.open("w") as file:
            for number, disk in enumerate(self._host.disks, 1):
                file.write(f"{number} {number - 1} 0:{number} / {disk.mount} rw - ext4 {disk.device} rw\n")

    def program(self, requested: Program) -> Program:
        """Returns the harmless program to run instead of `requested`: a sample service or the sample shell.

        Only the agent's notification helper and its self-check run unchanged.
        """
        argv = list(requested.argv)
        is_own_helper = requested == Program(requested.argv)  # daemons and commands have an environment
        self_check = [installed_python(), *sys.orig_argv[1:], "--self-check"]
        if is_own_helper and argv in (NOTIFIER, self_check):
            return requested
        if is_own_helper and argv == REBOOT:
            self._reboot()
            argv = ["true"]

        if argv[0] in sample_service.WORKLOADS:
            argv = [sys.executable, "-I", "-S", sample_service.__file__, *argv]
        elif argv[: len(PATCH_PROGRAM)] == PATCH_PROGRAM:
            argv = list(super().program(requested).argv)
        else:
            logger.debug("%s goes to the sample shell", argv[0])
            argv = shell_argv(self._state.node_folder, argv)

        passed = {name: value for name, value in (requested.env or {}).items() if name in PASSED_VARIABLES}
        return Program(argv, {**os.environ, **passed}, str(self._state.folder))

    def _reboot(self) -> None:
        """Stops this agent as a shutdown would, and starts it again in the same process."""

        def boot() -> None:
            self._state.shut_down()
            time.sleep(REBOOT_S)
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])

        atexit.register(boot)
        threading.Timer(SHUTDOWN_DELAY_S, os.kill, (os.getpid(), signal.SIGTERM)).start()

    def read(self, function: str, request: object) -> object | None:
        if isinstance(request, SizesRequest):
            return self._folder_sizes(Path(request.path))
        if isinstance(request, CronRequest):
            crontabs = Crontabs()
            parse_crontab(self._host.crontab, "/etc/crontab", None, crontabs)
            return crontabs
        if function == UTMP.function:
            since_ms = round(1000 * self._state.uptime_s())
            return [ListedLogin(user="you", terminal="pts/0", remote="laptop", since_ms=since_ms)]
        if isinstance(request, HardwareRequest):
            drive = Device("drive", "", "ok", model="sample drive", at_ms=wall_ms())
            return Hardware([replace(drive, name=disk.device) for disk in self._host.disks])
        return super().read(function, request)

    def _folder_sizes(self, path: Path) -> Sizes:
        total_bytes = self._state.folder_bytes(path)
        if not total_bytes:
            return Sizes(error="no such folder in the sample data")
        kind = FOLDER if str(path) in FOLDERS else FILE
        entries = [
            ListedEntry(path=str(path / name), size_bytes=round(share * total_bytes), kind=kind)
            for name, share in FOLDERS.get(str(path), FILES).items()
        ]
        return Sizes(entries)

    def disk_space(self, mount: str) -> tuple[int, int]:
        disk = next(disk for disk in self._host.disks if disk.mount == mount)
        return disk.size_bytes, disk.used_bytes

    def pids(self, proc: Path) -> Iterable[str]:
        return map(str, self._usage.pids())

    def cores(self) -> float:
        return CPU_ALLOWANCE

    def capacity(self) -> tuple[int, int]:
        return round(1000 * CPU_ALLOWANCE), self._host.memory_mib

    def facts(self, measured: HostFacts) -> HostFacts:
        return HostFacts(self._host.name, "Demo host", round(1000 * self._state.uptime_s()), "root")

    def vitals(self, measured: Vitals) -> Vitals:
        usage = self._usage.sample()
        return Vitals(
            cpu=permille(100 * usage.cores / CPU_ALLOWANCE),
            mem=permille(100 * usage.memory_bytes / (self._host.memory_mib << 20)),
            disk=permille(100 * self._host.disks[0].used_fraction),
            disk_budget=measured.disk_budget,
            fullest_disk=measured.fullest_disk,
            fullest_mount=measured.fullest_mount,
            net_in_bytes_s=usage.received_bytes_s,
            net_out_bytes_s=usage.sent_bytes_s,
        )


def refuse_host_access(event: str, args: tuple[Any, ...]) -> None:
    """Audit hook that raises PermissionError if a demo agent bypasses `Machine` to access the real host.

    The agent may not start any program except Python, or connect to a socket file such as that of D-Bus or Docker.
    """
    if event == "subprocess.Popen" and args[0] != sys.executable:
        raise PermissionError(errno.EPERM, "a demo agent can't start programs on this machine")
    if event == "socket.connect" and isinstance(args[1], str | bytes):
        is_abstract = os.fsencode(args[1]).startswith(b"\0")  # the agent's daemons use abstract sockets
        if not is_abstract:
            raise PermissionError(errno.EPERM, "a demo agent can't contact services on this machine")


def _state_of(settings: Settings, home: Home) -> HostState:
    return HostState(home.node_dir(settings.mesh, settings.name or settings.kind))


def isolate(settings: Settings, home: Home) -> Settings:
    """Installs an `IsolatedMachine`, for the agent's option `--machine`."""
    install_machine(IsolatedMachine(_state_of(settings, home)))
    return replace(settings, reboot_command=())


def simulate(settings: Settings, home: Home) -> Settings:
    """Installs a `SimulatedMachine`, for the agent's option `--machine`."""
    state = _state_of(settings, home)
    state.node_folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    state.node_folder.mkdir(mode=0o700, exist_ok=True)
    install_machine(SimulatedMachine(state))
    sys.addaudithook(refuse_host_access)
    CutFilter(home, settings.mesh).install()
    # If the demo is killed, the kernel continues a frozen agent, which then finds its pipe closed and leaves.
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGCONT)
    # The simulated CPU and memory sizes only scale the charts. Exceeding them must not degrade the nodes.
    return replace(
        settings, reboot_command=tuple(REBOOT), update_command=(), cpu_budget=100.0, mem_budget=100.0
    )
