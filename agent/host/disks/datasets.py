"""Divides a pool of ZFS into the rows of `qd disks`: one for the pool, and one for each dataset with a limit. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePosixPath

from agent.host.disks.file_systems import ZFS, FileSystem
from agent.host.disks.space import Space
from agent.process.system.mounts import Mount

ZFS_LIST = ("zfs", "list", "-Hp", "-o", "name,used,available,referenced,quota,refquota", "--")


def names_to_list(pools: Iterable[FileSystem]) -> list[str]:
    """Returns the mounted datasets and those above them. These are in memory, so a question about them wakes no disk."""
    mounted = (PurePosixPath(mount.source) for pool in pools for mount in pool.mounts)
    return sorted({str(name) for each in mounted for name in (each, *each.parents)} - {"."})


def parse_limits(output: str) -> dict[str, Space]:
    """Returns the space of each pool in the output of ZFS_LIST, and that of each dataset within its own limit."""
    found = {}
    for name, *figures in (line.split("\t") for line in output.splitlines()):
        if len(figures) != 5 or not all(each.isdecimal() and len(each) < 20 for each in figures):
            continue
        used, available, referenced, quota, refquota = map(int, figures)
        pairs = [(quota, used), (refquota, referenced)] if "/" in name else [(used + available, used)]
        if rooms := [(max(0, limit - taken), limit) for limit, taken in pairs if limit]:
            free, size = min(rooms)
            found[name] = Space.of(1, size, free, free, 0, 0)
    return found


def parts_of(pool: FileSystem, limits: Mapping[str, Space]) -> Iterator[FileSystem]:
    """Yields the parts of a pool that can fill up. If `limits` lacks the pool, as in a guest, each dataset is one."""
    if pool.device in limits:
        own = [name for name in limits if name.startswith(f"{pool.device}/")]
        below = tuple(f"{name}/" for name in own)
        others = tuple(each for each in pool.mounts if not f"{each.source}/".startswith(below))
        yield pool._replace(mounts=others or (Mount(pool.device, ZFS, pool.device),))
    else:
        own = list(dict.fromkeys(each.source for each in pool.mounts))
    for name in own:
        mounts = tuple(each for each in pool.mounts if each.source == name)
        yield pool._replace(mounts=mounts or (Mount(name, ZFS, name),), is_dataset=True)
