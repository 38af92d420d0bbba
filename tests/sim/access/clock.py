"""Simulated time and seeded randomness for real agents, so that a history runs quickly and the same way every time."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Callable
from typing import Any

import pytest

from agent.chain.replication import feed_store
from agent.chain.replication.group_commit import Job
from agent.mesh.federation.authorized_meshes import AuthorizedMeshes
from agent.process import ticker
from agent.programs.engine_runtime import EngineRuntime
from discovery.gossip_pool import GossipPool
from discovery.identity import Identity
from discovery.udp_mux import UdpMux

START_S = 1_900_000_000
"""Unix time at the start of a history. It is later than all records in `tests/stored`."""
TURN_S = 1e-6
"""Duration of each turn of the loop. Without it, a timer that is early by a rounding error would repeat forever."""


class SimulatedLoop(asyncio.BaseEventLoop):
    """An event loop that jumps to its next timer. It can't open a socket or start a program, and uses no threads."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self
        self._now_s = 0.0
        self.suspended_s = 0.0
        """Time that passed on the wall clock only, as if all machines had been asleep."""
        self.readers: dict[int, Callable[[], None]] = {}

    def time(self) -> float:
        return self._now_s

    def wall_s(self) -> float:
        return START_S + self._now_s + self.suspended_s

    def select(self, timeout_s: float | None) -> list[object]:
        assert timeout_s is not None, "all tasks wait, and no timer is set"
        self._now_s += timeout_s + TURN_S
        return []

    def add_reader(self, fd: int, callback: Callable[..., None], *args: object) -> None:
        self.readers[fd] = lambda: callback(*args)

    def remove_reader(self, fd: int) -> None:
        self.readers.pop(fd, None)

    def run_in_executor(
        self, executor: object, function: Callable[..., Any], *args: object
    ) -> asyncio.Future:
        future = self.create_future()
        try:
            future.set_result(function(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    async def sock_connect(self, sock: object, address: object) -> None:
        raise ConnectionRefusedError

    def _process_events(self, events: list[object]) -> None:
        pass

    def _write_to_self(self) -> None:
        pass


class ImmediateCommit:
    """Replaces `GroupCommit`, whose thread would fall behind the simulated clock."""

    def __init__(self, name: str, commit: Callable[[list[Job]], None], end: Callable[[], None]) -> None:
        self.closed = False
        self._commit = commit
        self._end = end

    def __len__(self) -> int:
        return 0

    def submit(self, job: Job) -> None:
        if not self.closed:
            self._commit([job])

    async def run(self, work: Callable[[], Any], durable: bool) -> Any:
        loop = asyncio.get_running_loop()
        future = loop.create_future()
        self._commit([Job(work, durable, loop, future)])
        return await future

    async def close(self) -> None:
        self.closed = True
        self._end()


def simulate_time(patch: pytest.MonkeyPatch, loop: SimulatedLoop) -> None:
    """Makes all clocks of this process follow the loop, and `asyncio.run` use the loop."""
    # These functions took the real clock as a default argument when they were imported.
    for function in (GossipPool.__init__, UdpMux.__init__, EngineRuntime.start):
        patch.setitem(function.__kwdefaults__, "clock", loop.time)
    patch.setattr(AuthorizedMeshes.__init__, "__defaults__", (loop.time,))
    patch.setattr(ticker, "_BEGAN", 0.0)
    patch.setattr(time, "monotonic", loop.time)
    patch.setattr(time, "time", loop.wall_s)
    patch.setattr(time, "time_ns", lambda: int(loop.wall_s() * 1e9))
    patch.setattr(time, "clock_gettime", lambda clock: loop.time() + loop.suspended_s)
    patch.setattr(asyncio, "run", loop.run_until_complete)
    patch.setattr(feed_store, "GroupCommit", ImmediateCommit)


def seed_randomness(patch: pytest.MonkeyPatch, seed: int) -> None:
    """Derives all keys, and with them the node ids, from the seed."""
    generator = random.Random(seed)
    patch.setattr(os, "urandom", generator.randbytes)
    patch.setattr(random, "uniform", generator.uniform)
    patch.setattr(Identity, "generate", lambda: Identity.from_seed(generator.randbytes(32)))
