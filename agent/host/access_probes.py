"""Finds the data sources that exist on this host but are hidden from the agent. All functions block.

These sources look empty instead of raising an error, so their readers can't report the monitoring gap themselves.
"""

import os
import re
import socket
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.host.services.containers.engine_sockets import engine_name, find_engines, other_users_note
from agent.host.services.systemd.journalctl import is_journal_readable, journal_permission_message
from agent.host.services.systemd.user_units import USER_SOURCE, lingering_users
from agent.host.sysfs import read_sysfs
from agent.protocol.lists.listing import UnreadSource
from agent.protocol.ops.probe_result import PING_NEEDS_GRANT
from agent.system.platform.privileges import GRANTS_PAGE, is_confined, needs_root

PROC = Path("/proc")
ENGINE_PROGRAMS = {"dockerd": "docker", "conmon": "podman"}
"""The container engine that each of these programs belongs to."""
HIDDEN_PROCESSES = (
    "/proc hides the processes of other users (hidepid); "
    "add the agent to the group in the mount option `gid=` of /proc"
)
_UID = re.compile(r"^Uid:\s+(\d+)", re.MULTILINE)
_NESTED_PID = re.compile(r"^NSpid:\t\d+\t\d", re.MULTILINE)
"""Matches the status of a process that runs inside a guest or container."""


class Access(NamedTuple):
    """The result of probing the agent's access: the readable data sources, and the reason for each denied one."""

    readable: list[str]
    denied: list[UnreadSource]


def probe_access(known_sources: Collection[str], *, has_ping_checks: bool) -> Access:
    """Tests which data sources of the host the agent can read. Skips `known_sources`, which are checked elsewhere."""
    # Each source maps to the reason why it is hidden, or to "" if it is readable.
    problems: dict[str, str] = {}
    if docker_host := os.environ.get("DOCKER_HOST"):  # the socket is unusable if its proxy isn't running
        problems |= {engine_name(docker_host): gap.reason for gap in find_engines(explain_missing=False).gaps}
    if os.geteuid() != 0:
        problems |= dict(_user_managers())
        problems["journal"] = "" if is_journal_readable(own=False) else journal_permission_message()
        problems["processes"] = "" if read_sysfs(PROC / "1/stat") else HIDDEN_PROCESSES
    if has_ping_checks and is_confined():
        problems["ping"] = _ping_problem()

    access = Access([], [])
    for source, problem in problems.items():
        if not problem:
            access.readable.append(source)
        elif source not in known_sources:
            access.denied.append(UnreadSource.denied(source, problem))
    return access


def other_users_engines() -> dict[str, str]:
    """Returns a message for each container engine that another user runs, by engine. Reads every process's name."""
    problems = {}
    rootless_uids = set[int]()
    for pid in filter(str.isdecimal, os.listdir(PROC)):  # noqa: PTH208
        engine = ENGINE_PROGRAMS.get(read_sysfs(PROC / pid / "comm"))
        if engine is None:
            continue
        status = read_sysfs(PROC / pid / "status")
        owner = _UID.search(status)
        if owner is None or _NESTED_PID.search(status):
            continue
        uid = int(owner[1])
        if uid == 0:
            problems[engine] = (
                f"{engine} is running, but the agent doesn't read its socket; see {GRANTS_PAGE}"
            )
        elif uid != os.geteuid():
            rootless_uids.add(uid)
    if rootless_uids:
        problems["containers"] = other_users_note(rootless_uids)
    return problems


def _user_managers() -> Iterator[tuple[str, str]]:
    """Yields (source, problem) for each other user whose units a root agent would monitor."""
    try:
        buses = lingering_users()
    except PermissionError:
        yield "lingering users", f"the agent can't list the users who run services; {needs_root()}"
        return
    for user, bus in buses.items():
        if bus.uid != os.geteuid():
            yield USER_SOURCE + user, f"the units of user {user} are not shown; {needs_root()}"


def _ping_problem() -> str:
    try:
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP).close()
    except PermissionError:
        return PING_NEEDS_GRANT
    return ""
