"""Finds the QEMU process of a Proxmox VM. A pid file outlives a killed process, whose pid can then be reused."""

import errno
import logging
import re
from pathlib import Path

import msgspec

from agent.host.services.guests.guest_files import process_started_s
from agent.host.services.process_table import read_text

logger = logging.getLogger(__name__)

PID_FILE_TOLERANCE_S = 2.0
_ID_OPTION = re.compile(r"\0-id\0(\d+)\0")
_PID = re.compile(r"\b[0-9]{1,9}\b")


class VmProcess(msgspec.Struct, frozen=True):
    pid: int
    started_s: float
    """Start of the process on CLOCK_BOOTTIME."""
    is_identified: bool
    """True if the command line names the VM."""

    def is_alive(self) -> bool:
        return process_started_s(self.pid) == self.started_s


def find_vm_process(root: Path, guest_id: str, boot_s: float) -> VmProcess | None:
    """Returns the process of a running VM, or None. `boot_s` is the Unix time of the host's boot. Does blocking I/O."""
    pid_file = f"{root}/run/qemu-server/{guest_id}.pid"
    try:
        processes = _listed_processes(pid_file, guest_id)
        written_s = Path(pid_file).stat().st_mtime - boot_s
    except FileNotFoundError:
        return None
    except PermissionError:
        return _find_in_scope(root, guest_id)  # QEMU lets only root read its pid file
    for process in processes:
        # A process that has reused the pid is younger than the file.
        if process.is_identified or process.started_s <= written_s + PID_FILE_TOLERANCE_S:
            return process
    return None


def _find_in_scope(root: Path, guest_id: str) -> VmProcess | None:
    """Returns the QEMU process in a VM's control group, which can also hold helpers such as `swtpm`."""
    slice_folder = root / "sys/fs/cgroup/qemu.slice"
    if process_started_s(1) is None or not slice_folder.is_dir():
        # With `hidepid`, or without the control groups, every VM would appear to have crashed.
        raise PermissionError(errno.EACCES, "Permission denied", "/run/qemu-server")
    try:
        processes = _listed_processes(f"{slice_folder}/{guest_id}.scope/cgroup.procs", guest_id)
    except FileNotFoundError:
        return None
    return next((process for process in processes if process.is_identified), None)


def _listed_processes(path: str, guest_id: str) -> list[VmProcess]:
    """Returns the live processes whose pids a file lists, except for the processes of other VMs."""
    processes = []
    for pid in map(int, _PID.findall(read_text(path))):
        started_s = process_started_s(pid)
        if started_s is None:
            continue
        try:
            option = _ID_OPTION.search(read_text(f"/proc/{pid}/cmdline"))
        except FileNotFoundError, ProcessLookupError:
            logger.debug("process %d exited while it was read", pid)
            continue
        if option is None or option[1] == guest_id:
            processes.append(VmProcess(pid, started_s, is_identified=option is not None))
    return processes
