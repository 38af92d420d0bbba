"""Determines whether this host needs a reboot, and which command reboots it.

By default, only an agent that runs as root in a systemd service may reboot its host. Any other agent, as in a demo or a
test, needs the setting `reboot_command`.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from agent.host.services.own_cgroup import own_unit
from agent.host.services.systemd.systemd_dbus import SYSTEMD_UNRESPONSIVE, is_systemd_silent
from agent.system.processes.reader import Reader, ReaderFailed
from agent.system.processes.run_program import run_program
from agent.text.masking import Source, mask_last_line
from discovery.errors import Refused
from discovery.text import clean

COMMAND_TIMEOUT_S = 60.0
NEED_TIMEOUT_S = 300.0
_REBOOT_NEED = Reader("agent.patches.reboot_need:find_reboot_reason", str, str)


async def find_reboot_command(configured: Sequence[str]) -> Sequence[str]:
    """Returns the command that reboots this host. Raises Refused (`no_reboot`) if this agent may not reboot the
    host."""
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
    """Returns the pid of a systemd service's main process, or None if unknown. Raises Refused if systemd hangs."""
    status, output = await run_quietly(["systemctl", "show", "--property=MainPID", "--value", unit])
    if status != 0 and await is_systemd_silent():
        raise Refused("no_reboot", f"its host can't be rebooted: {SYSTEMD_UNRESPONSIVE}")
    return int(output) if status == 0 and output.strip().isdigit() else None


async def with_cause(failure: str) -> str:
    """Returns the error message of a failed reboot, with a hint appended if systemd isn't responding."""
    if await is_systemd_silent():
        return f"{failure}; {SYSTEMD_UNRESPONSIVE}, see `systemctl status dbus` on the host"
    return failure


async def reboot_reason(root: Path = Path("/")) -> str | None:
    """Returns why the system needs a reboot, or None. Raises Refused (`no_reboot`) if the detection fails."""
    try:
        return await _REBOOT_NEED.run(str(root), NEED_TIMEOUT_S) or None
    except ReaderFailed as error:
        raise Refused("no_reboot", f"it is not known whether it needs a reboot: {error}") from error


async def run_quietly(argv: Sequence[str], timeout_s: float = COMMAND_TIMEOUT_S) -> tuple[int | None, str]:
    """Runs a program and returns its exit status and output; no status if it can't be started or takes too long."""
    try:
        return await run_program(argv, timeout_s)
    except TimeoutError:
        return None, f"{argv[0]}: took longer than {timeout_s:g} s"
    except OSError as error:
        return None, f"{argv[0]}: {error.strerror}"


def last_line(text: str) -> str:
    """Returns the last non-blank line, with secrets masked and control characters removed."""
    return clean(mask_last_line(Source.HOST_COMMAND, text, max_chars=200))
