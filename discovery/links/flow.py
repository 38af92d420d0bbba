"""Flow control of streams and tunnels: how far the sender may run ahead of the consumer, counted at both ends."""

import asyncio
import math
import time
from collections import deque

from discovery.errors import QuarterdeckError
from discovery.links.frames import BadFrame

WINDOW_MAX_BYTES = 4 * 2**20
GROWTH_MAX_BYTES = 16 * 2**20
"""Total by which all windows of this process may exceed their initial sizes."""
HORIZON_ROUND_TRIPS = 3
HORIZON_MIN_S = 0.02
HORIZON_MAX_S = 0.5

_grown_windows: set[Window] = set()


class RoundTrip:
    """The shortest time that the peer of a link has taken to respond. Longer ones include work or queues."""

    seconds = math.inf

    def observe(self, sent_at: float) -> None:
        self.seconds = min(self.seconds, time.monotonic() - sent_at)


class Window:
    """The receiver's limit for the bytes that are in flight or unread. Call `close` when the transfer ends.

    Like TCP's receive window, it follows the bytes consumed in the last few round trips (the horizon). It grows only if
    the distance is what limits the transfer. With a slow line or consumer, more data would just queue up, in front of
    the link's other messages. The sender only sees more or less credit.
    """

    def __init__(self, initial_bytes: int, round_trip: RoundTrip) -> None:
        self.size = initial_bytes
        self.outstanding_bytes = 0
        """Received bytes for which no new credit has been granted yet."""
        self._initial_bytes = initial_bytes
        self._round_trip = round_trip
        self._consumed_bytes = 0
        self._recent: deque[tuple[float, int]] = deque()
        """(time, consumed bytes) of each batch within the horizon."""

    def consume(self, count: int) -> int:
        """Returns the credit to grant for consumed bytes. It is 0 until they add up to a quarter of the window."""
        self._consumed_bytes += count
        batch = self._consumed_bytes
        if batch < self.size // 4:
            return 0
        self._consumed_bytes = 0
        self.outstanding_bytes -= batch

        growth = sum(window.size - window._initial_bytes for window in _grown_windows)
        wanted = min(self._bytes_in_horizon(batch), WINDOW_MAX_BYTES, self.size + GROWTH_MAX_BYTES - growth)
        granted = self.size - batch  # Credit can't be taken back.
        self.size = max(wanted, granted, self._initial_bytes)
        if self.size > self._initial_bytes:
            _grown_windows.add(self)
        return self.size - granted

    def close(self) -> None:
        _grown_windows.discard(self)

    def _bytes_in_horizon(self, batch: int) -> int:
        now = time.monotonic()
        horizon_s = min(HORIZON_MIN_S + HORIZON_ROUND_TRIPS * self._round_trip.seconds, HORIZON_MAX_S)
        self._recent.append((now, batch))
        while self._recent[0][0] < now - horizon_s:
            self._recent.popleft()
        return sum(count for _, count in self._recent)


class StreamEnded(QuarterdeckError):
    """Signals the normal end of a stream."""


class Inbound:
    """Items of a stream from the peer that have arrived and wait for the consumer."""

    def __init__(self, window: Window) -> None:
        self.window = window
        self._items: deque[tuple[object, int]] = deque()
        self._end: QuarterdeckError | None = None
        self._arrival = asyncio.Event()

    @property
    def ended(self) -> bool:
        return self._end is not None

    def put(self, item: object, cost: int) -> None:
        if self.window.outstanding_bytes >= self.window.size:
            raise BadFrame("overrun", "a stream sent beyond its window")
        self.window.outstanding_bytes += cost
        self._items.append((item, cost))
        self._arrival.set()

    def end(self, error: QuarterdeckError) -> None:
        self._end = self._end or error
        self._arrival.set()

    async def next(self) -> tuple[object, int]:
        """Returns (item, credit), where `credit` is the number of bytes to grant the sender now."""
        while not self._items:
            if self._end is not None:
                raise self._end
            self._arrival.clear()
            await self._arrival.wait()
        item, cost = self._items.popleft()
        return item, self.window.consume(cost)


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
