"""Finds what a host hides from users other than root, before its agent becomes read-only.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

import grp
import re
import stat
from pathlib import Path
from typing import TypedDict

from agent.system.files.mounts import parse_mounts, read_table
from discovery.text import os_text
from tui.deploy.installer.host_command import GROUP

PROC = Path("/proc")
SANDBOX_FOLDERS = (Path("/tmp"), Path("/var/tmp"))
"""The folders that `PrivateTmp=` replaces."""
SYSTEM_GIDS = (100, 999)
"""The lowest and highest id that a new system group can get."""
_HIDEPID = re.compile(rb" /proc .* - proc .*hidepid=")


class UserLimits(TypedDict):
    """The restrictions that an unprivileged, read-only agent has on one host."""

    private_mounts: list[str]
    """The mount points that the sandbox or the mode of a parent folder hides. ACLs aren't considered."""
    may_ping: bool
    hides_processes: bool


def read_user_limits(proc: Path = PROC) -> UserLimits:
    table = read_table(proc / "self/mountinfo")
    mounts = parse_mounts(table)
    served = {Path(mount.path) for mount in mounts if mount.has_server}
    return {
        "private_mounts": [os_text(mount.path) for mount in mounts if _is_private(Path(mount.path), served)],
        "may_ping": _may_ping(proc),
        "hides_processes": bool(_HIDEPID.search(table)),
    }


def _is_private(mount_point: Path, served: set[Path]) -> bool:
    for folder in reversed(mount_point.parents):
        if folder in served:
            return False  # A call on this folder would hang if its server did.
        try:
            if folder in SANDBOX_FOLDERS or not folder.stat().st_mode & stat.S_IXOTH:
                return True
        except OSError:
            return True
    return False


def _may_ping(proc: Path) -> bool:
    try:
        lowest, highest = map(int, (proc / "sys/net/ipv4/ping_group_range").read_bytes().split())
    except (OSError, ValueError):
        return False
    try:
        return lowest <= grp.getgrnam(GROUP).gr_gid <= highest
    except KeyError:
        return all(lowest <= gid <= highest for gid in SYSTEM_GIDS)
