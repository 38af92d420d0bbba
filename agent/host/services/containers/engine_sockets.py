"""Finds the API sockets of Docker and Podman on this host, and explains why a socket can't be used."""

import grp
import logging
import os
import shutil
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from agent.host.services.process_table import user_of
from agent.host.services.systemd.systemd_dbus import USER_FOLDERS, runtime_folder
from agent.protocol.lists.listing import UnreadSource
from agent.system.platform.os_info import user_home
from agent.system.platform.privileges import GRANTS_PAGE, group_grant, is_confined, is_container_agent
from agent.system.processes.machine import machine
from agent.text.masking import Source, mask
from discovery.error_log import log_and_ignore
from discovery.text import os_text
from discovery.wording import some_names

logger = logging.getLogger(__name__)

FOLDERS = "a folder of the container engines"
"""Name of the engines' directories for `call_on_path`, which reports it if a file system hangs."""
DOCKER = (Path("/run/docker.sock"), Path("/var/run/docker.sock"))
PODMAN = Path("/run/podman/podman.sock")
SERVER_PATH = "/usr/sbin:/usr/bin:/usr/local/bin:/snap/docker/current/bin"
PODMAN_DATA = Path("/var/lib/containers/storage/libpod")
"""Directory that exists once root has created a Podman container."""
ANY_ENGINE = "containers"
"""Source of a monitoring gap that doesn't belong to one of the agent's engines."""
UNUSABLE_DOCKER_HOST = "DOCKER_HOST is"
"""Start of the reason of a gap that is only due to the value of DOCKER_HOST."""
_DENIED = "can't be opened by the agent's user"


class EngineSockets(NamedTuple):
    """The result of searching for Docker and Podman API sockets."""

    found: list[Path]
    gaps: list[UnreadSource]
    """Explains why other containers can't be listed, and how to fix that. The source is an engine, or ANY_ENGINE."""


def find_engines(*, explain_missing: bool = True) -> EngineSockets:
    """Finds the sockets of Docker and Podman, or only the socket in `DOCKER_HOST` if that is set. Does blocking I/O.

    With `explain_missing`, a slower search also reports the containers that no accessible socket serves.
    """
    if machine().is_isolated:
        return EngineSockets([], [])
    docker_host = os.environ.get("DOCKER_HOST", "")
    if docker_host:
        return _configured_socket(docker_host)

    uid = os.geteuid()
    sockets, gaps = _default_sockets(uid)
    if not explain_missing:
        return EngineSockets(sockets, gaps)

    if "podman" not in map(engine_name, sockets) and _is_podman_in_use(uid, has_other_engine=bool(sockets)):
        systemctl = "systemctl" if uid == 0 else "systemctl --user"
        problem = "podman is installed, but its API socket is off, so its containers are not shown"
        reason = f"{problem}; run `{systemctl} enable --now podman.socket`"
        gaps.append(UnreadSource("podman", reason, is_absent=True))
    if uid == 0 and (users := _users_with_containers()):
        gaps.append(UnreadSource(ANY_ENGINE, other_users_note(users), is_absent=True))
    return EngineSockets(sockets, gaps)


def _is_podman_in_use(uid: int, *, has_other_engine: bool) -> bool:
    home = Path(os.environ.get("XDG_DATA_HOME") or user_home() / ".local/share")
    data = PODMAN_DATA if uid == 0 else home / "containers/storage/libpod"
    if shutil.which("podman") is None:
        return False
    # Beside another engine, or for a non-root agent, Podman matters only if it has ever had a container.
    return (uid == 0 and not has_other_engine) or os.access(data, os.F_OK)


def _default_sockets(uid: int) -> EngineSockets:
    """Finds the engine sockets at their default paths, the user's rootless engines first."""
    runtime = runtime_folder()
    may_be_rootless = uid != 0 and os.access(runtime, os.X_OK)
    rootless = [runtime / "docker.sock", runtime / "podman/podman.sock"] if may_be_rootless else []
    sockets: list[Path] = []
    gaps: list[UnreadSource] = []
    for path in (*rootless, *DOCKER, PODMAN):
        try:
            # Most of these paths don't exist, and one `stat` shows that more cheaply than resolving them.
            if not stat.S_ISSOCK(path.stat().st_mode):
                continue
            real = path.resolve(strict=True)
            if real not in sockets:
                sockets.append(real)
        except PermissionError:
            reason = access_denied_message(path)
            if may_be_rootless:  # the engine's name would pass for that of the user's own engine
                gaps.append(UnreadSource.denied(ANY_ENGINE, reason))
            else:
                gaps.append(UnreadSource.denied(engine_name(path), f"{engine_name(path)}: {reason}"))
        except OSError:
            continue
    return EngineSockets(sockets, gaps)


def engine_name(socket: Path | str) -> str:
    """Returns `podman` or `docker`, going by the path of the engine's socket."""
    return "podman" if "podman" in str(socket) else "docker"


def is_installed(engine: str) -> bool:
    """Returns True if the server program of `docker` or `podman` exists. Does blocking I/O."""
    # Debian 13 has Docker's client in a separate package, which stays when the server is removed.
    program = "dockerd" if engine == "docker" else engine
    return bool(shutil.which(program) or shutil.which(program, path=SERVER_PATH))


def _users_with_containers() -> list[int]:
    """Returns the uids of non-root users who have started a Podman container since the boot, or run rootless Docker."""
    with log_and_ignore(logger, "searching for rootless containers", OSError):
        folders = (
            folder for folder in USER_FOLDERS.iterdir() if folder.name.isdecimal() and folder.name != "0"
        )
        return [
            int(folder.name)
            for folder in folders
            if any(folder.glob("containers/*-containers/*")) or (folder / "docker.sock").is_socket()
        ]
    return []


def other_users_note(uids: Iterable[int]) -> str:
    """Returns the note that the rootless containers of the users `uids` are not shown."""
    names = sorted(set(map(user_of, uids)))
    return f"containers of user {some_names(names)} are not shown; an agent that runs as that user shows them"


def access_denied_message(socket: Path) -> str:
    """Returns the error message, with a fix, for an engine socket that the agent's user may not open."""
    problem = f"{os_text(socket)} {_DENIED}, so its containers are not shown"
    try:
        status = socket.stat()
        group = os_text(grp.getgrgid(status.st_gid).gr_name)
        group_grants_access = status.st_gid != 0 and status.st_mode & 0o060 == 0o060
    except OSError, KeyError:
        group_grants_access = False
    proxy = f"set DOCKER_HOST to a read-only proxy ({GRANTS_PAGE})"
    if is_container_agent():
        return f"{problem}; {proxy}, or mount the socket as in compose.yaml (equivalent to root access)"
    if not group_grants_access:
        return f"{problem}; an agent that runs as root shows them, or {proxy}"
    return f"{problem}; {proxy}, or {group_grant(group)} (equivalent to root access)"


def status_hint(socket: Path) -> str:
    """Returns a hint that names the `systemctl status` command for diagnosing an unresponsive engine."""
    manager = "systemctl --user" if socket.is_relative_to("/run/user") else "systemctl"
    unit = "podman.socket" if "podman" in str(socket) else "docker"
    return f"`{manager} status {unit}` shows why"


def _configured_socket(docker_host: str) -> EngineSockets:
    path = Path(docker_host.removeprefix("unix://"))
    if not path.is_absolute():
        address = _mask_address(docker_host)
        problem = "the agent reads containers only through a Unix socket of its own host"
        reason = (
            f"{UNUSABLE_DOCKER_HOST} {address}: {problem}; start it without DOCKER_HOST, or with unix:///PATH"
        )
        return EngineSockets([], [UnreadSource(ANY_ENGINE, reason, is_absent=True)])
    try:
        if path.resolve(strict=True).is_socket():
            return EngineSockets([path.resolve()], [])
        problem = "not a socket"
    except OSError as error:
        problem = (error.strerror or "it can't be read").lower()
    if is_confined():  # This agent was given the socket as its grant.
        engine = engine_name(path)
        advice = "check the proxy or mount that DOCKER_HOST names"
        reason = f"{engine}: {os_text(path)} {_DENIED} ({problem}); {advice}"
        return EngineSockets([], [UnreadSource.denied(engine, reason)])
    reason = f"{UNUSABLE_DOCKER_HOST} {docker_host}: {problem}, so no containers are shown; start the agent without it"
    return EngineSockets([], [UnreadSource(ANY_ENGINE, reason, is_absent=True)])


def _mask_address(docker_host: str) -> str:
    """Masks the password in a DOCKER_HOST address, which is quoted in messages that every user can read."""
    # Docker accepts an address without a scheme, but the masker recognises a login only in a URL.
    added_scheme = "" if "://" in docker_host else "tcp://"
    return mask(Source.CONTAINER_STATE, added_scheme + docker_host).removeprefix(added_scheme)
