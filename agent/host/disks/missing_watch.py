"""Detects file systems and storage pools that were present on this host and have disappeared."""

import logging
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from agent.chain.journal.journal import Journal
from agent.host.disks.absences import (
    HostState,
    KnownMount,
    cached_pools,
    current_records,
    evaluate_absence,
    missing_reason,
    pool_key,
)
from agent.host.disks.disk_states import Disk
from agent.host.disks.file_systems import ZFS, FileSystem
from agent.host.services.systemd.systemd_dbus import find_bus, open_systemd
from agent.protocol.lists.disks import MISSING, ListedDisk
from agent.protocol.lists.listing import UnreadSource
from agent.system.files.path_calls import call_on_path
from agent.system.platform.os_info import uptime_ms
from agent.system.processes.process_id import boot_id
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)


FACT = "seen disks"
ZFS_CACHE = "etc/zfs/zpool.cache"
RECENT_RETURN_S = 600.0


class MissingWatch:
    """Remembers the host's mounts and pools, and reports those that go missing.

    `is_ignored(mount, device)` returns True for a file system that the settings exclude.
    """

    def __init__(self, journal: Journal, root: Path, is_ignored: Callable[[str, str], bool]) -> None:
        self._journal = journal
        self._cache_file = root / ZFS_CACHE
        self._is_ignored = is_ignored
        self._seen = journal.get(FACT, {}, dict[str, KnownMount])
        self._absent: list[KnownMount] = []
        self._cached_pools = set[str]()
        self._cache_mtime_s = 0.0
        self._returned_at: dict[str, float] = {}

    def has_absent_mount(self, mount_points: Collection[str]) -> bool:
        """Returns True if a previously seen mount point is not in `mount_points`."""
        return any(key not in mount_points and not each.is_pool for key, each in self._seen.items())

    async def update(
        self,
        file_systems: Sequence[tuple[FileSystem, bool]],
        mount_points: Collection[str],
        pools: Collection[str],
        required: Collection[str] | None,
    ) -> None:
        """Compares the current mounts and pools with the remembered ones, and stores the result.

        `file_systems` has pairs of (file system, has a problem), and `pools` names the imported ZFS pools. `required`
        has the mount points that fstab requires, or is None if fstab is unreadable.
        """
        await self._refresh_cached_pools(pools)

        current = dict(current_records(file_systems, pools, self._cached_pools, boot_id()))
        present = {*current, *mount_points, *(pool_key(ZFS, name) for name in pools)}
        absent = {
            key: each
            for key, each in self._seen.items()
            if key not in present and not self._is_ignored(each.mount, each.device)
        }
        # Mounts and pools that were removed on purpose drop out here.
        still_expected = await self._evaluate_absent(absent, required)

        # A lost pool is reported once, without its datasets.
        lost_pools = {each.device for each in still_expected.values() if each.is_pool}
        self._absent = [
            each
            for each in still_expected.values()
            if each.is_pool or each.device.partition("/")[0] not in lost_pools
        ]
        self._record_returns(current)
        if current | still_expected != self._seen:
            self._seen = current | still_expected
            self._journal.set(FACT, self._seen or None)

    async def _refresh_cached_pools(self, pools: Collection[str]) -> None:
        """Rereads the pool names in zpool.cache, if this host has imported ZFS `pools` or had any earlier."""
        if pools or any(each.is_pool and each.kind == ZFS for each in self._seen.values()):
            # After a failure, the previous names apply.
            with log_and_ignore(logger, "reading zpool.cache", OSError):
                self._cached_pools, self._cache_mtime_s = await call_on_path(
                    self._cache_file, self._read_cache
                )

    async def _evaluate_absent(
        self, absent: dict[str, KnownMount], required: Collection[str] | None
    ) -> dict[str, KnownMount]:
        """Returns the updated records of the absent mounts and pools, except those that were removed on purpose."""
        if not absent:
            return {}
        may_become_missing = any(
            not each.missing_ms and (each.is_pool or each.mount in (required or ()))
            for each in absent.values()
        )
        jobs = await _systemd_jobs() if may_become_missing else {}
        host = HostState(
            boot_id(),
            uptime_ms() / 1000,
            required,
            self._cached_pools,
            time.time() - self._cache_mtime_s,
            jobs,
        )
        expected = {}
        for key, record in absent.items():
            updated = evaluate_absence(record, host, wall_ms())
            if updated is not None:
                expected[key] = updated
        return expected

    def _record_returns(self, present: Collection[str]) -> None:
        self._returned_at = {
            key: at for key, at in self._returned_at.items() if time.monotonic() - at < RECENT_RETURN_S
        }
        for key, record in self._seen.items():
            if record.missing_ms and key in present:
                logger.debug("%s is no longer missing", record.mount)
                self._returned_at[key] = time.monotonic()

    def has_recently_returned(self, folder: str) -> bool:
        """Returns True if a missing mount point reappeared within the last RECENT_RETURN_S."""
        return folder in self._returned_at

    def absent_mounts(self) -> set[str]:
        """Returns the mount points and pools that are absent but still expected."""
        return {each.mount for each in self._absent}

    def disks(self) -> list[Disk]:
        """Returns an entry of `qd disks` for each missing mount or pool."""
        return [
            Disk(
                ListedDisk(
                    mount=each.mount,
                    device=each.device,
                    fstype=each.kind,
                    state=MISSING,
                    reason=missing_reason(each),
                    share=each.is_share,
                ),
                each.missing_ms,
                None,
            )
            for each in self._absent
            if each.missing_ms
        ]

    def unread(self) -> list[UnreadSource]:
        """Returns a monitoring gap for each absent mount that doesn't count as missing yet, as just after a boot.

        The mount's state is then unknown rather than healthy, so an existing alert about it stays open.
        """
        waiting = (each for each in self._absent if not each.missing_ms)
        return [
            UnreadSource(record.mount, f"{record.mount} is not mounted yet", is_absent=not record.had_problem)
            for record in waiting
        ]

    def _read_cache(self) -> tuple[set[str], float]:
        """Returns (pool names, mtime) of zpool.cache. ZFS deletes the file when the last pool is removed."""
        try:
            return cached_pools(self._cache_file.read_bytes()), self._cache_file.stat().st_mtime
        except FileNotFoundError:
            return set(), self._cache_file.parent.stat().st_mtime


async def _systemd_jobs() -> dict[str, str]:
    """Returns the state of each pending systemd job by unit, to detect a mount or shutdown in progress.

    Returns an empty dict if systemd doesn't respond, so an absent disk is then reported as missing.
    """
    with log_and_ignore(logger, "listing the systemd jobs", Refused, Unreachable, OSError):
        bus = await find_bus(own=False)
        if bus is not None:
            async with open_systemd(bus) as manager:
                return await manager.jobs()
    return {}
