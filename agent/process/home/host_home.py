"""The agent that `qd deploy` has set up on a host, for the people who log in there: root, and the members of a group."""

from __future__ import annotations

import os
from pathlib import Path

from agent.process.home.home import Home
from agent.process.systemd_unit import CODE, HOME

GROUP = "quarterdeck"
"""The group whose members may look at the fleet."""
USER_HOME = ".local/share/quarterdeck/home"
"""The agent's home below that of a user whose service it is."""
LOST_KEYS = (
    "the keys and state of this host's agent are lost; run `qd deploy` for this host, from your own machine"
)
SOCKETS = Path("/run/quarterdeck")
"""Folder with one socket for each agent of the host, which only root and the group can open."""


def host_home(own: Home) -> Home | None:
    """Returns the home of the agent that `qd deploy` has set up here for this user, or for the system if this is root. None
    if there is no such agent, or if the user has keys in a home of their own."""
    if own.root is not None or own.meshes() or own.operator_key_file.exists():
        return None
    return deployed_home()


def deployed_home() -> Home | None:
    """Returns the home of the agent that `qd deploy` has set up here for this user, also if its keys are lost."""
    found = Home.open(HOME if os.geteuid() == 0 else Path("~", USER_HOME))
    try:
        return found if any(found.config.glob("meshes/*")) or has_lost_keys(found) else None
    except OSError:
        return None


def has_lost_keys(home: Home) -> bool:
    """Returns True for the home of an agent that `qd deploy` has set up here, if it has no mesh any more."""
    if home.root is None or any(home.config.glob("meshes/*")):
        return False
    if home.root == Path(HOME):
        return Path(CODE, "versions").is_dir()
    return home.root.match(USER_HOME) and home.root.with_name("versions").is_dir()


def service_command(program: str, verb: str) -> str:
    """Returns a command of `systemctl` or `journalctl` for the service of this user's deployed agent."""
    return f"{program} {'--user ' if os.geteuid() else ''}{verb} quarterdeck"
