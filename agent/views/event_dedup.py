"""Drops events and log lines that an earlier stream has delivered. A new stream, even of another agent,
repeats the latest ones."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter, deque
from typing import TYPE_CHECKING

from agent.core.formatting import finite_number

if TYPE_CHECKING:
    from agent.core.api.events import Event

REMEMBERED_MAX = 10_000
SAME_EVENT_MS = 10_000
"""Greatest difference between the times of two agents for the same event, because each uses its own clock."""
REPORTED_BY_ALL = ("node.joined", "node.changed", "node.evicted", "lease.", "mesh.", "build.", "wire.")
"""Prefixes of event kinds that every node reports for itself."""


class SeenEvents:
    """Accepts each event once. If one stream has several equal events, that many are accepted."""

    def __init__(self) -> None:
        self._held: dict[tuple[str, ...], list[list[float]]] = {}
        """Times of accepted events and the last stream that had each, by identity; sorted by time."""
        self._order: deque[tuple[str, ...]] = deque()
        self._stream = 0

    def next_stream(self) -> None:
        """Begins another stream."""
        self._stream += 1

    def add(self, event: Event) -> bool:
        """Remembers an event. Returns True if it is new."""
        if event.get("kind") == "node.state_changed":
            # A node's own report of a change and a peer's report are the same event.
            event = {**event, "kind": "node.changed", "op_id": None}
        keys = ("kind", "id", "mesh", "from", "to", "op_id", "daemon", "target", "subject")
        key = tuple(str(event.get(name)) for name in keys)
        at_ms = finite_number(event.get("at_ms")) or 0.0
        apart_ms = SAME_EVENT_MS if key[0].startswith(REPORTED_BY_ALL) else 0
        times = self._held.setdefault(key, [])
        near = bisect_left(times, [at_ms - apart_ms])
        while near < len(times) and times[near][0] <= at_ms + apart_ms:
            held = times[near]
            if held[0] == at_ms or held[1] != self._stream:
                held[1] = self._stream
                return False
            near += 1
        insort(times, [at_ms, self._stream])
        self._order.append(key)
        if len(self._order) > REMEMBERED_MAX:
            oldest = self._order.popleft()
            del self._held[oldest][0]
            if not self._held[oldest]:
                del self._held[oldest]
        return True


class SeenLines:
    """Accepts each line of a log once, when the log is followed again over another connection."""

    def __init__(self) -> None:
        self._last: deque[tuple[float | None, str]] = deque(maxlen=REMEMBERED_MAX)
        self._again: Counter[tuple[float | None, str]] = Counter()

    def restart(self) -> None:
        """Begins another stream, which starts somewhere before the log's end."""
        self._again = Counter(self._last)

    def add(self, at_ms: float | None, line: str) -> bool:
        """Remembers a line. Returns True if it is new."""
        if self._again:
            if (at_ms, line) in self._again:
                self._again[at_ms, line] -= 1
                self._again += Counter()
                return False
            newest = finite_number(self._last[-1][0]) if self._last else None
            at = finite_number(at_ms)
            if at is not None and newest is not None and at < newest:
                return False
        self._last.append((at_ms, line))
        return True
