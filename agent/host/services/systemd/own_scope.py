"""Runs programs in a systemd scope outside the agent's unit.

Inside the unit, systemd may kill a program along with the agent, and counts its memory and page cache as the agent's.
"""

import logging
import os

from agent.host.services.own_cgroup import own_unit
from agent.system.files.path_calls import find_program
from agent.system.platform.privileges import is_confined
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)


async def scope_argv(name: str) -> list[str]:
    """Returns the argv prefix that runs a command in the scope `quarterdeck-NAME`; empty if the agent isn't a service."""
    if is_confined():  # The system's manager would refuse, and the agent's user has no manager of its own.
        return []
    program = None
    with log_and_ignore(logger, "finding systemd-run", OSError):
        if (own_unit() or "").endswith(".service"):
            program = await find_program("systemd-run")
    if program is None:
        return []
    user_option = () if os.geteuid() == 0 else ("--user",)
    return [program, *user_option, "--scope", "--quiet", "--collect", f"--unit=quarterdeck-{name}", "--"]
