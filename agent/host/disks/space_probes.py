"""Asks file systems for their space, without ever waiting long for one.

A thread asks those of this host's own disks. All that can hang is asked by a program: a thread that waits for a FUSE
server can't even be killed, and would keep the agent from ending. A program that hangs is left to wait, and no second one is
started, so nothing piles up, and its answer tells that the mount is back.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from agent.host.disks.datasets import ZFS_LIST, names_to_list, parse_limits, parts_of
from agent.host.disks.file_systems import THIN_POOL, ZFS, FileSystem
from agent.host.disks.space import Space
from agent.host.disks.thin_pools import DM_STATUS, parse_thin_pools
from agent.process.machine import machine
from agent.process.program import Program
from agent.process.run_program import START_ERRORS, run_to_end
from agent.process.system.path_calls import ANSWER_LIMIT_S, PathHangs, announce_path, call_on_path
from agent.process.tasks import Tasks

STAT = ("stat", "-f", "-c", "%S %b %f %a %c %d", "--")
"""Works with coreutils and BusyBox."""
TOGETHER_LIMIT_S = 2.0
"""Time for one question about many mounts. After it each is asked by itself."""
WAIT_MAX_S = 86_400.0
WAITING_PER_SERVER = 4
POOLS_EVERY_S, POOL_CHANGE = 300.0, 0.002
"""`zfs` runs at this interval, and when the free space of a dataset has changed by this share of its size."""
ZFS_LATE_S, DMSETUP_LIMIT_S = 60.0, 10.0
NO_ANSWER = "does not answer"
_NOT_OURS = (errno.EACCES, errno.EPERM, errno.ENOENT, errno.ENOTDIR)
"""Errors of a mount that the agent may not read, or that has just gone."""


class Unknown(NamedTuple):
    """The answer for a mount that could not be asked. That is no fault of the mount."""

    why: str
    is_absent: bool = False
    """True if this agent could never read it. That is only a note."""


Answer = Space | Unknown | str
"""A text says why a mount has given no space."""


class SpaceProbes:
    """Holds the questions that are still open."""

    def __init__(self) -> None:
        self._tasks = Tasks("disks")
        self._open: dict[str, asyncio.Task[Answer]] = {}
        self._failed = set[str]()
        """Folders that gave no space at the last time."""
        self._stuck = set[str]()
        """Folders on this host's own disks at which a thread has hung."""
        self._servers: dict[str, asyncio.Semaphore] = {}
        self._limits: dict[str, Space] | None = None
        """The last answer of `zfs`."""
        self._zfs_asked: tuple[float, dict[str, Space]] = (float("-inf"), {})
        """The time when `zfs` was last started, and the space of the datasets then."""
        self._zfs: asyncio.Task[None] | None = None

    async def close(self) -> None:
        await self._tasks.close()

    async def ask(self, file_systems: Sequence[FileSystem]) -> list[tuple[FileSystem, Answer]]:
        """Returns an answer for each file system, and for each part of a pool of ZFS, within a few seconds."""
        places = {place: each for each in file_systems if each.kind != THIN_POOL for place in each.places}
        for gone in self._open.keys() - places.keys():
            self._open.pop(gone).cancel()
        self._stuck &= places.keys()
        near = [place for place, each in places.items() if not each.may_hang and place not in self._stuck]
        found = await self._ask_in_thread(near)
        if far := {place: each.server for place, each in places.items() if place not in found}:
            found |= await self._ask_by_program(far)
        if pools := [each for each in file_systems if each.kind == ZFS]:
            await self._ask_zfs(pools, found)
        found |= await _ask_thin_pools([each for each in file_systems if each.kind == THIN_POOL])
        others = ((each, found[each.path]) for each in file_systems if each.kind != ZFS)
        return [*others, *(part for pool in pools for part in self._parts(pool, found))]

    async def _ask_in_thread(self, places: Sequence[str]) -> dict[str, Answer]:
        found: dict[str, Answer] = {}

        def ask_each() -> None:
            for place in places:
                announce_path(place)
                found[place] = _space_at(place)

        try:
            if places:
                await call_on_path("the space of disks", ask_each)
        except PathHangs:
            self._stuck.update(places[len(found) :][:1])
        except OSError:  # no thread can be started
            pass
        return found.copy()

    async def _ask_by_program(self, servers: dict[str, str]) -> dict[str, Answer]:
        """`servers`: the server of each folder."""
        found: dict[str, Answer] = {}
        if len(sound := [place for place in servers if place not in self._failed]) > 1:
            with contextlib.suppress(*START_ERRORS):
                spaces = _spaces(await _output((*STAT, *sound), TOGETHER_LIMIT_S))
                found = dict(zip(sound, spaces, strict=True)) if len(spaces) == len(sound) else {}
        self._servers = {
            server: self._servers.get(server) or asyncio.Semaphore(WAITING_PER_SERVER)
            for server in servers.values()
        }
        new = {
            place: self._tasks.spawn(_ask_one(place, self._servers[server]))
            for place, server in servers.items()
            if place not in found and (place not in self._open or self._open[place].done())
        }
        self._open |= new
        if new:
            await asyncio.wait(new.values(), timeout=ANSWER_LIMIT_S)
        for place, task in list(self._open.items()):
            found[place] = self._open.pop(place).result() if task.done() else NO_ANSWER
        self._failed = {place for place, answer in found.items() if not isinstance(answer, Space)}
        return found

    async def _ask_zfs(self, pools: Sequence[FileSystem], found: Mapping[str, Answer]) -> None:
        """Has the pools listed if they may have changed. Only `zfs` knows that of one without a folder."""
        asked_at, before = self._zfs_asked
        spaces = {at: space for pool in pools for at in pool.places if isinstance(space := found[at], Space)}
        has_changed = any(not pool.places for pool in pools) or any(
            at not in before or abs(now.free_bytes - before[at].free_bytes) > POOL_CHANGE * now.size_bytes
            for at, now in spaces.items()
        )
        is_due = has_changed or time.monotonic() - asked_at >= POOLS_EVERY_S
        if is_due and (not self._zfs or self._zfs.done()):
            self._zfs_asked, self._zfs = (time.monotonic(), spaces), self._tasks.spawn(self._list(pools))
            await asyncio.wait([self._zfs], timeout=TOGETHER_LIMIT_S)

    async def _list(self, pools: Sequence[FileSystem]) -> None:
        try:
            self._limits = parse_limits(await _output((*ZFS_LIST, *names_to_list(pools)), WAIT_MAX_S))
        except START_ERRORS:  # a guest sees datasets, and has no `zfs`
            self._limits = self._limits or {}

    def _parts(self, pool: FileSystem, found: Mapping[str, Answer]) -> Iterator[tuple[FileSystem, Answer]]:
        unanswered = Unknown("`zfs list` has not answered")
        if self._limits is None:
            yield pool, unanswered
            return
        is_running = self._zfs is not None and not self._zfs.done()
        is_late = is_running and time.monotonic() - self._zfs_asked[0] > ZFS_LATE_S
        for part in parts_of(pool, self._limits):
            own = [found[place] for place in part.places]
            listed = self._limits.get(part.device)
            if problem := next((each for each in own if isinstance(each, str)), None):
                yield part, problem
            elif listed is None:
                yield part, own[0] if own else Unknown("`zfs list` doesn't name it", is_absent=True)
            else:
                known_id = own[0].id if own and isinstance(own[0], Space) else 0
                yield part, unanswered if is_late else listed._replace(id=known_id)


async def _ask_thin_pools(pools: Sequence[FileSystem]) -> dict[str, Answer]:
    try:
        output = await _output((*DM_STATUS, "--target", "thin-pool"), DMSETUP_LIMIT_S) if pools else ""
    except START_ERRORS as error:
        output = str(error) or "no answer"
    spaces = parse_thin_pools(output, pools)
    unknown = Unknown(f"`dmsetup status`: {output.strip()[:80] or 'not listed'}", is_absent=os.geteuid() != 0)
    return {pool.path: spaces.get(pool.path, unknown) for pool in pools}


def _space_at(place: str) -> Answer:
    """Blocks. Unlike `statvfs` of the path, this mounts nothing if an automount has just expired."""
    simulated = machine().disk_space(place)
    if simulated is not None:
        size_bytes, used_bytes = simulated
        return Space(size_bytes, used_bytes, size_bytes - used_bytes)
    try:
        folder = os.open(place, os.O_PATH | os.O_CLOEXEC)
        try:
            disk, is_stopped = os.fstatvfs(folder), _gives_errors(folder)
        finally:
            os.close(folder)
    except OSError as error:
        return _of_error(str(error.strerror))
    space = Space.of(disk.f_frsize, disk.f_blocks, disk.f_bfree, disk.f_bavail, disk.f_files, disk.f_ffree)
    return space._replace(is_stopped=is_stopped, id=disk.f_fsid)


def _gives_errors(folder: int) -> bool:
    """Returns True for the top folder of an XFS that has shut down. The kernel answers this from memory."""
    try:
        os.fstat(folder)
    except OSError as error:
        return error.errno == errno.EIO
    return False


async def _ask_one(place: str, turn: asyncio.Semaphore) -> Answer:
    try:
        async with turn:
            output = await _output((*STAT, place), WAIT_MAX_S)
    except START_ERRORS as error:
        return NO_ANSWER if type(error) is TimeoutError else Unknown(f"`stat` can't be started: {error}")
    return spaces[0] if (spaces := _spaces(output)) else _of_error(output.strip().rpartition(": ")[2])


async def _output(words: Sequence[str], timeout_s: float) -> str:
    path = f"{os.environ.get('PATH', '')}:{os.defpath}:/usr/sbin:/sbin".lstrip(":")
    program = Program(words, {"PATH": path, "LC_ALL": "C"}, "/")
    return (await run_to_end(program, timeout_s, keep_bytes=1 << 20))[1]


def _spaces(output: str) -> list[Space]:
    """Returns the spaces in the output of STAT, without its errors."""
    found = []
    for line in output.splitlines():
        with contextlib.suppress(ValueError, TypeError):
            found.append(Space.of(*map(int, line.split())))
    return found


def _of_error(text: str) -> Answer:
    if text in map(os.strerror, _NOT_OURS):
        return Unknown("")
    return f"{NO_ANSWER}: {text[:80].lower()}" if text else Unknown("`stat` gave no answer")
