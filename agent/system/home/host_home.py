"""Locates the agent that `qd deploy` installed on this host, for users who run `qd` there."""

import logging
import os
from pathlib import Path

from agent.system.files.folder_owner import agent_owner_of, become, is_agent_user
from agent.system.home.home import Home
from agent.system.install.systemd_unit import CODE, HOME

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


def is_system_user() -> bool:
    """Returns True if this process runs as root, or as the account that runs a read-only system-wide agent."""
    return os.geteuid() == 0 or is_agent_user(os.geteuid())


def has_shared_folder(folder: Path, agent_uid: int) -> bool:
    """Returns True if the system-wide agent, which runs as `agent_uid`, owns `folder` or can create it.

    Only root can create it. `qd deploy` creates it for a read-only agent, but an agent in a container has none.
    """
    try:
        return agent_uid == 0 or folder.stat().st_uid == agent_uid
    except OSError:
        return False


def enter_home(home: Home) -> Home:
    """Returns `home`, after switching from root to the agent's user if the home belongs to a read-only agent.

    A command calls this before it reads anything in the home.
    """
    owner = agent_owner_of(home.config)
    if owner is not None:
        logger.debug("continuing as the user of the read-only agent")
        become(owner)
    return home


def host_home(user_home: Home) -> Home | None:
    """Returns the Quarterdeck folders of the agent that `qd deploy` installed, if `qd` should use them.

    Returns None if `qd` should keep using `user_home`: it was chosen explicitly, it contains keys, or no agent is
    deployed for this user.
    """
    if user_home.root is not None or user_home.meshes() or user_home.operator_key_file.exists():
        return None
    return deployed_home()


def deployed_home() -> Home | None:
    """Returns the folders of the agent that `qd deploy` installed for this user, even if its keys are lost, or None.

    For root and for the user of a read-only agent, that is the system-wide agent.
    """
    home = Home.open(HOME if is_system_user() else Path("~", USER_HOME))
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
    return f"{program} {'' if is_system_user() else '--user '}{verb} quarterdeck"
