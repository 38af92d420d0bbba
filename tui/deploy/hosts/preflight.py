"""Explains why a host can't run an agent, from its facts alone, so that nothing is copied in vain. Pure.

Each check returns the error, or an empty string. A file system that couldn't be probed passes: the copy reports its errors.
"""

import math
import shlex

from agent.system.install.systemd_unit import HOME
from tui.deploy.bundle.python_builds import ARCHES
from tui.deploy.installer.host_order import NOEXEC
from tui.deploy.ssh.host_scripts import SYSTEM_UNITS, Facts, FileSystem

OLDEST_GLIBC = (2, 28)
"""The oldest glibc version that the agent's binary wheels support."""
MACHINES_32_BIT = ("armv5", "armv6", "armv7", "armv8l", "i386", "i486", "i586", "i686")
"""Prefixes of `uname -m` that indicate a 32-bit system."""
MB = 1_000_000


def processor_problem(facts: Facts) -> str:
    """Returns an error message if Python and the libraries aren't published for the host's processor; else ""."""
    machine = facts["machine"]
    if machine in ARCHES:
        return ""
    needed = f"the agent needs 64-bit Linux on {' or '.join(ARCHES)}"
    if facts.get("kernel_machine") in ARCHES:
        return (
            f"{facts['os']}: has 32-bit programs ({machine}) on a 64-bit kernel, and {needed}; "
            "install the 64-bit edition of the system"
        )
    alternative = "monitor this host from another one with a check"
    if machine.startswith(MACHINES_32_BIT):
        return (
            f"{facts['os']}: is a 32-bit system ({machine}), and {needed}; "
            f"install a 64-bit system if the processor supports one, or {alternative}"
        )
    return f"{facts['os']}: runs on {machine}, and {needed}; {alternative}"


def libc_problem(facts: Facts) -> str:
    """Returns an error message if the host's C library is unidentified or too old, and otherwise an empty string."""
    name, version = facts["libc"]
    if not name:
        return (
            f"{facts['os']}: the C library is unknown, because neither `getconf` nor `ldd` reports glibc or musl; "
            "install them (package libc-bin, glibc-common or musl-utils)"
        )
    if name == "glibc" and tuple(version) < OLDEST_GLIBC:
        found = ".".join(map(str, version))
        oldest = ".".join(map(str, OLDEST_GLIBC))
        return f"{facts['os']}: has glibc {found}, and {oldest} or newer is needed; upgrade, or use the container image"
    return ""


def code_folder_problem(facts: Facts, code: str, needed_bytes: int, *, as_user: bool) -> str:
    """Returns an error if the folder `code` is read-only, noexec, or has less than `needed_bytes` free; else empty."""
    file_system = facts.get("file_systems", {}).get("user" if as_user else "system")
    if file_system is None:
        return ""
    if "ro" in file_system.options:
        return _read_only(code, file_system)
    if "noexec" in file_system.options:
        return (
            f"{code}: {NOEXEC}: `mount -o remount,exec {shlex.quote(file_system.mount)}`, and in /etc/fstab"
        )
    free_bytes = file_system.available_bytes if as_user else file_system.free_bytes
    if free_bytes is not None and free_bytes < needed_bytes:
        return (
            f"{code}: needs at least {math.ceil(needed_bytes / MB)} MB, and the file system {file_system.mount} has "
            f"{free_bytes // MB} MB free; free up space there"
        )
    return ""


def service_folders_problem(facts: Facts) -> str:
    """Returns an error message if the folder for a system service's state or unit is mounted read-only; else ""."""
    for key, folder in (("state", HOME), ("units", SYSTEM_UNITS)):
        file_system = facts.get("file_systems", {}).get(key)
        if file_system is not None and "ro" in file_system.options:
            return _read_only(folder, file_system)
    return ""


def _read_only(folder: str, file_system: FileSystem) -> str:
    return (
        f"{folder}: the file system {file_system.mount} is read-only; unless `dmesg` shows disk errors, run "
        f"`mount -o remount,rw {shlex.quote(file_system.mount)}` there, or mount a writable one at that folder"
    )
