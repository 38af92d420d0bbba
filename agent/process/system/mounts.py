"""Table of this host's mounts. Reading it never waits for a disk. `psutil.disk_partitions` fails for all of them if the
options of one are not UTF-8."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

MOUNTS = Path("/proc/self/mountinfo")
FILE_SYSTEMS = Path("/proc/filesystems")
SERVED_KINDS = ("nfs", "cifs", "smb", "ceph", "glusterfs", "9p", "fuse", "autofs")
_ESCAPED = re.compile(rb"\\([0-3][0-7]{2})")


class Mount(NamedTuple):
    """One mount, named as the operating system takes it. Show its names with `host_text`."""

    path: str
    kind: str
    source: str

    @property
    def has_server(self) -> bool:
        """True if another machine or process serves it. It hangs as a whole when that server does."""
        return self.kind.startswith(SERVED_KINDS)


def read_mounts(table: Path = MOUNTS) -> list[Mount]:
    """Returns the mounts in the order of the kernel; none if it doesn't tell them."""
    try:
        lines = table.read_bytes().split(b"\n")
    except OSError:
        return []
    found = []
    for line in lines:
        before, _, after = line.partition(b" - ")
        match before.split(b" ")[4:], after.split(b" "):
            case [path, *_], [kind, source, *_]:
                found.append(Mount(_name(path), _name(kind), _name(source)))
    return found


def disk_kinds() -> set[str]:
    """Returns the kinds of file systems that are on disks of this host."""
    try:
        lines = os.fsdecode(FILE_SYSTEMS.read_bytes()).split("\n")
    except OSError:
        return set()
    return {line[1:] for line in lines if line.startswith("\t")} | {"zfs"}  # ZFS has pools, not devices


def _name(field: bytes) -> str:
    return os.fsdecode(_ESCAPED.sub(lambda found: bytes([int(found[1], 8)]), field))
