"""Flow control of streams: how far the sender may run ahead of the consumer, counted at both ends."""

from __future__ import annotations

import asyncio
from collections import deque

from discovery.errors import QuarterdeckError
from discovery.links.frames import BadFrame


class StreamEnded(QuarterdeckError):
    """Signals the normal end of a stream."""


class Inbound:
    """Items of a stream from the peer that have arrived and wait for the consumer."""

    def __init__(self, window: int) -> None:
        self._window = window
        self._items: deque[tuple[object, int]] = deque()
        self._outstanding_bytes = 0
        self._consumed_bytes = 0
        self._end: QuarterdeckError | None = None
        self._arrival = asyncio.Event()

    @property
    def ended(self) -> bool:
        return self._end is not None

    def put(self, item: object, cost: int) -> None:
        if self._outstanding_bytes >= self._window:
            raise BadFrame("overrun", "a stream sent beyond its window")
        self._outstanding_bytes += cost
        self._items.append((item, cost))
        self._arrival.set()

    def end(self, error: QuarterdeckError) -> None:
        self._end = self._end or error
        self._arrival.set()

    async def next(self) -> tuple[object, int]:
        """Returns (item, credit), where `credit` is the number of bytes to grant the sender now.

        Credit is batched, so it is 0 until half the window has been consumed.
        """
        while not self._items:
            if self._end is not None:
                raise self._end
            self._arrival.clear()
            await self._arrival.wait()
        item, cost = self._items.popleft()
        self._consumed_bytes += cost
        if self._consumed_bytes < self._window // 2:
            return item, 0
        credit = self._consumed_bytes
        self._consumed_bytes = 0
        self._outstanding_bytes -= credit
        return item, credit


class Outbound:
    """The sending end of an RPC stream: its task, and the number of bytes that flow control still allows."""

    task: asyncio.Task[None]

    def __init__(self, window: int) -> None:
        self._credit = window
        self._granted = asyncio.Event()

    def grant(self, credit: int) -> None:
        self._credit += credit
        self._granted.set()

    async def spend(self, cost: int) -> None:
        while self._credit <= 0:
            self._granted.clear()
            await self._granted.wait()
        self._credit -= cost
