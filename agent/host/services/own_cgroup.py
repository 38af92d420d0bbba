"""Finds the cgroup, the systemd unit and the container in which the agent itself runs."""

import re
from pathlib import Path

from agent.host.services.service import parse_cgroup
from agent.system.processes.machine import machine

_CONTAINER_ID = re.compile(r"(?<![0-9a-f])[0-9a-f]{64}(?![0-9a-f])")
_ENGINE_FILES = frozenset({"/etc/hostname", "/etc/hosts", "/etc/resolv.conf", "/run/.containerenv"})
"""Files that engines mount into a container from a directory whose path contains the container's id."""


def own_cgroup() -> str:
    """Returns the contents of /proc/self/cgroup; empty if the file is unreadable."""
    return _read_proc_self("cgroup")


def own_unit() -> str | None:
    """Returns the name of the systemd unit in which this agent runs, or None."""
    if machine().is_isolated:
        return None
    unit, _container = parse_cgroup(own_cgroup())
    return None if unit is None else unit.rpartition("/")[2]


def own_containers() -> frozenset[str]:
    """Returns the ids of the containers in which the agent runs, or whose network it shares."""
    return find_container_ids(own_cgroup(), _read_proc_self("mountinfo"))


def find_container_ids(cgroup: str, mountinfo: str) -> frozenset[str]:
    """Extracts container ids from the contents of /proc/self/cgroup and /proc/self/mountinfo.

    With cgroup v2, only mountinfo contains an id.
    """
    mounts = (line.split() for line in mountinfo.splitlines())
    # Field 3 is the path within the source file system, and field 4 is the mount point.
    sources = [fields[3] for fields in mounts if len(fields) > 4 and fields[4] in _ENGINE_FILES]
    return frozenset(_CONTAINER_ID.findall("\n".join([cgroup, *sources])))


def _read_proc_self(name: str) -> str:
    try:
        return Path("/proc/self", name).read_bytes().decode(errors="backslashreplace")
    except OSError:
        return ""
