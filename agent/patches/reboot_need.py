"""Finds out if this host needs a reboot. The system's own answer comes first; without one the kernels are compared."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from pathlib import Path

from agent.host.services.process_table import age_ms, read_process
from agent.patches.kernels import newer_kernel
from agent.patches.manager import ManagerFailed, run
from agent.process.host_text import host_text
from discovery.wording import some_names

FLAG_FILES = ("run/reboot-required", "var/run/reboot-required")
"""Files by which Debian and Ubuntu ask for a reboot."""
CONTAINER_FILES = ("run/systemd/container", "run/.containerenv", ".dockerenv")
NAMES_MAX = 3
HEAD_BYTES = 1 << 16


def find_reboot_reason(root: str) -> str:
    """Returns the reason why the system below `root` needs a reboot; empty if it needs none. Blocks."""
    top = Path(root)
    for name in FLAG_FILES:
        if (top / name).exists():
            with contextlib.suppress(OSError):
                if packages := dict.fromkeys(host_text((top / f"{name}.pkgs").read_bytes()).split()):
                    return f"/{name} names {some_names(packages, NAMES_MAX)}"
            return f"/{name} exists"
    has_answered, reason = _ask_needs_restarting()
    return (reason if has_answered else _kernel_reason(top)) or ""


def _ask_needs_restarting() -> tuple[bool, str | None]:
    """Returns True if the program has answered, and its reason. It has the exit status 1 for its errors, too."""
    if shutil.which("needs-restarting"):
        words = ["needs-restarting", "-r"]
    elif shutil.which("dnf5"):
        words = ["dnf5", "--cacheonly", "needs-restarting"]
    else:
        return False, None
    try:
        status, output = run(words)
    except ManagerFailed:
        return False, None
    if status == 1 and (
        not output.strip() or re.search(r"reboot is (required|suggested)", output, re.IGNORECASE)
    ):
        packages = re.findall(r"^\s+\* (\S+)", output, re.MULTILINE)
        return (
            True,
            f"needs-restarting {f'names {some_names(packages, NAMES_MAX)}' if packages else 'asks for it'}",
        )
    return status == 0, None


def _kernel_reason(root: Path) -> str | None:
    running, booted_s = os.uname().release, time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    files = {path.parent.name: path for path in (root / "usr/lib/modules").glob("*/vmlinuz")}
    files |= {path.name.removeprefix("vmlinuz-"): path for path in (root / "boot").glob("vmlinuz-*")}
    if running not in files and any((root / name).exists() for name in CONTAINER_FILES):
        return None  # it runs the kernel of another machine
    # A kernel that was there at the last boot and wasn't chosen won't be at the next.
    newer = newer_kernel(running, (name for name, path in files.items() if path.lstat().st_ctime > booted_s))
    if newer is not None:
        return host_text(f"kernel {newer} is installed, {running} runs")
    is_replaced = running in files and _is_another_build(files[running])
    return host_text(f"kernel {running} was replaced since the boot") if is_replaced else None


def _is_another_build(image: Path) -> bool:
    """Returns True if the file of the running kernel has changed since the system started. On x86 its head names its
    build, which tells a new one from a file that was only touched."""
    init = read_process("/proc/1", 1)
    up_s = time.clock_gettime(time.CLOCK_BOOTTIME) if init is None else age_ms(init.start) / 1000
    if not 0 <= time.time() - image.lstat().st_ctime + 1 < up_s:
        return False
    with contextlib.suppress(OSError), image.open("rb") as file:
        return os.fsencode(os.uname().version) not in file.read(HEAD_BYTES)
    return True
