"""Detects whether this host needs a reboot: from the distribution's flag file or tool, else by comparing kernels."""

import contextlib
import os
import re
import shutil
import time
from pathlib import Path

from agent.host.services.process_table import age_ms, read_process
from agent.patches.kernels import newer_kernel
from agent.patches.manager import ManagerFailed, run
from discovery.text import os_text
from discovery.wording import some_names

FLAG_FILES = ("run/reboot-required", "var/run/reboot-required")
"""Files that Debian and Ubuntu create when a reboot is required."""
CONTAINER_FILES = ("run/systemd/container", "run/.containerenv", ".dockerenv")
NAMES_MAX = 3
HEAD_BYTES = 1 << 16


def find_reboot_reason(root: str) -> str:
    """Returns why the system below `root` needs a reboot; empty if it needs none. Does blocking I/O."""
    top = Path(root)
    for name in FLAG_FILES:
        if (top / name).exists():
            with contextlib.suppress(OSError):
                packages = dict.fromkeys(
                    (top / f"{name}.pkgs").read_text("utf-8", "backslashreplace").split()
                )
                if packages:
                    return f"/{name} names {some_names(packages, NAMES_MAX)}"
            return f"/{name} exists"
    is_conclusive, reason = _run_needs_restarting()
    if not is_conclusive:
        reason = _kernel_reason(top)
    return reason or ""


def _run_needs_restarting() -> tuple[bool, str | None]:
    """Runs dnf's `needs-restarting`. Returns (True if the result is conclusive, the reason for a reboot or None)."""
    if shutil.which("needs-restarting"):
        argv = ["needs-restarting", "-r"]
    elif shutil.which("dnf5"):
        argv = ["dnf5", "--cacheonly", "needs-restarting"]
    else:
        return False, None
    try:
        status, output = run(argv)
    except ManagerFailed:
        return False, None
    if status == 0:
        return True, None
    # Status 1 means either a reboot or an error, so the output decides.
    has_reboot_output = not output.strip() or re.search(
        r"reboot is (required|suggested)", output, re.IGNORECASE
    )
    if status != 1 or not has_reboot_output:
        return False, None
    packages = re.findall(r"^\s+\* (\S+)", output, re.MULTILINE)
    if packages:
        return True, f"needs-restarting names {some_names(packages, NAMES_MAX)}"
    return True, "needs-restarting asks for it"


def _kernel_reason(root: Path) -> str | None:
    """Returns a reason to reboot if a newer kernel was installed, or the running kernel replaced, since the boot."""
    running = os.uname().release
    booted_s = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    files = {path.parent.name: path for path in (root / "usr/lib/modules").glob("*/vmlinuz")}
    files |= {path.name.removeprefix("vmlinuz-"): path for path in (root / "boot").glob("vmlinuz-*")}
    if running not in files and any((root / name).exists() for name in CONTAINER_FILES):
        return None  # a container runs its host's kernel
    # A kernel that was there at the last boot and wasn't chosen won't be at the next.
    newer = newer_kernel(running, (name for name, path in files.items() if path.lstat().st_ctime > booted_s))
    if newer is not None:
        return os_text(f"kernel {newer} is installed, {running} is running")
    is_replaced = running in files and _is_another_build(files[running])
    return os_text(f"kernel {running} was replaced since the boot") if is_replaced else None


def _is_another_build(image: Path) -> bool:
    """Returns True if the running kernel's image file was replaced since the boot.

    On x86 the image header has the build string, which distinguishes a new build from a file that was only touched.
    """
    init = read_process("/proc/1", 1)
    up_s = time.clock_gettime(time.CLOCK_BOOTTIME) if init is None else age_ms(init.start) / 1000
    changed_ago_s = time.time() - image.lstat().st_ctime
    if not 0 <= changed_ago_s + 1 < up_s:
        return False
    with contextlib.suppress(OSError), image.open("rb") as file:
        return os.fsencode(os.uname().version) not in file.read(HEAD_BYTES)
    return True
