"""Reboot of this host: finds out if one is needed, and the command for it.

Only an agent that is a service of its host's systemd, and runs as root, reboots that host by itself. An agent that was
started in any other way, as in a demo or a test, does so only with the setting `reboot_command`.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from agent.host.services.host_services import own_unit
from agent.host.services.systemd_dbus import SILENT, is_systemd_silent
from agent.process.host_text import host_text
from agent.process.run_program import run_program
from agent.process.system.path_calls import call_on_path
from discovery.errors import Refused

ASK_TIMEOUT_S = 60.0
NEEDED_FILES = ("run/reboot-required", "var/run/reboot-required")
"""Files by which Debian and Ubuntu ask for a reboot."""


async def find_reboot_command(configured: Sequence[str]) -> Sequence[str]:
    """Returns the command that reboots this host. Refused `no_reboot` for an agent that may not do that."""
    if configured:
        return configured
    unit = own_unit()
    if os.geteuid() != 0 or unit is None or await _main_pid(unit) != os.getpid():
        raise Refused(
            "no_reboot",
            "this agent may not reboot its host, because it does not run as a system service of root; set its "
            "reboot_command",
        )
    return ("reboot",)


async def _main_pid(unit: str) -> int | None:
    """Returns the main process of a systemd service. A process that the service started has another one."""
    status, output = await run_quietly(["systemctl", "show", "--property=MainPID", "--value", unit])
    if status != 0 and await is_systemd_silent():
        raise Refused("no_reboot", f"its host can't be rebooted: {SILENT}")
    return int(output) if status == 0 and output.strip().isdigit() else None


async def with_cause(failure: str) -> str:
    """Returns the text of a failed reboot with its cause, as far as that is known."""
    if await is_systemd_silent():
        return f"{failure}; {SILENT}, see `systemctl status dbus` on the host"
    return failure


async def reboot_reason(root: Path = Path("/")) -> str | None:
    """Returns the reason why the system needs a reboot, or None."""
    for name in NEEDED_FILES:
        if (root / name).exists():
            return f"/{name} exists"
    status, _ = await run_quietly(["needs-restarting", "-r"])
    if status == 1:
        return "needs-restarting asks for it"
    running = os.uname().release
    installed = []
    with contextlib.suppress(OSError):
        installed = await call_on_path(root / "boot", lambda: _installed_kernels(root))
    newer = newer_kernel(running, installed)
    return None if newer is None else host_text(f"kernel {newer} is installed, {running} runs")


def _installed_kernels(root: Path) -> list[str]:
    installed = [path.name.removeprefix("vmlinuz-") for path in (root / "boot").glob("vmlinuz-*")]
    return installed + [path.parent.name for path in (root / "usr/lib/modules").glob("*/vmlinuz")]


def newer_kernel(running: str, installed: Iterable[str]) -> str | None:
    """Returns the newest installed kernel of the same flavour, such as `-amd64`, if it is newer than the running one."""
    numbers, flavour = _kernel_version(running)
    found = [
        (other, name) for name in installed for other, kind in [_kernel_version(name)] if kind == flavour
    ]
    newest = max(found, default=(numbers, running))
    return newest[1] if newest[0] > numbers else None


def _kernel_version(release: str) -> tuple[tuple[int, ...], str]:
    """Returns the numbers in a release such as `6.1.0-25-amd64`, and its flavour."""
    parts = re.split(r"[.\-_+]", release)
    numbers = [int(part) for part in parts if part.isdecimal()]
    return tuple(numbers), "-".join(part for part in parts if not part[:1].isdigit())


async def run_quietly(words: Sequence[str], timeout_s: float = ASK_TIMEOUT_S) -> tuple[int | None, str]:
    """Runs a program and returns its exit status and output; no status if it can't be started or takes too long."""
    try:
        return await run_program(words, timeout_s)
    except TimeoutError:
        return None, f"{words[0]}: took longer than {timeout_s:g} s"
    except OSError as why:
        return None, f"{words[0]}: {why.strerror}"
