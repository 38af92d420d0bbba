"""Finds the cgroup, the systemd unit and the container in which the agent itself runs."""

from __future__ import annotations

import re
from pathlib import Path

from agent.host.services.process_table import parse_cgroup
from agent.process.host_text import host_text
from agent.process.machine import machine

_ID = re.compile(r"(?<![0-9a-f])[0-9a-f]{64}(?![0-9a-f])")
_ENGINE_FILES = frozenset({"/etc/hostname", "/etc/hosts", "/etc/resolv.conf", "/run/.containerenv"})
"""Files that engines mount into a container from a directory whose path contains the container's id."""


def own_cgroup() -> str:
    """Text of the agent's own cgroup file."""
    return _read_own("cgroup")


def own_unit() -> str | None:
    """systemd unit in which this agent runs, or None."""
    if machine().is_isolated:
        return None
    unit = parse_cgroup(own_cgroup())[0]
    return None if unit is None else unit.rpartition("/")[2]


def own_containers() -> frozenset[str]:
    """Ids of the containers in which the agent runs, or whose network it shares."""
    return find_container_ids(own_cgroup(), _read_own("mountinfo"))


def find_container_ids(cgroup: str, mountinfo: str) -> frozenset[str]:
    """Extracts container ids from the contents of /proc/self/cgroup and /proc/self/mountinfo.

    With cgroup v2, only mountinfo contains an id.
    """
    mounts = (line.split() for line in mountinfo.splitlines())
    sources = [fields[3] for fields in mounts if len(fields) > 4 and fields[4] in _ENGINE_FILES]
    return frozenset(_ID.findall("\n".join([cgroup, *sources])))


def _read_own(name: str) -> str:
    try:
        return host_text(Path("/proc/self", name).read_bytes())
    except OSError:
        return ""
