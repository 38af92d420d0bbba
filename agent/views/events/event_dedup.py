"""Removes duplicate events and log lines after a reconnection, because every new stream replays the latest ones."""

from bisect import bisect_left, insort
from collections import Counter, deque

from agent.text.formatting import finite_number
lazy from agent.protocol.api.events import Event

REMEMBERED_MAX = 10_000
SAME_EVENT_MS = 10_000
"""Maximum difference between two agents' timestamps for the same event. Each agent uses its own clock."""
REPORTED_BY_ALL = ("node.joined", "node.changed", "node.evicted", "lease.", "mesh.", "build.", "wire.")
"""Prefixes of the event kinds that every node records independently, with its own timestamp."""
_IDENTITY_KEYS = ("kind", "id", "mesh", "from", "to", "op_id", "daemon", "target", "subject")


class SeenEvents:
    """Detects events that were already received, such as those that a stream replays after a reconnection.

    If one stream delivers the same event with different timestamps, each counts as a new occurrence.
    """

    def __init__(self) -> None:
        self._occurrences: dict[tuple[str, ...], list[tuple[float, int]]] = {}
        """For each event identity, a sorted list of (timestamp, number of the last stream that delivered it)."""
        self._order: deque[tuple[str, ...]] = deque()
        self._stream = 0

    def next_stream(self) -> None:
        """Marks the start of a new stream, which may replay earlier events."""
        self._stream += 1

    def add(self, event: Event) -> bool:
        """Records an event. Returns True if it is new."""
        if event.get("kind") == "node.state_changed":
            # A node's own report of a change and a peer's report are the same event.
            event = {**event, "kind": "node.changed", "op_id": None}
        identity = tuple(str(event.get(name)) for name in _IDENTITY_KEYS)
        at_ms = finite_number(event.get("at_ms")) or 0.0
        tolerance_ms = SAME_EVENT_MS if str(event.get("kind")).startswith(REPORTED_BY_ALL) else 0

        occurrences = self._occurrences.setdefault(identity, [])
        for index in range(bisect_left(occurrences, (at_ms - tolerance_ms,)), len(occurrences)):
            seen_ms, stream = occurrences[index]
            if seen_ms > at_ms + tolerance_ms:
                break
            if seen_ms == at_ms or stream != self._stream:
                # Each earlier occurrence accounts for only one similar event of this stream.
                occurrences[index] = (seen_ms, self._stream)
                return False

        insort(occurrences, (at_ms, self._stream))
        self._order.append(identity)
        if len(self._order) > REMEMBERED_MAX:
            oldest = self._order.popleft()
            del self._occurrences[oldest][0]
            if not self._occurrences[oldest]:
                del self._occurrences[oldest]
        return True


class SeenLines:
    """Detects the log lines that are replayed when a followed log reconnects."""

    def __init__(self) -> None:
        self._recent: deque[tuple[float | None, str]] = deque(maxlen=REMEMBERED_MAX)
        self._expected_repeats: Counter[tuple[float | None, str]] = Counter()
        self._oldest_ms: float | None = None
        """Time of the oldest remembered line, until the new stream has reached the remembered lines."""

    def restart(self) -> None:
        """Marks the start of a new stream, which may replay earlier lines."""
        self._expected_repeats = Counter(self._recent)
        self._oldest_ms = next((finite_number(at_ms) for at_ms, _ in self._recent if at_ms is not None), None)

    def add(self, at_ms: float | None, line: str) -> bool:
        """Remembers a line. Returns True if it is new.

        A new line may be older than the last one, because some of the files in a merged log have only whole seconds.
        """
        if self._expected_repeats and self._expected_repeats.get((at_ms, line)):
            self._expected_repeats[at_ms, line] -= 1
            if at_ms is not None:
                self._oldest_ms = None
            return False
        if self._oldest_ms is not None:
            line_ms = finite_number(at_ms)
            if line_ms is not None and line_ms < self._oldest_ms:
                return False
        self._recent.append((at_ms, line))
        return True
