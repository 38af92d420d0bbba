"""Locates the agent that `qd deploy` installed on this host, for users who run `qd` there."""

from __future__ import annotations

import logging
import os
from pathlib import Path

from agent.process.home.home import Home
from agent.process.systemd_unit import CODE, HOME

logger = logging.getLogger(__name__)

GROUP = "quarterdeck"
"""The Unix group whose members have read-only access to the fleet."""
USER_HOME = ".local/share/quarterdeck/home"
"""Home of an agent that runs as a user service, relative to that user's home directory."""
LOST_KEYS = (
    "the keys and state of this host's agent are lost; run `qd deploy` for this host, from your own machine"
)
SOCKETS = Path("/run/quarterdeck")
"""Folder with one socket for each agent of the host, which only root and the group can open."""


def host_home(user_home: Home) -> Home | None:
    """Returns the Quarterdeck folders of the agent that `qd deploy` installed, if `qd` should use them.

    Returns None if `qd` should keep using `user_home`: it was chosen explicitly, it contains keys, or no agent is
    deployed for this user.
    """
    if user_home.root is not None or user_home.meshes() or user_home.operator_key_file.exists():
        return None
    return deployed_home()


def deployed_home() -> Home | None:
    """Returns the home of this user's deployed agent, even if its keys are lost, or None.

    For root, that is the system-wide agent.
    """
    home = Home.open(HOME if os.geteuid() == 0 else Path("~", USER_HOME))
    try:
        return home if any(home.config.glob("meshes/*")) or has_lost_keys(home) else None
    except OSError as error:
        logger.debug("can't read the deployed agent's home: %s", type(error).__name__)
        return None


def has_lost_keys(home: Home) -> bool:
    """Returns True if `home` is the data folder of an agent that `qd deploy` installed, but has no mesh keys."""
    if home.root is None or any(home.config.glob("meshes/*")):
        return False
    if home.root == Path(HOME):
        return Path(CODE, "versions").is_dir()
    return home.root.match(USER_HOME) and home.root.with_name("versions").is_dir()


def service_command(program: str, verb: str) -> str:
    """Returns a `systemctl` or `journalctl` command line for the service of this user's deployed agent."""
    return f"{program} {'--user ' if os.geteuid() else ''}{verb} quarterdeck"
