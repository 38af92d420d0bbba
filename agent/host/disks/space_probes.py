"""Queries the free space of file systems, without blocking on one that hangs.

Local disks are queried in a thread. Mounts that can hang are queried by a `stat` process, because a thread that waits
for a FUSE server can't be killed and would keep the agent from exiting. A hung process is left running and no second
one is started, so processes don't pile up, and its exit shows that the mount has recovered.
"""

import asyncio
import contextlib
import errno
import logging
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.host.disks.datasets import ZFS_LIST, names_to_list, parse_limits, split_pool
from agent.host.disks.file_systems import THIN_POOL, ZFS, FileSystem
from agent.host.disks.space import Space
from agent.host.disks.thin_pools import DM_STATUS, parse_thin_pools
from agent.system.files.path_calls import PATH_TIMEOUT_S, PathHangs, announce_path, call_on_path
from agent.system.platform.privileges import acl_grant, needs_root
from agent.system.processes.machine import machine
from agent.system.processes.program import Program
from agent.system.processes.run_program import START_ERRORS, run_to_end
from agent.system.runtime.tasks import Tasks
from discovery.error_log import log_and_ignore
from discovery.time_units import DAY_S

logger = logging.getLogger(__name__)


STAT = ("stat", "-f", "-c", "%S %b %f %a %c %d", "--")
"""Command that prints a file system's block and inode counts. Works with coreutils and BusyBox."""
BATCH_TIMEOUT_S = 2.0
"""Timeout for querying several mounts with one command. After a timeout, each mount is queried separately."""
WAIT_MAX_S = DAY_S
WAITING_PER_SERVER = 4
POOLS_EVERY_S = 300.0
"""Maximum interval between two runs of `zfs list`."""
POOL_CHANGE = 0.002
"""`zfs list` also runs when a dataset's free space has changed by this fraction of its size."""
ZFS_LATE_S = 60.0
DMSETUP_TIMEOUT_S = 10.0
NO_RESPONSE = "does not answer"
_DENIED = (errno.EACCES, errno.EPERM)
_UNMOUNTED = (errno.ENOENT, errno.ENOTDIR)


class Unknown(NamedTuple):
    """The result for a mount that couldn't be queried but may well be healthy, as when access is denied."""

    reason: str
    is_absent: bool = False
    """True if this agent can never query the mount. That is shown as a note, not as a failure."""
    is_denied: bool = False
    """True if the agent lacks the privileges. That is a failure only if the agent could query the mount before."""


type ProbeResult = Space | Unknown | str
"""The result of a space query. A string is the error of a mount that hangs or fails."""


class SpaceProbes:
    """Queries the space of file systems, and keeps track of the queries that are still hanging."""

    def __init__(self) -> None:
        self._tasks = Tasks("disks")
        self._pending: dict[str, asyncio.Task[ProbeResult]] = {}
        self._failed = set[str]()
        """Mount points whose last `stat` command failed or hung."""
        self._stuck = set[str]()
        """Local mount points on which a thread has hung. They are queried by a process from then on."""
        self._server_semaphores: dict[str, asyncio.Semaphore] = {}
        self._limits: dict[str, Space] | None = None
        """The space of each pool and dataset from the last `zfs list`; None until the first run ends."""
        self._zfs_started_at = float("-inf")
        self._spaces_at_zfs_start: dict[str, Space] = {}
        """The space of each ZFS mount point when `zfs list` was last started."""
        self._zfs_task: asyncio.Task[None] | None = None

    async def close(self) -> None:
        await self._tasks.close()

    async def probe(self, file_systems: Sequence[FileSystem]) -> list[tuple[FileSystem, ProbeResult]]:
        """Returns the free space or the error of each file system, within a few seconds even if some hang.

        A ZFS pool gets an extra result for each dataset that has a quota.
        """
        results = await self._probe_mount_points(file_systems)

        # The space of ZFS pools and LVM thin pools comes from their own tools.
        zfs_pools = [each for each in file_systems if each.kind == ZFS]
        if zfs_pools:
            await self._refresh_zfs(zfs_pools, results)
        results |= await _probe_thin_pools([each for each in file_systems if each.kind == THIN_POOL])

        pairs = [(each, results[each.path]) for each in file_systems if each.kind != ZFS]
        for pool in zfs_pools:
            pairs += self._zfs_results(pool, results)
        return pairs

    async def _probe_in_thread(self, paths: Sequence[str]) -> dict[str, ProbeResult]:
        results: dict[str, ProbeResult] = {}

        def probe_each() -> None:
            for path in paths:
                announce_path(path)
                results[path] = _space_at(path)

        try:
            if paths:
                await call_on_path("the space of disks", probe_each)
        except PathHangs:
            logger.debug("a local disk hangs, falling back to stat processes")
            # The thread hangs on the first path without a result.
            self._stuck.update(paths[len(results) :][:1])
        except OSError as error:  # no thread can be started
            logger.debug("querying disks in a thread failed: %s", type(error).__name__)
        return results.copy()

    async def _probe_mount_points(self, file_systems: Sequence[FileSystem]) -> dict[str, ProbeResult]:
        """Returns the space or error of each mount point. Uses a thread, or child processes for mounts that may hang."""
        by_path: dict[str, FileSystem] = {}
        for file_system in file_systems:
            if file_system.kind != THIN_POOL:
                by_path |= dict.fromkeys(file_system.probe_paths, file_system)
        # Forget the hanging queries of mount points that no longer exist.
        for unmounted in self._pending.keys() - by_path.keys():
            self._pending.pop(unmounted).cancel()
        self._stuck &= by_path.keys()

        safe_paths = [path for path, each in by_path.items() if not each.may_hang and path not in self._stuck]
        results = await self._probe_in_thread(safe_paths)
        remaining = {path: each.server for path, each in by_path.items() if path not in results}
        if remaining:
            results |= await self._probe_with_stat(remaining)
        return results

    async def _probe_with_stat(self, servers: dict[str, str]) -> dict[str, ProbeResult]:
        """Queries the space of mount points that may hang, with `stat` child processes.

        `servers` maps each mount point to its file server, to limit the waiting processes per server. A process that
        doesn't finish in time keeps running, and its mount is reported as NO_RESPONSE.
        """
        # First try a single process for all mounts that responded last time.
        healthy = [path for path in servers if path not in self._failed]
        results = await _stat_batch(healthy) if len(healthy) > 1 else {}

        # Each remaining mount gets its own process, unless an earlier one is still hanging.
        self._server_semaphores = {
            server: self._server_semaphores.get(server) or asyncio.Semaphore(WAITING_PER_SERVER)
            for server in servers.values()
        }
        started = {
            path: self._tasks.spawn(_stat_one(path, self._server_semaphores[server]))
            for path, server in servers.items()
            if path not in results and (path not in self._pending or self._pending[path].done())
        }
        self._pending |= started
        if started:
            await asyncio.wait(started.values(), timeout=PATH_TIMEOUT_S)

        for path, task in list(self._pending.items()):
            results[path] = self._pending.pop(path).result() if task.done() else NO_RESPONSE
        self._failed = {path for path, result in results.items() if not isinstance(result, Space)}
        return results

    async def _refresh_zfs(self, pools: Sequence[FileSystem], results: Mapping[str, ProbeResult]) -> None:
        """Runs `zfs list` if its last output is old, or if the pools' usage may have changed."""
        previous = self._spaces_at_zfs_start
        spaces = {}
        for pool in pools:
            for path in pool.probe_paths:
                result = results[path]
                if isinstance(result, Space):
                    spaces[path] = result

        # Only `zfs list` shows the usage of a pool without a mount point.
        has_unmounted_pool = any(not pool.probe_paths for pool in pools)
        has_changed = any(
            path not in previous
            or abs(space.free_bytes - previous[path].free_bytes) > POOL_CHANGE * space.size_bytes
            for path, space in spaces.items()
        )
        is_due = has_unmounted_pool or has_changed or time.monotonic() - self._zfs_started_at >= POOLS_EVERY_S
        if is_due and (not self._zfs_task or self._zfs_task.done()):
            self._zfs_task = self._tasks.spawn(self._run_zfs_list(pools))
            self._zfs_started_at = time.monotonic()
            self._spaces_at_zfs_start = spaces
            await asyncio.wait([self._zfs_task], timeout=BATCH_TIMEOUT_S)

    async def _run_zfs_list(self, pools: Sequence[FileSystem]) -> None:
        try:
            self._limits = parse_limits(await _output((*ZFS_LIST, *names_to_list(pools)), WAIT_MAX_S))
        except START_ERRORS as error:  # A container may have datasets, but no `zfs` command.
            logger.debug("listing the ZFS datasets failed: %s", type(error).__name__)
            self._limits = self._limits or {}

    def _zfs_results(
        self, pool: FileSystem, results: Mapping[str, ProbeResult]
    ) -> Iterator[tuple[FileSystem, ProbeResult]]:
        """Yields the space or error of a ZFS pool, and of each of its datasets that is listed separately.

        Sizes come from the last `zfs list`, which is cached in `_limits`. `results` has the probe of each mount point,
        where a string is an error message. Such an error takes precedence over the sizes.
        """
        unanswered = Unknown("`zfs list` has not answered")
        if self._limits is None:
            yield pool, unanswered
            return
        is_running = self._zfs_task is not None and not self._zfs_task.done()
        is_late = is_running and time.monotonic() - self._zfs_started_at > ZFS_LATE_S
        for file_system in split_pool(pool, self._limits):
            mount_results = [results[path] for path in file_system.probe_paths]
            first = mount_results[0] if mount_results else None
            problem = next((each for each in mount_results if isinstance(each, str)), None)
            listed = self._limits.get(file_system.device)
            if problem:
                yield file_system, problem
            elif listed is None and first is not None:  # Fall back to the space at the mount point.
                yield file_system, first
            elif listed is None:
                yield file_system, Unknown("`zfs list` doesn't name it", is_absent=True)
            elif is_late:  # The previous listing is too old to use.
                yield file_system, unanswered
            else:
                # Only the mount point's probe has the file system id. 0 stands for unknown.
                yield file_system, listed._replace(id=first.id if isinstance(first, Space) else 0)


async def _probe_thin_pools(pools: Sequence[FileSystem]) -> dict[str, ProbeResult]:
    try:
        output = await _output((*DM_STATUS, "--target", "thin-pool"), DMSETUP_TIMEOUT_S) if pools else ""
    except START_ERRORS as error:
        logger.debug("querying the thin pools failed: %s", type(error).__name__)
        output = str(error) or "no answer"
    spaces = parse_thin_pools(output, pools)
    unknown = Unknown(f"`dmsetup status`: {output.strip()[:80] or 'not listed'}")
    if os.geteuid() != 0:
        unknown = Unknown(f"it is an LVM thin pool; {needs_root()}", is_denied=True)
    return {pool.path: spaces.get(pool.path, unknown) for pool in pools}


def _space_at(path: str) -> ProbeResult:
    """Returns the space of the file system at `path`. Does blocking I/O, but doesn't trigger an automount (O_PATH)."""
    simulated = machine().disk_space(path)
    if simulated is not None:
        size_bytes, used_bytes = simulated
        return Space(size_bytes, used_bytes, size_bytes - used_bytes)
    try:
        folder = os.open(path, os.O_PATH | os.O_CLOEXEC)
        try:
            disk = os.fstatvfs(folder)
            is_stopped = _has_io_error(folder)
        finally:
            os.close(folder)
    except PermissionError:
        private = (parent for parent in reversed(Path(path).parents) if not os.access(parent, os.X_OK))
        return _denied_result(next(private, None))
    except OSError as error:
        return _result_from_error(str(error.strerror))
    space = Space.of(disk.f_frsize, disk.f_blocks, disk.f_bfree, disk.f_bavail, disk.f_files, disk.f_ffree)
    return space._replace(is_stopped=is_stopped, id=disk.f_fsid)


def _has_io_error(folder: int) -> bool:
    """Returns True if fstat on an open mount point fails with EIO, as after an XFS shutdown. Causes no disk I/O."""
    try:
        os.fstat(folder)
    except OSError as error:
        return error.errno == errno.EIO
    return False


async def _stat_batch(paths: Sequence[str]) -> dict[str, ProbeResult]:
    """Queries several mount points with one `stat` process. Returns no results unless all of them respond."""
    with log_and_ignore(logger, "querying several mounts at once", *START_ERRORS):
        spaces = _parse_stat(await _output((*STAT, *paths), BATCH_TIMEOUT_S))
        # The output has no paths, so incomplete output can't be matched to the mount points.
        if len(spaces) == len(paths):
            return dict(zip(paths, spaces, strict=True))
    return {}


async def _stat_one(path: str, semaphore: asyncio.Semaphore) -> ProbeResult:
    try:
        async with semaphore:
            output = await _output((*STAT, path), WAIT_MAX_S)
    except START_ERRORS as error:
        logger.debug("running stat failed: %s", type(error).__name__)
        return NO_RESPONSE if type(error) is TimeoutError else Unknown(f"`stat` can't be started: {error}")
    spaces = _parse_stat(output)
    if spaces:
        return spaces[0]
    return _result_from_error(output.strip().rpartition(": ")[2])


async def _output(argv: Sequence[str], timeout_s: float) -> str:
    path = f"{os.environ.get('PATH', '')}:{os.defpath}:/usr/sbin:/sbin".lstrip(":")
    # By default, `zfs` waits ten seconds for a missing /dev/zfs.
    program = Program(argv, {"PATH": path, "LC_ALL": "C", "ZFS_MODULE_TIMEOUT": "0"}, "/")
    return (await run_to_end(program, timeout_s, keep_bytes=1 << 20))[1]


def _parse_stat(output: str) -> list[Space]:
    """Parses the output of STAT into one Space per line, and skips error messages."""
    spaces = []
    for line in output.splitlines():
        with contextlib.suppress(ValueError, TypeError):
            spaces.append(Space.of(*map(int, line.split())))
    return spaces


def _denied_result(private_folder: Path | None) -> Unknown:
    """Returns the result for a mount below `private_folder`, which the agent may not enter. The folder may be unknown."""
    if private_folder is None and os.geteuid() == 0:
        return Unknown("")  # Only a server denies root, as for one user's FUSE or Kerberos mount.
    if private_folder is None:
        grant = f"{acl_grant('x', 'FOLDER')} for each private folder above it"
    else:
        grant = acl_grant("x", str(private_folder))
    return Unknown(f"permission denied; run {grant}", is_denied=True)


def _result_from_error(text: str) -> ProbeResult:
    if text in map(os.strerror, _DENIED):
        return _denied_result(None)
    if text in map(os.strerror, _UNMOUNTED):
        return Unknown("")
    return f"{NO_RESPONSE}: {text[:80].lower()}" if text else Unknown("`stat` gave no answer")
