"""Chooses the user and groups of the agent, and its access to the container engine.

These functions run as root, so they parse the host's files themselves: `pwd` and `grp` would load the host's plug-ins.
"""

from pathlib import Path
from typing import NamedTuple

from agent.system.files.folder_owner import AGENT_USER, NO_LOGIN_SHELLS
from agent.system.platform.container_paths import MOUNTS
from tui.container.setup_checks import below

PRIVATE_ID = 60742
"""The agent's group, and its user on a host without systemd. Distributions and systemd don't assign this number.

Other programs may run as `nobody`, too. Without this group, they can neither enter the volume nor inspect the agent.
"""
USERS = (AGENT_USER, "nobody")
JOURNAL_GROUP = "systemd-journal"
DOCKER_SOCKET = "/run/docker.sock"


class EngineAccess(NamedTuple):
    """The group that may open the container engine's socket, and the value of DOCKER_HOST (empty for the default)."""

    group: int
    address: str


def _read_ids(file: Path) -> dict[str, int]:
    """Returns the ids in /etc/passwd or /etc/group by name, except 0. A missing file has none."""
    try:
        text = file.read_text(encoding="utf-8-sig", errors="replace")
    except FileNotFoundError:
        return {}
    ids: dict[str, int] = {}
    for line in text.splitlines():
        match line.split(":"):
            case [name, _, _, _, _, _, shell] if name == AGENT_USER and not shell.endswith(NO_LOGIN_SHELLS):
                continue  # a person's account, whose files the agent must not get
            case [name, _, number, *_] if number.isdecimal() and int(number) != 0:
                ids.setdefault(name, int(number))
    return ids


def choose_user(host: Path) -> int:
    """Returns the uid for a new agent. On a systemd host, that user must exist there, as D-Bus ignores unknown users."""
    if not (host / "run/systemd/system").is_dir():
        return PRIVATE_ID
    users = _read_ids(host / "etc/passwd")
    return next((users[name] for name in USERS if name in users), PRIVATE_ID)


def engine_access(host: Path) -> EngineAccess | None:
    """Returns the group and address of the container engine socket that is mounted into this container, or None."""
    for socket in sorted(below(host, MOUNTS).glob("*.sock")):
        if not socket.is_socket():
            continue  # the empty mount point of an earlier container
        # Prefer the host's own path, because a mounted socket goes stale when the engine creates a new one.
        default = below(host, DOCKER_SOCKET)
        is_default = default.exists() and default.samefile(socket)
        return EngineAccess(socket.stat().st_gid, "" if is_default else f"unix://{MOUNTS / socket.name}")
    return None


def choose_groups(host: Path, container_groups: list[int], engine: EngineAccess | None) -> list[int]:
    """Returns the agent's supplementary groups: those of `group_add`, of the journal, and of the engine's socket."""
    groups = set(container_groups) - {0}
    host_groups = _read_ids(host / "etc/group")
    if JOURNAL_GROUP in host_groups:
        groups.add(host_groups[JOURNAL_GROUP])
    if engine is not None:
        groups.add(engine.group)
    return sorted(groups)
