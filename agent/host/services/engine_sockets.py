"""Sockets of the container engines on this host, and the reason where one can't be read."""

from __future__ import annotations

import contextlib
import grp
import os
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from agent.host.services.process_table import user_of
from agent.host.services.systemd_dbus import runtime_folder
from agent.process.host_text import host_text
from agent.process.system.os_info import user_home
from discovery.wording import some_names

FOLDERS = "a folder of the container engines"
DOCKER = (Path("/run/docker.sock"), Path("/var/run/docker.sock"))
PODMAN = Path("/run/podman/podman.sock")
USER_FOLDERS = Path("/run/user")
PODMAN_DATA = Path("/var/lib/containers/storage/libpod")
"""Folder that Podman makes for its first container."""


class EngineSockets(NamedTuple):
    """Sockets that exist, and one sentence for each engine whose containers can't be shown, with what helps."""

    found: list[Path]
    notes: list[str]


def find_engines() -> EngineSockets:
    """Finds the sockets of Docker and Podman. If `DOCKER_HOST` is set, only that one counts. Blocks."""
    if configured := os.environ.get("DOCKER_HOST", ""):
        return _configured_socket(configured)
    uid = os.geteuid()
    runtime = runtime_folder()
    own = [] if uid == 0 else [runtime / "docker.sock", runtime / "podman/podman.sock"]
    found: list[Path] = []
    notes: list[str] = []
    for path in (*own, *DOCKER, PODMAN):
        try:
            real = path.resolve(strict=True)
            if real.is_socket() and real not in found:
                found.append(real)
        except PermissionError:
            notes.append(denied_access(path))
        except OSError:
            continue
    if not any("podman" in str(path) for path in found) and (note := _podman_note(uid, bool(found))):
        notes.append(note)
    if uid == 0 and (users := _users_with_containers()):
        notes.append(of_other_users(users))
    return EngineSockets(found, notes)


def _users_with_containers() -> list[int]:
    """Returns the ordinary users who have started a container of Podman since the boot, or run a Docker of their own."""
    with contextlib.suppress(OSError):
        folders = (
            folder for folder in USER_FOLDERS.iterdir() if folder.name.isdecimal() and folder.name != "0"
        )
        return [
            int(folder.name)
            for folder in folders
            if any(folder.glob("containers/*-containers/*")) or (folder / "docker.sock").is_socket()
        ]
    return []


def of_other_users(uids: Iterable[int]) -> str:
    """Returns the sentence about containers that other users run without root."""
    names = sorted(set(map(user_of, uids)))
    return f"containers of user {some_names(names)} are not shown; an agent that runs as that user shows them"


def denied_access(socket: Path) -> str:
    """Returns the sentence for a socket that the agent's user may not open."""
    problem = f"{host_text(socket)} can't be opened by the agent's user, so its containers are not shown"
    try:
        status = socket.stat()
        group = host_text(grp.getgrgid(status.st_gid).gr_name)
        helps = status.st_gid != 0 and status.st_mode & 0o060 == 0o060
    except (OSError, KeyError):
        helps = False
    if not helps:
        return f"{problem}; an agent that runs as root shows them"
    user = user_of(os.geteuid())
    return f"{problem}; `usermod -aG {group} {user}` and a restart of the agent let it (as powerful as root)"


def status_command(socket: Path) -> str:
    """Returns what tells why an engine does not answer."""
    manager = "systemctl --user" if socket.is_relative_to("/run/user") else "systemctl"
    return f"`{manager} status {'podman.socket' if 'podman' in str(socket) else 'docker'}` tells why"


def _configured_socket(configured: str) -> EngineSockets:
    path = Path(configured.removeprefix("unix://"))
    if not path.is_absolute():
        why = "the agent reads containers only through a Unix socket of its own host"
        return EngineSockets(
            [], [f"DOCKER_HOST is {configured}: {why}; start it without DOCKER_HOST, or with unix:///PATH"]
        )
    try:
        if path.resolve(strict=True).is_socket():
            return EngineSockets([path.resolve()], [])
        why = "that is no socket"
    except OSError as error:
        why = (error.strerror or "it can't be read").lower()
    return EngineSockets(
        [], [f"DOCKER_HOST is {configured}: {why}, so no containers are shown; start the agent without it"]
    )


def _podman_note(uid: int, other_engine: bool) -> str | None:
    """Returns how to switch Podman's socket on. Beside another engine, and for ordinary users, Podman counts only if it
    has had a container.
    """
    home = Path(os.environ.get("XDG_DATA_HOME") or user_home() / ".local/share")
    data = PODMAN_DATA if uid == 0 else home / "containers/storage/libpod"
    if shutil.which("podman") is None or ((other_engine or uid != 0) and not data.exists()):
        return None
    command = "systemctl" if uid == 0 else "systemctl --user"
    return (
        f"podman is installed, but its API socket is off, so its containers are not shown; run `{command} "
        f"enable --now podman.socket`"
    )
