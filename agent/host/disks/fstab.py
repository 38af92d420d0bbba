"""Says what /etc/fstab wants."""

from __future__ import annotations

import os
from collections.abc import Container, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.process.system.mounts import field_name

FSTAB = "etc/fstab"
_ON_DEMAND = frozenset((b"noauto", b"x-systemd.automount", b"comment=systemd.automount"))
_BINDS = frozenset((b"bind", b"rbind"))


class Wanted(NamedTuple):
    """The folders of fstab(5)."""

    named: frozenset[str] = frozenset()
    writable: frozenset[str] = frozenset()
    always: frozenset[str] = frozenset()
    """Folders that have to be mounted: without noauto, automounts and bind mounts."""


def read_fstab(root: Path, mounted: Container[str] = ()) -> Wanted:
    """Blocks. A folder that isn't among the `mounted` may be a link to the one that counts. Raises OSError, unless the host
    has no such file."""
    try:
        text = (root / FSTAB).read_bytes()
    except FileNotFoundError:
        return Wanted()
    entries = {
        path if path in mounted else os.path.realpath(path): options for path, options in _entries(text)
    }
    return Wanted(
        frozenset(entries),
        frozenset(path for path, options in entries.items() if b"ro" not in options),
        frozenset(path for path, options in entries.items() if not options & (_ON_DEMAND | _BINDS)),
    )


def _entries(text: bytes) -> Iterator[tuple[str, set[bytes]]]:
    """Yields each folder with its options and its type."""
    for fields in map(bytes.split, text.split(b"\n")):
        if len(fields) > 1 and not fields[0].startswith(b"#") and fields[1].startswith(b"/"):
            path = "/" + os.path.normpath(field_name(fields[1]).partition("\0")[0]).lstrip("/")
            if fields[2:3] != [b"swap"]:
                yield path, set(b",".join(fields[2:4]).split(b","))
