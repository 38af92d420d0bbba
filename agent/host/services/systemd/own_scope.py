"""Runs programs in a systemd scope outside the agent's unit.

Inside the unit, systemd may kill a program along with the agent, and counts its memory and page cache as the agent's.
"""

from __future__ import annotations

import os

from agent.host.services.own_cgroup import own_unit
from agent.process.system.path_calls import find_program


async def scope_argv(name: str) -> list[str]:
    """Returns the argv prefix that runs a command in the scope `quarterdeck-NAME`; empty if the agent isn't a service."""
    try:
        program = await find_program("systemd-run") if (own_unit() or "").endswith(".service") else None
    except OSError:
        program = None
    if program is None:
        return []
    user_option = () if os.geteuid() == 0 else ("--user",)
    return [program, *user_option, "--scope", "--quiet", "--collect", f"--unit=quarterdeck-{name}", "--"]
