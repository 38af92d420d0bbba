"""Asks file systems for their space, without ever waiting long for one.

A thread asks those of this host's own disks. All that can hang is asked by `stat` or `zfs`: a thread that waits for a FUSE
server can't even be killed, and would keep the agent from ending. A program that hangs is left to wait, and no second one is
started, so nothing piles up, and its answer tells that the mount is back.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import time
from collections.abc import Collection, Sequence
from typing import NamedTuple

from agent.host.disks.file_systems import ZFS, FileSystem
from agent.host.disks.space import Space, parse_pools, sum_of_datasets
from agent.process.run_program import START_ERRORS, Program, run_to_end
from agent.process.system.path_calls import ANSWER_LIMIT_S, PathHangs, call_on_path, visit
from agent.process.tasks import Tasks

STAT = ("stat", "-f", "-c", "%S %b %f %a %c %d", "--")
"""Works with coreutils and BusyBox."""
ZFS_LIST = ("zfs", "list", "-Hp", "-d", "0", "-o", "name,used,available")
TOGETHER_LIMIT_S = 2.0
"""Time for one question about many mounts. After it each is asked by itself."""
WAIT_MAX_S = 86_400.0
WAITING_PER_SERVER = 4
POOLS_EVERY_S, POOL_CHANGE = 300.0, 0.002
"""`zfs` runs at this interval, and when the free space of a pool has changed by this share of its size."""
NO_ANSWER = "does not answer"
_NOT_OURS = (errno.EACCES, errno.EPERM, errno.ENOENT, errno.ENOTDIR)
"""Errors of a mount that the agent may not read, or that has just gone."""


class Unknown(NamedTuple):
    """The answer for a mount that could not be asked. That is no fault of the mount."""

    why: str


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
        self._pools: dict[str, Space] = {}
        self._pools_asked: tuple[float, dict[str, Space]] = (float("-inf"), {})
        """The time when `zfs` was last started, and the sums of the datasets then."""
        self._zfs: asyncio.Task[None] | None = None

    async def close(self) -> None:
        await self._tasks.close()

    async def ask(self, file_systems: Sequence[FileSystem]) -> list[Answer]:
        """Returns an answer for each file system, within a few seconds."""
        places = {place: each for each in file_systems for place in each.places}
        for gone in self._open.keys() - places.keys():
            self._open.pop(gone).cancel()
        self._stuck &= places.keys()
        near = [place for place, each in places.items() if not each.may_hang and place not in self._stuck]
        found = await self._ask_in_thread(near)
        if far := {place: each.server for place, each in places.items() if place not in found}:
            found |= await self._ask_by_program(far)
        sums = {
            each.device: _sum([found[p] for p in each.places]) for each in file_systems if each.kind == ZFS
        }
        if sums:
            sums |= await self._whole_pools(
                {name: each for name, each in sums.items() if isinstance(each, Space)},
                {each.device for each in file_systems if not each.places},
            )
        return [sums[each.device] if each.kind == ZFS else found[each.path] for each in file_systems]

    async def _ask_in_thread(self, places: Sequence[str]) -> dict[str, Answer]:
        found: dict[str, Answer] = {}

        def ask_each() -> None:
            for place in places:
                visit(place)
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

    async def _whole_pools(self, sums: dict[str, Space], unmounted: set[str]) -> dict[str, Space]:
        """Returns the space of pools with their snapshots and volumes, as far as `zfs` tells it. Only `zfs` knows
        when one that is `unmounted` has changed."""
        asked_at, before = self._pools_asked
        has_changed = bool(unmounted) or any(
            name not in before or abs(now.free_bytes - before[name].free_bytes) > POOL_CHANGE * now.size_bytes
            for name, now in sums.items()
        )
        if (has_changed or time.monotonic() - asked_at >= POOLS_EVERY_S) and (
            not self._zfs or self._zfs.done()
        ):
            self._pools_asked, self._zfs = (time.monotonic(), sums), self._tasks.spawn(self._list_pools())
            await asyncio.wait([self._zfs], timeout=TOGETHER_LIMIT_S)
        return {name: self._pools[name] for name in (sums.keys() | unmounted) & self._pools.keys()}

    async def _list_pools(self) -> None:
        self._pools = {}
        with contextlib.suppress(*START_ERRORS):  # a container sees datasets, and has no `zfs`
            self._pools = parse_pools(await _output(ZFS_LIST, WAIT_MAX_S))


def _space_at(place: str) -> Answer:
    """Blocks. Unlike `statvfs` of the path, this mounts nothing if an automount has just expired."""
    try:
        folder = os.open(place, os.O_PATH | os.O_CLOEXEC)
        try:
            disk = os.fstatvfs(folder)
        finally:
            os.close(folder)
    except OSError as why:
        return _of_error(str(why.strerror))
    return Space.of(disk.f_frsize, disk.f_blocks, disk.f_bfree, disk.f_bavail, disk.f_files, disk.f_ffree)


async def _ask_one(place: str, turn: asyncio.Semaphore) -> Answer:
    try:
        async with turn:
            output = await _output((*STAT, place), WAIT_MAX_S)
    except START_ERRORS as why:
        return NO_ANSWER if type(why) is TimeoutError else Unknown(f"`stat` can't be started: {why}")
    return spaces[0] if (spaces := _spaces(output)) else _of_error(output.strip().rpartition(": ")[2])


async def _output(words: Sequence[str], limit_s: float) -> str:
    program = Program(
        words, {"PATH": f"{os.environ.get('PATH', '')}:{os.defpath}".lstrip(":"), "LC_ALL": "C"}, "/"
    )
    return (await run_to_end(program, limit_s, keep_bytes=1 << 20))[1]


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


def _sum(datasets: Collection[Answer]) -> Answer:
    spaces = [each for each in datasets if isinstance(each, Space)]
    problem = next((each for each in datasets if isinstance(each, str)), None)
    return problem or (sum_of_datasets(spaces) if spaces else Unknown(""))
