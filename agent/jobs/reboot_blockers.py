"""Finds the programs that a reboot must not interrupt: package managers, and holders of a shutdown inhibitor."""

import contextlib
import logging
import os
from pathlib import Path

from agent.host.services.systemd.systemd_dbus import find_bus, open_systemd
from agent.system.files.path_calls import call_on_path
from agent.system.processes.machine import machine
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

LOCKS = (
    *("var/lib/dpkg/lock-frontend", "var/lib/dpkg/lock", "var/lib/apt/lists/lock", "var/cache/apt/archives/lock"),
    *("var/lib/rpm/.rpm.lock", "usr/lib/sysimage/rpm/.rpm.lock", "run/dnf/rpmtransaction.lock", "lib/apk/db/lock"),
)  # fmt: skip
"""Lock files of package managers. Locks are more reliable than process names: `apt list | less` is harmless."""
PID_FILES = ("var/lib/dnf/rpmdb_lock.pid", "var/cache/dnf/download_lock.pid", "run/yum.pid", "run/zypp.pid")
PACMAN_LOCK = "var/lib/pacman/db.lck"
"""Lock file that exists while pacman is running."""
TEXT_CHARS = 80


async def reboot_blockers() -> list[str]:
    """Returns a label for each program that must finish before a reboot."""
    return [*await working_managers(), *await _inhibitors()]


async def working_managers() -> list[str]:
    """Returns a description of each running package manager, such as `dpkg (pid 812)`.

    If the scan fails, the list describes the error instead, so that a caller that waits for an empty list keeps
    waiting.
    """
    if machine().is_isolated:
        return []
    try:
        return await call_on_path("/var/lib", package_managers)
    except (FileNotFoundError, PermissionError) as error:  # a sandbox without /proc/locks
        logger.debug("skipping the scan for package managers: %s", type(error).__name__)
        return []
    except OSError as error:
        return [f"a scan for running package managers ({error.strerror})"]


def package_managers(root: Path = Path("/"), proc: Path = Path("/proc")) -> list[str]:
    """Returns a label for each package manager that holds a lock, such as `dpkg (pid 812)`. Does blocking I/O."""
    pids = _lock_holders([root / name for name in LOCKS], proc)
    for name in PID_FILES:
        with contextlib.suppress(OSError, ValueError):
            pid = int((root / name).read_text())
            if (proc / str(pid)).exists():
                pids.add(pid)
    found = [_process_text(proc, pid) for pid in sorted(pids)]
    if (root / PACMAN_LOCK).exists():
        found.append(f"pacman (/{PACMAN_LOCK} exists)")
    return found


def _lock_holders(paths: list[Path], proc: Path) -> set[int]:
    """Returns the pids that hold a lock on any of `paths`. Uses /proc/locks, which needs no access to the files."""
    files: dict[int, tuple[Path, int]] = {}
    for path in paths:
        with contextlib.suppress(OSError):
            stat = path.stat()
            files[stat.st_ino] = path.resolve(), stat.st_dev
    found = set()
    for line in (proc / "locks").read_text().splitlines():
        fields = line.split()  # such as: 1: POSIX ADVISORY WRITE 812 08:01:1234 0 EOF
        with contextlib.suppress(ValueError, IndexError, KeyError):  # also the lines of processes that wait
            pid = int(fields[4])
            major, minor, inode = fields[5].split(":")
            path, device = files[int(inode)]
            # Btrfs and overlayfs name another device here than in stat(2).
            if os.makedev(int(major, 16), int(minor, 16)) == device or _has_open(proc / str(pid), path):
                found.add(pid)
    return found


def _has_open(process: Path, path: Path) -> bool:
    with contextlib.suppress(OSError):
        for link in (process / "fd").iterdir():
            with contextlib.suppress(OSError):
                if link.readlink() == path:
                    return True
    return False


def _process_text(proc: Path, pid: int) -> str:
    try:
        return f"{(proc / f'{pid}/comm').read_bytes().decode(errors='backslashreplace').strip()} (pid {pid})"
    except OSError:
        return "a package manager"


async def _inhibitors() -> list[str]:
    """Returns a description of each logind inhibitor lock that blocks a shutdown.

    Locks in `delay` mode are omitted, because systemd waits for those by itself.
    """
    found = []
    try:
        bus = await find_bus(own=False)
        if bus is not None:
            async with open_systemd(bus) as manager:
                found = await manager.inhibitors()
    except (Refused, Unreachable, OSError) as error:
        if isinstance(error, OSError) or isinstance(error.__cause__, TimeoutError):  # else there is no logind
            return ["logind (no response about inhibitors)"]
    return [
        f"{who[:TEXT_CHARS]} (inhibitor: {why[:TEXT_CHARS]})"
        for what, who, why, mode in found
        if "shutdown" in what.split(":") and mode.startswith("block")
    ]
