"""Use of the file systems on this host's disks."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TypedDict

from agent.process.host_text import host_text
from agent.process.system.mounts import disk_kinds, read_mounts
from agent.process.system.path_calls import call_on_path, visit

SHOWN_MAX = 6
TIMEOUT_S = 2.0
READ_ONLY_TYPES = frozenset({"squashfs", "iso9660"})
"""Types of file systems that are always full."""
NETWORK_TYPES = frozenset(
    ("nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "fuse.glusterfs", "fuse.sshfs")
)
"""Types of file systems that never answer if their server is gone."""


class DiskUse(TypedDict):
    path: str
    used: float
    """Share from 0 to 1."""


async def fullest_disks() -> list[DiskUse]:
    """Returns the fullest file systems. Returns none if a disk doesn't answer in time;
    once that disk is known to hang, only it is left out."""
    try:
        return await call_on_path("the list of disks", lambda: disk_use(mounted_disks()), limit_s=TIMEOUT_S)
    except OSError:
        return []


def mounted_disks() -> list[str]:
    """Returns a path of each file system on a disk, and the root directory."""
    paths = {"": "/"}
    kinds = disk_kinds() - READ_ONLY_TYPES
    for path, kind, source in read_mounts():
        if kind in kinds and source not in ("", "none") and path != "/" and _is_folder(path):
            paths.setdefault(source, path)
    return list(paths.values())


def _is_folder(path: str) -> bool:
    try:
        visit(path)
        return Path(path).is_dir()
    except OSError:
        return False


def on_local_disks(paths: list[Path]) -> list[Path]:
    """Returns the paths that are on no network disk. This only reads the list of mounts, so it never waits for a disk."""
    types = {Path(each.path): each.kind for each in read_mounts()}
    return [
        path
        for path in paths
        if next((types[place] for place in (path, *path.parents) if place in types), "")
        not in NETWORK_TYPES | {"autofs"}
    ]


def disk_use(paths: list[str]) -> list[DiskUse]:
    """Returns the fullest of these file systems."""
    found = list[DiskUse]()
    seen = set[int]()
    for path in paths:
        with contextlib.suppress(OSError):
            visit(path)
            disk = os.statvfs(path)
            used = disk.f_blocks - disk.f_bfree
            if used + disk.f_bavail and disk.f_fsid not in seen:  # bind mounts show a file system twice
                seen.add(disk.f_fsid)
                found.append({"path": host_text(path), "used": round(used / (used + disk.f_bavail), 3)})
    return sorted(found, key=lambda row: -row["used"])[:SHOWN_MAX]
