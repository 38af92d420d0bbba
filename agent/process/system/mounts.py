"""Table of this host's mounts. Reading it never waits for a disk. `psutil.disk_partitions` fails for all of them if the
options of one are not UTF-8."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

MOUNTS = Path("/proc/self/mountinfo")
NETWORK_KINDS = frozenset(
    ("nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "fuse.glusterfs", "fuse.sshfs")
)
"""Kinds of file systems that never answer if their server is gone."""
SERVED_KINDS = ("nfs", "cifs", "smb", "ceph", "glusterfs", "lustre", "9p", "virtiofs", "fuse", "autofs")
_ESCAPED = re.compile(rb"\\([0-3][0-7]{2})")
_STOPPED = frozenset((b"ro", b"emergency_ro", b"shutdown"))
"""Options of a file system that takes no writes. One that the kernel has stopped may still say `rw`, and no more."""


class Mount(NamedTuple):
    """One mount, named as the operating system takes it. Show its names with `host_text`."""

    path: str
    kind: str
    source: str
    number: str = ""
    """`major:minor`, the same for all mounts of one file system."""
    root: str = "/"
    """The folder of the file system that is mounted here."""
    id: str = ""
    parent: str = ""
    is_read_only: bool = False
    """True if this mount takes no writes, though another one of its file system may."""
    is_all_read_only: bool = False
    """True if its file system takes no writes."""

    @property
    def has_server(self) -> bool:
        """True if another machine or process serves it. It hangs as a whole when that server does."""
        return self.kind.startswith(SERVED_KINDS)


def read_table(table: Path = MOUNTS) -> bytes:
    """Returns the text of a table of mounts; nothing if it can't be read."""
    try:
        return table.read_bytes()
    except OSError:
        return b""


def read_mounts(table: Path = MOUNTS) -> list[Mount]:
    """Returns the mounts in the order of the kernel; none if it doesn't tell them."""
    return parse_mounts(read_table(table))


def parse_mounts(text: bytes) -> list[Mount]:
    """Returns the mounts in the text of proc_pid_mountinfo(5)."""
    found = []
    for line in text.split(b"\n"):
        before, _, after = line.partition(b" - ")
        match before.split(b" "), after.split(b" "):
            case [own, parent, number, root, path, *flags], [kind, source, *options]:
                is_stopped = bool(options) and not _STOPPED.isdisjoint(options[0].split(b","))
                is_read_only = is_stopped or (bool(flags) and flags[0].startswith(b"ro"))
                names = map(field_name, (path, kind, source, number, root, own, parent))
                found.append(Mount._make((*names, is_read_only, is_stopped)))
    return found


def visible_mounts(mounts: Sequence[Mount]) -> list[Mount]:
    """Returns the mounts that their path leads to: no other one lies over them, or over a folder above them."""
    ids = {each.id for each in mounts}
    on = {
        (each.parent if each.parent in ids and each.parent != each.id else None, each.path): each
        for each in mounts
    }

    def mount_at(path: str) -> Mount | None:
        found, place = None, ""
        for name in ("", *filter(None, path.split("/"))):
            place = f"{place.rstrip('/')}/{name}"
            while (above := on.get((found and found.id, place))) not in (None, found):
                found = above
        return found

    return [each for each in mounts if mount_at(each.path) is each]


def on_local_disks(paths: list[Path]) -> list[Path]:
    """Returns the paths that are on no network disk. This only reads the list of mounts, so it never waits for a disk."""
    kinds = {Path(each.path): each.kind for each in read_mounts()}
    return [
        path
        for path in paths
        if next((kinds[place] for place in (path, *path.parents) if place in kinds), "")
        not in NETWORK_KINDS | {"autofs"}
    ]


def field_name(field: bytes) -> str:
    """Returns the name in a field of a table of mounts, or of fstab."""
    if b"\\" in field:
        field = _ESCAPED.sub(lambda found: bytes([int(found[1], 8)]), field)
    return os.fsdecode(field)
