"""Simulated time and seeded randomness for real agents, so that a history runs quickly and the same way every time."""

import asyncio
import os
import random
import socket
from collections.abc import Callable
from typing import Any

import pytest

from agent.chain.replication import feed_writer
from agent.chain.replication.group_commit import Job
from agent.system.files import path_calls
from discovery.identity import Identity
from tests.virtual_clock import TURN_S, InlineLoop, VirtualClock

START_S = 1_900_000_000
"""Unix time at the start of a history. It is later than all records in `tests/stored`."""


class SimulatedLoop(asyncio.BaseEventLoop):
    """An event loop on the virtual clock that can't open a socket or start a program, and uses no threads."""

    def __init__(self, clock: VirtualClock) -> None:
        super().__init__()
        self._selector = self
        self.clock = clock
        self.readers: dict[int, Callable[[], None]] = {}

    def select(self, timeout_s: float | None) -> list[object]:
        assert timeout_s is not None, "all tasks wait, and no timer is set"
        self.clock.advance(timeout_s + TURN_S)
        return []

    def run_until_complete(self, future: Any) -> Any:
        """Also works inside a task. The installer of `qd deploy` is blocking code that waits for an agent."""
        if not self.is_running():
            return super().run_until_complete(future)
        caller = asyncio.current_task()
        unfinished = len(self._ready)
        asyncio._leave_task(self, caller)
        try:
            task = asyncio.ensure_future(future, loop=self)
            while not task.done():
                self._run_once()
        finally:
            asyncio._enter_task(self, caller)
            for _ in range(unfinished):  # the interrupted turn has counted its callbacks
                self.call_soon(lambda: None)
        return task.result()

    def add_reader(self, fd: int, callback: Callable[..., None], *args: object) -> None:
        self.readers[fd] = lambda: callback(*args)

    def remove_reader(self, fd: int) -> None:
        self.readers.pop(fd, None)

    run_in_executor = InlineLoop.run_in_executor

    async def getaddrinfo(self, host: str, port: int, **options: Any) -> Any:
        """Resolves only numeric addresses, so that no query leaves the process."""
        return socket.getaddrinfo(host, port, **{**options, "flags": socket.AI_NUMERICHOST})

    async def sock_connect(self, sock: object, address: object) -> None:
        raise ConnectionRefusedError

    def _process_events(self, events: list[object]) -> None:
        pass

    def _write_to_self(self) -> None:
        pass


class ImmediateCommit:
    """Replaces `GroupCommit`, whose thread would make the order of steps vary."""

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


class _InlineWorker:
    """Replaces a thread of `call_on_path`, whose timeout could pass in virtual time before a real thread runs."""

    def __init__(self) -> None:
        self.jobs = self

    def put(self, job: Callable[[], None]) -> None:
        job()


def run_everything_on(patch: pytest.MonkeyPatch, loop: SimulatedLoop) -> None:
    """Makes `asyncio.run`, the stores and the calls on paths use the loop."""
    patch.setattr(asyncio, "run", loop.run_until_complete)
    patch.setattr(feed_writer, "GroupCommit", ImmediateCommit)
    patch.setattr(path_calls, "_take_worker", _InlineWorker)
    patch.setattr(path_calls, "_release_worker", lambda worker: None)


def seed_randomness(patch: pytest.MonkeyPatch, seed: int) -> None:
    """Derives all keys, and with them the node ids, from the seed."""
    generator = random.Random(seed)
    patch.setattr(os, "urandom", generator.randbytes)
    patch.setattr(random, "uniform", generator.uniform)
    patch.setattr(Identity, "generate", lambda: Identity.from_seed(generator.randbytes(32)))
