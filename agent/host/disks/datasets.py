"""Splits a ZFS pool into rows of `qd disks`: one for the pool, and one for each dataset with a quota. Pure."""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePosixPath

from agent.host.disks.file_systems import ZFS, FileSystem
from agent.host.disks.space import Space
from agent.system.files.mounts import Mount

ZFS_LIST = ("zfs", "list", "-Hp", "-o", "name,used,available,referenced,quota,refquota", "--")


def names_to_list(pools: Iterable[FileSystem]) -> list[str]:
    """Returns the names of the mounted datasets and their ancestors. ZFS caches these, so listing them wakes no disk."""
    mounted = (PurePosixPath(mount.source) for pool in pools for mount in pool.mounts)
    return sorted({str(name) for each in mounted for name in (each, *each.parents)} - {"."})


def parse_limits(output: str) -> dict[str, Space]:
    """Parses the output of ZFS_LIST. Returns the space of each pool and of each dataset with a quota, by name."""
    spaces = {}
    for name, *fields in (line.split("\t") for line in output.splitlines()):
        if len(fields) != 5 or not all(each.isdecimal() and len(each) < 20 for each in fields):
            continue
        used, available, referenced, quota, refquota = map(int, fields)
        is_dataset = "/" in name
        limits = [(quota, used), (refquota, referenced)] if is_dataset else [(used + available, used)]
        headrooms = [(max(0, limit - usage), limit) for limit, usage in limits if limit]
        if headrooms:
            free, size = min(headrooms)
            spaces[name] = Space.of(1, size, free, free, 0, 0)
    return spaces


def split_pool(pool: FileSystem, limits: Mapping[str, Space]) -> Iterator[FileSystem]:
    """Yields the ZFS pool and each of its datasets with a quota, as separate file systems.

    `limits` has the space of each pool and of each dataset with a quota, by name. If it lacks the pool, as in a
    container, every mounted dataset is yielded instead. A pool or dataset without a mount point gets a placeholder
    mount with its own name.
    """
    if pool.device in limits:
        datasets = [name for name in limits if name.startswith(f"{pool.device}/")]
        # The pool's own entry keeps the mounts that aren't in or below a dataset with a quota.
        prefixes = tuple(f"{name}/" for name in datasets)
        pool_mounts = tuple(mount for mount in pool.mounts if not f"{mount.source}/".startswith(prefixes))
        yield pool._replace(mounts=pool_mounts or (Mount(pool.device, ZFS, pool.device),))
    else:
        datasets = list(dict.fromkeys(mount.source for mount in pool.mounts))
    for name in datasets:
        mounts = tuple(mount for mount in pool.mounts if mount.source == name)
        yield pool._replace(mounts=mounts or (Mount(name, ZFS, name),), is_dataset=True)
