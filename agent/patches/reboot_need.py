"""Finds out if this host needs a reboot. The system's own answer comes first; without one the kernels are compared."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from agent.patches.manager import ManagerFailed, run
from agent.process.host_text import host_text
from discovery.wording import some_names

FLAG_FILES = ("run/reboot-required", "var/run/reboot-required")
"""Files by which Debian and Ubuntu ask for a reboot."""
CONTAINER_FILES = ("run/systemd/container", "run/.containerenv", ".dockerenv")
NAMES_MAX = 3
_SYSTEM = re.compile(r"(el|fc|deb|amzn|arch|rpi|zen|hardened|rt)(\d+)([a-z]*)|bpo\d*|rpt")
"""Parts of a kernel's release that name a release of the system or of a set of patches."""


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
    return None if newer is None else host_text(f"kernel {newer} is installed, {running} runs")


class _Kernel(NamedTuple):
    """A release such as `5.14.0-362.18.1.el9_3.0.1.x86_64`, in the order in which its parts decide."""

    upstream: tuple[int, ...]
    build: tuple[int, ...]
    rebuild: tuple[int, ...]
    """Numbers from the system's name on."""
    flavour: str


def newer_kernel(running: str, installed: Iterable[str]) -> str | None:
    """Returns the newest installed kernel of the same flavour, such as `-amd64`, if it is newer than the running one."""
    now = _read_release(running)
    found = [(each, name) for name in installed if (each := _read_release(name)).flavour == now.flavour]
    newest, name = max(found, default=(now, running))
    return name if newest > now else None


def _read_release(release: str) -> _Kernel:
    upstream, rest = re.fullmatch(r"([0-9.]*)(.*)", release, re.DOTALL).groups()  # type: ignore[union-attr]
    build, rebuild, flavour = list[int](), list[int](), list[str]()
    numbers = build
    for part in filter(None, re.split(r"[.\-_+~]", rest)):
        if system := _SYSTEM.fullmatch(part):
            numbers = rebuild
            numbers += [int(system[2])] if system[2] else []
            flavour += [system[3]] if system[3] else []
        elif part.isdecimal() and not flavour:
            numbers.append(int(part))
        else:
            flavour.append(part)
    version = tuple(int(part) for part in upstream.split(".") if part)
    return _Kernel(version, tuple(build), tuple(rebuild), "-".join(flavour))
