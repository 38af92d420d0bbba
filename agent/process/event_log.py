"""Event log of a node: the events that `qd events`, the console and the log show.

Every event is one object, the same for all readers: it is kept in a ring, passed to subscribers, and written to stderr. All
documented keys are always present, null if they don't apply. A slow subscriber or a stalled reader of stderr never blocks
the node: the events they miss are counted and reported.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
import unicodedata
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from itertools import islice
from typing import BinaryIO, cast

import msgspec

from agent.process.event import Event as Event
from agent.process.event import blank_event
from agent.process.event_ring import EventRing
from agent.process.host_text import host_text

RING_EVENTS = 4096
BACKLOG_EVENTS = 1024
BACKLOG_LINES = 4096
CLOSE_TIMEOUT_S = 0.5
KEYS = ("at_ms", "kind", "node", "id", "mesh", "from", "to", "source", "reason", "op_id", "by")


def wall_ms() -> int:
    """Returns the Unix time in milliseconds. Use it for the time of events, not to measure durations."""
    return time.time_ns() // 1_000_000


def without_controls(text: str) -> str:
    """Returns `text` without characters that could control a terminal or reverse a line: control and format characters, line
    separators. A byte that is not UTF-8 becomes `\\xe9`."""
    if text.isascii() and text.isprintable():
        return text
    return "".join(c for c in host_text(text) if unicodedata.category(c) not in ("Cc", "Cf", "Zl", "Zp"))


def text_line(event: Event) -> str:
    """Formats an event as one line: time, kind, node, change, operator, other fields, and reason."""
    at = event["at_ms"]
    clock = time.strftime("%H:%M:%S", time.localtime(at / 1000))
    words = [f"{clock}.{at % 1000:03d}", event["kind"], event["node"]]
    if event["to"] is not None:
        words.append(f"{event['from'] or '–'} → {event['to']}")
    elif event["from"] is not None:
        words.append(f"was {event['from']}")
    origin = {"source": event["source"], "op_id": event["op_id"], "by": event["by"]}
    words += [f"{key}={value}" for key, value in origin.items() if value not in (None, [], ())]
    words += [f"{key}={value}" for key, value in event.items() if key not in KEYS and value is not None]
    if event["reason"]:
        words.append(f"({event['reason']})")
    return without_controls(" ".join(str(word) for word in words))


class EventLog:
    """Events of one node, oldest first. `writer` gets each event as a line of bytes; `form` is json or text.
    `mask` removes secrets from the copy of an event that `writer` gets."""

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
        from discovery.identity import id_text  # loads cryptography, which the SDK doesn't need

        self._name, self._id, self._mesh = name, id_text(node), mesh
        self._clock_ms = clock_ms
        self._form = form
        self._writer = writer
        self._mask = mask
        self._ring = EventRing(ring)
        self._subscribers: list[Subscription] = []
        self.total = 0
        """Count of all events since the start."""

    def emit(self, kind: str, **fields: object) -> Event:
        """Records an event now and returns it. Use `from_` for the key `from`. `node`, `id` and `mesh` are those of this
        node unless given; other keys are kept as they are."""
        event = self._event(kind, fields)
        self._ring.add([event])
        self.total += 1
        for subscriber in self._subscribers:
            subscriber.offer(event)
        if self._writer is not None:
            self._writer(self._line(event))
        return event

    def log(self, kind: str, **fields: object) -> None:
        """Writes a line to the local log only. Any thread may call this. `stack` holds the lines of a stack trace."""
        if self._writer is not None:
            self._writer(self._line(self._event(kind, fields)))

    def _event(self, kind: str, fields: dict[str, object]) -> Event:
        event = blank_event(self._clock_ms(), kind)
        event.update({"node": self._name, "id": self._id, "mesh": self._mesh})
        if "from_" in fields:
            fields["from"] = fields.pop("from_")
        # Each kind of event may add its own keys, which a TypedDict can't express.
        return cast(Event, {**event, **fields})

    def restore(self, events: list[Event]) -> None:
        """Puts the events of this node's last process first. They are not published again."""
        self._ring.add_earlier(events)

    def recent(self, limit: int | None = None) -> Iterator[Event]:
        """Yields the last `limit` events of the ring, oldest first; all of them without a limit."""
        return self._ring.last(limit)

    def about(
        self, node_id: str, limit: int, only: tuple[str, ...] = ("",), exclude: tuple[str, ...] = ()
    ) -> list[Event]:
        """Returns the last `limit` events about the node with this id (16 hex digits), oldest first. Their kinds start with
        one of `only`, and with none of `exclude`."""
        found = (
            event
            for event in self._ring.about(node_id)
            if event["kind"].startswith(only) and not event["kind"].startswith(exclude)
        )
        return list(islice(found, max(0, limit)))[::-1]

    def subscribe(self, recent: int = 0, backlog: int = BACKLOG_EVENTS) -> Subscription:
        """Subscribes to the last `recent` events and all later ones: none comes twice, and lost ones are reported."""
        subscription = Subscription(self, backlog)
        for event in self.recent(recent):
            subscription.offer(event)
        self._subscribers.append(subscription)
        return subscription

    def _line(self, event: Event) -> bytes:
        event = self._mask(event)
        if self._form == "json":
            return msgspec.json.encode(event, enc_hook=str) + b"\n"
        stack = event.pop("stack", ())
        text = "\n    ".join([text_line(event), *stack])
        return (text + "\n").encode("utf-8", "replace")

    def lost_event(self, count: int) -> Event:
        """Returns the event that a subscription gets in place of lost ones; it is not stored."""
        reason = f"{count} events not shown: this reader was too slow"
        return self._event("events.lost", {"reason": reason, "count": count})

    def forget(self, subscription: Subscription) -> None:
        """Removes a subscription; call `Subscription.close` instead."""
        if subscription in self._subscribers:
            self._subscribers.remove(subscription)


class Subscription:
    """One reader of an event log: iterate over it, and `close()` it (or leave its `with` block) at the end.

    At most `backlog` events wait; beyond that the oldest are dropped, and an event `events.lost` reports their number."""

    def __init__(self, log: EventLog, backlog: int) -> None:
        self._log = log
        self._waiting: deque[Event] = deque()
        self._backlog = backlog
        self._lost = 0
        self._wake: asyncio.Future[None] | None = None
        self._closed = False

    def offer(self, event: Event) -> None:
        """Queues an event of the log; never blocks."""
        if len(self._waiting) >= self._backlog:
            self._waiting.popleft()
            self._lost += 1
        self._waiting.append(event)
        self._wake_reader()

    def take(self) -> list[Event]:
        """Returns the waiting events, oldest first, after an event about lost ones if there are any."""
        events = [self._log.lost_event(self._lost)] if self._lost else []
        events += self._waiting
        self._waiting.clear()
        self._lost = 0
        return events

    async def ready(self) -> bool:
        """Waits until `take` returns something; returns False if the subscription is closed."""
        while not self._waiting and not self._closed:
            self._wake = asyncio.get_running_loop().create_future()
            await self._wake
        return bool(self._waiting)

    async def __aiter__(self) -> AsyncIterator[Event]:
        try:
            while await self.ready():
                for event in self.take():
                    yield event
        finally:
            self.close()

    def close(self) -> None:
        """Ends the subscription, and its reader if it waits. May be called twice."""
        self._closed = True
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
    """Writes lines to a stream in its own thread, so that a full pipe blocks the log and not the node.

    At most `backlog` lines wait; further ones are dropped and counted in `dropped`. A broken stream is not used again."""

    def __init__(self, stream: BinaryIO | None = None, backlog: int = BACKLOG_LINES) -> None:
        self._stream = stream
        self._backlog = backlog
        self._lines: deque[bytes] = deque()
        self._filled = threading.Condition()
        self._thread: threading.Thread | None = None
        self._closed = self._broken = False
        self.dropped = 0

    def __call__(self, line: bytes) -> None:
        """Queues one line, with its newline."""
        with self._filled:
            if self._closed or self._broken or len(self._lines) >= self._backlog:
                self.dropped += 1
                return
            self._lines.append(line)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="log", daemon=True)
                self._thread.start()
            self._filled.notify()

    def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Writes the queued lines, for at most `timeout_s`."""
        with self._filled:
            self._closed = True
            self._filled.notify()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _run(self) -> None:
        stream = self._stream or sys.stderr.buffer
        while True:
            with self._filled:
                while not self._lines and not self._closed:
                    self._filled.wait()
                if not self._lines:
                    return
                chunk = b"".join(self._lines)
                self._lines.clear()
            try:
                stream.write(chunk)
                stream.flush()
            except (OSError, ValueError):
                with self._filled:
                    self._broken = True
                    self._lines.clear()
                return
