"""Detects an agent that is confined to a sandbox or container, and words the advice on granting it more access."""

import functools
import grp
import os
import pwd
import shlex

from agent.system.files.folder_owner import AGENT_USER, is_agent_user
from discovery.text import os_text

CONTAINER_VARIABLE = "QD_CONTAINER"
"""Environment variable that the entry point of the container image sets."""
GRANTS_PAGE = "docs/guides/read-only.md"


def is_container_agent() -> bool:
    """Returns True if the container image has started this agent."""
    return bool(os.environ.get(CONTAINER_VARIABLE))


def is_confined() -> bool:
    """Returns True if the agent runs in a systemd sandbox or a container, where even setuid programs gain no privileges."""
    if os.geteuid() == 0:
        return False
    # The cached name comes first, because the lookup of a missing user may wait for a directory server.
    return is_container_agent() or (agent_user() == AGENT_USER and is_agent_user(os.geteuid()))


def agent_user() -> str:
    """Returns the name of the agent's user, or its uid if the user has no name."""
    return _user_name(os.geteuid())


@functools.cache
def _user_name(uid: int) -> str:
    try:
        return os_text(pwd.getpwuid(uid).pw_name)
    except KeyError:
        return str(uid)


def needs_root() -> str:
    """Returns the advice to show for data that only root can read, whatever groups or ACLs the agent is given."""
    advice = "this needs an agent that runs as root"
    if is_confined() and not is_container_agent():
        return f"{advice} (`qd deploy --no-read-only`)"
    return advice


def group_grant(group: str) -> str:
    """Returns instructions for the user on adding the agent to one of the host's groups."""
    if is_container_agent():
        return f"add {_group_id(group)} to `group_add` in compose.yaml and recreate the container"
    # A user service inherits its groups from the user's systemd.
    unit = "quarterdeck" if is_confined() else f"user@{os.geteuid()}"
    return f"run `usermod -aG {group} {agent_user()}` and `systemctl restart {unit}`"


def _group_id(group: str) -> str:
    """Returns a group's numeric id on the host, because a container engine would look up the name in the image."""
    try:
        return str(grp.getgrnam(group).gr_gid)
    except KeyError:
        return group


def acl_grant(permissions: str, folder: str) -> str:
    """Returns the shell command that grants the agent ACL permissions, such as `x`, on one folder."""
    # The container may run as the shared user nobody, but has its own group. The unit shares its group with people.
    grantee = f"g:{os.getegid()}" if is_container_agent() else f"u:{agent_user()}"
    return f"`setfacl -m {grantee}:{permissions} {shlex.quote(os_text(folder))}`"
