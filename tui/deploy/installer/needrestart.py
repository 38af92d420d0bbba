"""Keeps needrestart from restarting the agent after an upgrade of a library, which would stop its daemons without a drain.

The setting is also written where needrestart isn't installed yet. A user's service needs none: needrestart leaves those
alone. This module is sent to the host with `on_host`, so it uses the standard library only.
"""

import contextlib
from pathlib import Path

from tui.deploy.installer.agent_service import write_atomically

FILE = Path("/etc/needrestart/conf.d/quarterdeck.conf")
HEAD = "# Written by qd deploy; qd undeploy removes it.\n"
SETTING = r"$nrconf{override_rc}{qr(^quarterdeck\.service$)} = 0;"
TEXT = f"{HEAD}# A restart of the agent would stop its daemons without a drain.\n{SETTING}\n"


def exempt_agent(file: Path = FILE) -> None:
    """Configures needrestart to skip the agent. Keeps an existing file, which the host's admin may have edited."""
    if not file.exists():
        file.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(file, TEXT)


def remove_exemption(file: Path = FILE) -> None:
    """Removes the needrestart configuration if `qd deploy` wrote it, and its two parent folders if they are empty."""
    with contextlib.suppress(OSError):
        if file.read_bytes().startswith(HEAD.encode()):
            file.unlink()
            file.parent.rmdir()
            file.parent.parent.rmdir()
