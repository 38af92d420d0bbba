"""Parses /etc/fstab for the mount points that should exist and be writable."""

import os
from collections.abc import Container, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.system.files.mounts import field_name

FSTAB = "etc/fstab"
_ON_DEMAND = frozenset((b"noauto", b"x-systemd.automount", b"comment=systemd.automount"))
_BINDS = frozenset((b"bind", b"rbind"))


class FstabMounts(NamedTuple):
    """The mount points in fstab(5). `named` has all of them, and `writable` those without the `ro` option."""

    named: frozenset[str] = frozenset()
    writable: frozenset[str] = frozenset()
    always: frozenset[str] = frozenset()
    """Mount points that must always be mounted. Excludes noauto entries, automounts and bind mounts."""


def read_fstab(root: Path, mounted: Container[str] = ()) -> FstabMounts:
    """Reads the mount points in fstab, and resolves symlinks in those that aren't in `mounted`.

    Does blocking I/O. Raises OSError if the file exists but can't be read.
    """
    try:
        text = (root / FSTAB).read_bytes()
    except FileNotFoundError:
        return FstabMounts()
    entries = {
        path if path in mounted else os.path.realpath(path): options for path, options in _entries(text)
    }
    return FstabMounts(
        frozenset(entries),
        frozenset(path for path, options in entries.items() if b"ro" not in options),
        frozenset(path for path, options in entries.items() if not options & (_ON_DEMAND | _BINDS)),
    )


def _entries(text: bytes) -> Iterator[tuple[str, set[bytes]]]:
    """Yields (mount point, options) for each fstab entry except swap. The options include the file system type."""
    for fields in map(bytes.split, text.split(b"\n")):
        if len(fields) < 2:
            continue
        device, mount_point = fields[:2]
        is_swap = fields[2:3] == [b"swap"]
        if device.startswith(b"#") or not mount_point.startswith(b"/") or is_swap:
            continue
        path = "/" + os.path.normpath(field_name(mount_point).partition("\0")[0]).lstrip("/")
        type_and_options = b",".join(fields[2:4])
        yield path, set(type_and_options.split(b","))
