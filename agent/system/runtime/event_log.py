"""The event log of a node, which `qd events` and the console display.

Each event is stored in a ring buffer, passed to subscribers, and written to stderr. All documented keys are always
present, and null if they don't apply. A slow subscriber or a stalled reader of stderr never blocks the node: the events
that they miss are counted and reported.
"""

import asyncio
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from itertools import islice
from typing import BinaryIO, cast

import msgspec

from agent.system.runtime.event import Event as Event
from agent.system.runtime.event import blank_event
from discovery.text import clean
lazy from discovery.identity import id_text

RING_EVENTS = 4096
BACKLOG_EVENTS = 1024
BACKLOG_LINES = 4096
CLOSE_TIMEOUT_S = 0.5
KEYS = ("at_ms", "kind", "node", "id", "mesh", "from", "to", "source", "reason", "op_id", "by")


def wall_ms() -> int:
    """Returns the Unix time in milliseconds. Use it for the time of events, not to measure durations."""
    return time.time_ns() // 1_000_000


def text_line(event: Event) -> str:
    """Formats an event as one line: time, kind, node (or else mesh), change, operator, other fields, and reason."""
    at_ms = event["at_ms"]
    clock = time.strftime("%H:%M:%S", time.localtime(at_ms / 1000))
    pieces = [f"{clock}.{at_ms % 1000:03d}", event["kind"], event["node"] or event["mesh"]]
    if event["to"] is not None:
        pieces.append(f"{event['from'] or '–'} → {event['to']}")
    elif event["from"] is not None:
        pieces.append(f"was {event['from']}")
    origin = {"source": event["source"], "op_id": event["op_id"], "by": event["by"]}
    pieces += [f"{key}={value}" for key, value in origin.items() if value not in (None, [], ())]
    pieces += [f"{key}={value}" for key, value in event.items() if key not in KEYS and value is not None]
    if event["reason"]:
        pieces.append(f"({event['reason']})")
    return clean(" ".join(str(word) for word in pieces))


class EventLog:
    """Stores a node's recent events, and passes new events to subscribers and to the log.

    `writer` receives each event as one line in the format `form`, which is `json` or `text`. `mask` returns a copy of
    the event without secrets for that line.
    """

    def __init__(
        self,
        name: str,
        node: int,
        mesh: str,
        *,
        clock_ms: Callable[[], int] = wall_ms,
        form: str = "text",
        writer: Callable[[bytes], None] | None = None,
        ring: int = RING_EVENTS,
        mask: Callable[[Event], Event] = lambda event: event.copy(),
    ) -> None:
        self._name = name
        self._id = id_text(node)
        self._mesh = mesh
        self._clock_ms = clock_ms
        self._form = form
        self._writer = writer
        self._mask = mask
        self._ring = deque[Event](maxlen=ring)
        self._subscribers: list[Subscription] = []
        self.total = 0
        """Count of all events since the start."""

    def emit(self, kind: str, **fields: object) -> Event:
        """Records an event with the current time, and returns it.

        Pass `from_` for the key `from`. `node`, `id` and `mesh` default to this node's values.
        """
        event = self._build_event(kind, fields)
        self._ring.append(event)
        self.total += 1
        for subscriber in self._subscribers:
            subscriber.offer(event)
        if self._writer is not None:
            self._writer(self._format_line(event))
        return event

    def log(self, kind: str, **fields: object) -> None:
        """Writes a line to the local log only. Any thread may call this. `stack` holds the lines of a stack trace."""
        if self._writer is not None:
            self._writer(self._format_line(self._build_event(kind, fields)))

    def _build_event(self, kind: str, fields: dict[str, object]) -> Event:
        event = blank_event(self._clock_ms(), kind)
        event.update({"node": self._name, "id": self._id, "mesh": self._mesh})
        if "from_" in fields:
            fields["from"] = fields.pop("from_")
        # Each kind of event may add its own keys, which a TypedDict can't express.
        return cast(Event, {**event, **fields})

    def restore(self, events: list[Event]) -> None:
        """Inserts the previous process's events before the current events, without notifying subscribers."""
        self._ring = deque([*events, *self._ring], self._ring.maxlen)

    def recent(self, limit: int | None = None) -> Iterator[Event]:
        """Yields the last `limit` events, or all stored events if `limit` is None, oldest first."""
        start = 0 if limit is None else max(0, len(self._ring) - limit)
        return iter(list(islice(self._ring, start, None)))  # a copy, because the caller may emit events

    def about(
        self, node_id: str, limit: int, only: tuple[str, ...] = ("",), exclude: tuple[str, ...] = ()
    ) -> list[Event]:
        """Returns the last `limit` events about a node, oldest first.

        `node_id` is 16 hex digits. An event's kind must start with a prefix in `only`, and with no prefix in `exclude`.
        """
        matching = (
            event
            for event in reversed(self._ring)
            if event["id"] == node_id
            and event["kind"].startswith(only)
            and not event["kind"].startswith(exclude)
        )
        return list(islice(matching, max(0, limit)))[::-1]

    def subscribe(self, recent: int = 0, backlog: int = BACKLOG_EVENTS) -> Subscription:
        """Returns a subscription that delivers the last `recent` events and then each new event, without duplicates."""
        subscription = Subscription(self, backlog)
        for event in self.recent(recent):
            subscription.offer(event)
        self._subscribers.append(subscription)
        return subscription

    def _format_line(self, event: Event) -> bytes:
        event = self._mask(event)
        if self._form == "json":
            return msgspec.json.encode(event, enc_hook=str) + b"\n"
        stack = event.pop("stack", ())
        text = "\n    ".join([text_line(event), *stack])
        return (text + "\n").encode("utf-8", "replace")

    def lost_event(self, count: int) -> Event:
        """Builds the `events.lost` event that reports dropped events to a slow subscriber. It is not stored."""
        reason = f"{count} events not shown: this reader was too slow"
        return self._build_event("events.lost", {"reason": reason, "count": count})

    def forget(self, subscription: Subscription) -> None:
        """Unregisters a subscription. Only `Subscription.close` should call this."""
        if subscription in self._subscribers:
            self._subscribers.remove(subscription)


class Subscription:
    """An async iterator over new events. Close it after use, or use it as a context manager.

    At most `backlog` events are queued. Beyond that the oldest are dropped, and an `events.lost` event reports how
    many.
    """

    def __init__(self, log: EventLog, backlog: int) -> None:
        self._log = log
        self._queue: deque[Event] = deque()
        self._backlog = backlog
        self._lost_count = 0
        self._wake: asyncio.Future[None] | None = None
        self._is_closed = False

    def offer(self, event: Event) -> None:
        """Queues an event without blocking. Drops the oldest event if the queue is full."""
        if len(self._queue) >= self._backlog:
            self._queue.popleft()
            self._lost_count += 1
        self._queue.append(event)
        self._wake_reader()

    def take(self) -> list[Event]:
        """Removes and returns the queued events, oldest first. An `events.lost` event comes first if any were dropped."""
        events = [self._log.lost_event(self._lost_count)] if self._lost_count else []
        events += self._queue
        self._queue.clear()
        self._lost_count = 0
        return events

    async def ready(self) -> bool:
        """Waits until an event is queued. Returns False if the subscription is closed and empty."""
        while not self._queue and not self._is_closed:
            self._wake = asyncio.get_running_loop().create_future()
            await self._wake
        return bool(self._queue)

    async def __aiter__(self) -> AsyncIterator[Event]:
        try:
            while await self.ready():
                for event in self.take():
                    yield event
        finally:
            self.close()

    def close(self) -> None:
        """Unsubscribes, and wakes a waiting reader. Safe to call more than once."""
        self._is_closed = True
        self._log.forget(self)
        self._wake_reader()

    def __enter__(self) -> Subscription:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _wake_reader(self) -> None:
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)


class LineWriter:
    """Writes lines to a stream from a background thread, so that a full pipe can't block the node.

    At most `backlog` lines are queued. Further lines are dropped and counted in `dropped`, as are all lines after a
    write error.
    """

    def __init__(self, stream: BinaryIO | None = None, backlog: int = BACKLOG_LINES) -> None:
        self._stream = stream
        self._backlog = backlog
        self._lines: deque[bytes] = deque()
        self._condition = threading.Condition()
        self._thread: threading.Thread | None = None
        self._is_closed = False
        self._is_broken = False
        self.dropped = 0

    def __call__(self, line: bytes) -> None:
        """Queues one line, with its newline."""
        with self._condition:
            if self._is_closed or self._is_broken or len(self._lines) >= self._backlog:
                self.dropped += 1
                return
            self._lines.append(line)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="log", daemon=True)
                self._thread.start()
            self._condition.notify()

    def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Stops accepting lines, and waits up to `timeout_s` for the queued lines to be written."""
        with self._condition:
            self._is_closed = True
            self._condition.notify()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _run(self) -> None:
        stream = self._stream or sys.stderr.buffer
        while True:
            with self._condition:
                while not self._lines and not self._is_closed:
                    self._condition.wait()
                if not self._lines:
                    return
                chunk = b"".join(self._lines)
                self._lines.clear()
            try:
                stream.write(chunk)
                stream.flush()
            except OSError, ValueError:
                with self._condition:
                    self._is_broken = True
                    self._lines.clear()
                return
