"""Decides whether a file system or storage pool that has disappeared counts as missing. Pure."""

import logging
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.host.disks.file_systems import THIN_POOL, ZFS, FileSystem
from agent.protocol.lists.disks import WANTED_BY_FSTAB
from discovery.text import os_text

logger = logging.getLogger(__name__)


BOOT_GRACE_S = 300.0
"""Grace period after a boot, during which nothing is newly reported as missing."""
_CACHED_NAME = re.compile(rb"\x09\0\0\0name\0\0\0\0([^\0]+)")
"""Matches a pool's `name` entry in the binary file zpool.cache."""


class KnownMount(msgspec.Struct, frozen=True, omit_defaults=True):
    """A mount point or storage pool that the agent has seen on this host. Persisted across restarts."""

    mount: str
    device: str
    kind: str
    boot: str
    """Id of the last boot in which the mount or pool was present or was checked."""
    is_pool: bool = False
    is_share: bool = False
    had_problem: bool = msgspec.field(default=False, name="had_trouble")
    was_imported: bool = False
    """True if the pool was present during `boot`. If it disappears in the same boot, it was exported or removed on
    purpose.
    """
    is_cached: bool = False
    """True if the pool was listed in zpool.cache."""
    missing_ms: int = 0
    """Time at which the mount or pool was first reported as missing; 0 if it isn't missing."""


class HostState(NamedTuple):
    """The facts about the host that decide whether an unmounted file system is reported as missing."""

    boot: str
    up_s: float
    wanted: Collection[str] | None = ()
    """Mount points that fstab requires; None if fstab can't be read."""
    cached: Collection[str] = ()
    """The pools in zpool.cache."""
    cache_age_s: float = 0.0
    jobs: Mapping[str, str] = {}
    """The state of each pending systemd job, by unit name."""


def cached_pools(cache: bytes) -> set[str]:
    """Returns the pool names in the contents of zpool.cache."""
    return {name.decode(errors="backslashreplace") for name in _CACHED_NAME.findall(cache)}


def current_records(
    file_systems: Iterable[tuple[FileSystem, bool]],
    pools: Collection[str],
    cached: Collection[str],
    boot: str,
) -> Iterator[tuple[str, KnownMount]]:
    """Yields (key, record) for each current mount point and pool. The keys are stable across reboots.

    `file_systems` has pairs of (file system, has a problem). `pools` names the imported ZFS pools, and `cached` those
    in zpool.cache.
    """
    for file_system, has_problem in file_systems:
        seen = KnownMount(
            os_text(file_system.path),
            os_text(file_system.device),
            os_text(file_system.kind),
            boot,
            had_problem=has_problem,
        )
        if file_system.kind == THIN_POOL or (file_system.kind == ZFS and file_system.device in pools):
            pool = replace(seen, is_pool=True, was_imported=True, is_cached=seen.device in cached)
            yield pool_key(file_system.kind, file_system.device), pool
        for mount in file_system.mounts:
            path = os_text(mount.path)
            if path.startswith("/"):
                yield path, replace(seen, mount=path, is_share=file_system.is_share)


def pool_key(kind: str, device: str) -> str:
    return os_text(f"{kind} {device}")


def evaluate_absence(seen: KnownMount, host: HostState, now_ms: int) -> KnownMount | None:
    """Decides whether a previously seen mount or pool that is now absent counts as missing.

    Returns None if it was removed on purpose, and should be forgotten. Otherwise returns its record, with `missing_ms`
    set once the absence counts as a problem.

    A removal is deliberate if fstab doesn't require the mount, or if the pool was exported. An export shows in two
    ways: the pool disappears without a reboot, or it is dropped from zpool.cache.
    """
    is_shutting_down = "shutdown.target" in host.jobs
    if is_shutting_down or (host.wanted is None and not seen.is_pool):
        # No decision is possible: a shutdown unmounts everything, and only fstab shows if a mount is required.
        return seen

    if seen.is_pool:
        has_left_cache = seen.is_cached and seen.device not in host.cached
        if seen.boot != host.boot:
            # A boot that fails to import this pool also drops it from the cache. So only a cache file
            # from before the boot proves an export.
            has_left_cache &= host.cache_age_s > host.up_s
            seen = replace(seen, boot=host.boot, was_imported=False, is_cached=seen.device in host.cached)
        if has_left_cache or seen.was_imported:
            logger.debug("forgetting the pool %s, which was exported or removed", seen.mount)
            return None
    elif seen.mount not in (host.wanted or ()):
        logger.debug("forgetting the mount %s, which fstab doesn't require", seen.mount)
        return None

    # Nothing changes if it is already reported as missing, or may still appear.
    if seen.missing_ms or host.up_s < BOOT_GRACE_S or _is_being_mounted(seen, host.jobs):
        return seen
    logger.debug("%s is missing", seen.mount)
    return replace(seen, missing_ms=now_ms)


def _is_being_mounted(seen: KnownMount, jobs: Mapping[str, str]) -> bool:
    """Returns True while systemd is mounting or checking the file system, or importing the pool.

    A mount job that is only waiting for its device doesn't count.
    """
    running = [unit for unit, state in jobs.items() if state == "running"]
    if seen.is_pool:
        return any(unit.startswith("zfs-import") for unit in running)
    mount_job = next((state for unit, state in jobs.items() if _mount_point_of(unit) == seen.mount), None)
    if mount_job is None:
        return False
    return mount_job == "running" or any(unit.startswith("systemd-fsck@") for unit in running)


def _mount_point_of(unit: str) -> str | None:
    """Returns the mount point that a systemd mount unit's name encodes, or None for other units."""
    if not unit.endswith(".mount"):
        return None
    path = unit.removesuffix(".mount").replace("-", "/").encode()
    unescaped = re.sub(rb"\\x([0-9a-f]{2})", lambda match: bytes([int(match[1], 16)]), path)
    return "/" + unescaped.decode(errors="backslashreplace")


def missing_reason(seen: KnownMount) -> str:
    if seen.kind == THIN_POOL:
        return "it was active before this boot; see `lvs`"
    if seen.is_pool:
        return "it was not exported, and is not imported; see `zpool import`"
    return WANTED_BY_FSTAB
