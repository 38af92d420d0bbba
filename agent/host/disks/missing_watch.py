"""Finds the file systems and pools that this host has had, and lacks now."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from agent.chain.journal.journal import Journal
from agent.core.lists.disks import MISSING, ListedDisk
from agent.core.lists.listing import UnreadSource
from agent.host.disks.absences import Host, Seen, cached_pools, judge_absence, pool_key, seen_now, why_missing
from agent.host.disks.disk_states import Disk
from agent.host.disks.file_systems import ZFS, FileSystem
from agent.host.services.systemd.systemd_dbus import find_bus, open_systemd
from agent.process.event_log import wall_ms
from agent.process.process_id import boot_id
from agent.process.system.os_info import uptime_ms
from agent.process.system.path_calls import call_on_path
from discovery.errors import Refused, Unreachable

FACT = "seen disks"
ZFS_CACHE = "etc/zfs/zpool.cache"
BACK_S = 600.0


class MissingWatch:
    """`is_ignored(mount, device)`: True if a setting leaves it out."""

    def __init__(self, journal: Journal, root: Path, is_ignored: Callable[[str, str], bool]) -> None:
        self._journal, self._cache_file, self._is_ignored = journal, root / ZFS_CACHE, is_ignored
        self._seen = journal.get(FACT, {}, dict[str, Seen])
        self._absent: list[Seen] = []
        self._cache: tuple[set[str], float] = set(), 0.0
        self._back_at: dict[str, float] = {}

    def lacks(self, there: Collection[str]) -> bool:
        """Returns True if a folder that was mounted is not among these."""
        return any(key not in there and not each.is_pool for key, each in self._seen.items())

    async def update(
        self,
        found: Sequence[tuple[FileSystem, bool]],
        there: Collection[str],
        pools: Collection[str],
        wanted: Collection[str] | None,
    ) -> None:
        """Takes a look. `found` and `pools` are as for `seen_now`, `wanted` as in `Host`. `there`: all folders at which
        something is mounted."""
        if pools or any(each.is_pool and each.kind == ZFS for each in self._seen.values()):
            with contextlib.suppress(OSError):  # then the last known names count
                self._cache = await call_on_path(self._cache_file, self._read_cache)
        seen = dict(seen_now(found, pools, self._cache[0], boot_id()))
        present = {*seen, *there, *(pool_key(ZFS, name) for name in pools)}
        absent = {
            key: each
            for key, each in self._seen.items()
            if key not in present and not self._is_ignored(each.mount, each.device)
        }
        is_open = any(not e.missing_ms and (e.is_pool or e.mount in (wanted or ())) for e in absent.values())
        jobs = await _systemd_jobs() if is_open else {}
        host = Host(boot_id(), uptime_ms() / 1000, wanted, self._cache[0], time.time() - self._cache[1], jobs)
        judged = {key: kept for key, each in absent.items() if (kept := judge_absence(each, host, wall_ms()))}
        lost_pools = {each.device for each in judged.values() if each.is_pool}
        self._absent = [
            e for e in judged.values() if e.is_pool or e.device.partition("/")[0] not in lost_pools
        ]
        self._back_at = {key: at for key, at in self._back_at.items() if time.monotonic() - at < BACK_S}
        self._back_at |= {
            key: time.monotonic() for key, e in self._seen.items() if e.missing_ms and key in seen
        }
        if seen | judged != self._seen:
            self._seen = seen | judged
            self._journal.set(FACT, self._seen or None)

    def is_back(self, folder: str) -> bool:
        """Returns True for a while after something was missing there."""
        return folder in self._back_at

    def awaited(self) -> set[str]:
        """Returns the folders and pools that aren't there, and may come back."""
        return {each.mount for each in self._absent}

    def disks(self) -> list[Disk]:
        return [
            Disk(
                ListedDisk(
                    mount=each.mount,
                    device=each.device,
                    fstype=each.kind,
                    state=MISSING,
                    reason=why_missing(each),
                    share=each.is_share,
                ),
                each.missing_ms,
                None,
            )
            for each in self._absent
            if each.missing_ms
        ]

    def unread(self) -> list[UnreadSource]:
        """Returns what isn't missing yet. The alert about one that had a problem has to outlast that time."""
        waiting = (each for each in self._absent if not each.missing_ms)
        return [
            UnreadSource(e.mount, f"{e.mount} is not mounted yet", is_absent=not e.had_problem)
            for e in waiting
        ]

    def _read_cache(self) -> tuple[set[str], float]:
        """Returns the names in zpool.cache, and when it was written. ZFS removes the file with the last pool."""
        try:
            return cached_pools(self._cache_file.read_bytes()), self._cache_file.stat().st_mtime
        except FileNotFoundError:
            return set(), self._cache_file.parent.stat().st_mtime


async def _systemd_jobs() -> dict[str, str]:
    """Returns no job if systemd doesn't answer, so that this hides no missing disk."""
    with contextlib.suppress(Refused, Unreachable, OSError):
        if (bus := await find_bus(own=False)) is not None:
            async with open_systemd(bus) as manager:
                return await manager.jobs()
    return {}
