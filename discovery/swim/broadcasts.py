"""Broadcast queue, as memberlist's TransmitLimitedQueue: each message is sent a limited number of times, the least sent
first."""

from __future__ import annotations

from collections.abc import Hashable

from discovery.swim.delegate import AgingNote

_LENGTH_MAX = 4_096


class Broadcasts:
    """Encoded messages by subject. A newer message about the same subject replaces the older one.

    There is one dict for each number of transmissions, so that `take` costs only what it returns.
    """

    __slots__ = ("_by_count", "_sent_count")

    def __init__(self) -> None:
        self._by_count: list[dict[Hashable, bytes | AgingNote]] = [{}]
        self._sent_count: dict[Hashable, int] = {}

    def __len__(self) -> int:
        return len(self._sent_count)

    def put(self, subject: Hashable, message: bytes | AgingNote) -> bool:
        """Queues a message; returns False if the same message is already queued. A full queue drops one of the messages
        sent most often."""
        times_sent = self._sent_count.get(subject)
        if times_sent is not None:
            if self._by_count[times_sent][subject] == message:
                return False
            del self._by_count[times_sent][subject]
        elif len(self._sent_count) >= _LENGTH_MAX:
            row = next(row for row in reversed(self._by_count) if row)
            victim = next(iter(row))
            del row[victim], self._sent_count[victim]
        self._sent_count[subject] = 0
        self._by_count[0][subject] = message
        return True

    def drop(self, subject: Hashable) -> None:
        """Removes the message about a subject, because something newer made it useless."""
        times_sent = self._sent_count.pop(subject, None)
        if times_sent is not None:
            del self._by_count[times_sent][subject]

    def take(self, room: int, limit: int, now: float = 0.0) -> list[bytes]:
        """Returns messages that fit into `room` bytes, the least sent first and the newest first among those. Each
        counts as sent once more, and is dropped at `limit`. Notes get their age as of `now`."""
        if not self._sent_count:
            return []
        chosen: list[tuple[int, Hashable, bytes | AgingNote]] = []
        misses = 0
        for times_sent, row in enumerate(self._by_count):
            for subject in reversed(row):
                message = row[subject]
                if len(message) <= room:
                    room -= len(message)
                    chosen.append((times_sent, subject, message))
                else:
                    misses += 1
                if misses > 4 or room < 40 or len(chosen) >= 32:
                    break
            if misses > 4 or room < 40 or len(chosen) >= 32:
                break
        for times_sent, subject, message in chosen:
            del self._by_count[times_sent][subject]
            if times_sent + 1 >= limit:
                del self._sent_count[subject]
                continue
            if times_sent + 1 == len(self._by_count):
                self._by_count.append({})
            self._by_count[times_sent + 1][subject] = message
            self._sent_count[subject] = times_sent + 1
        return [m.encode(now) if isinstance(m, AgingNote) else m for _, _, m in chosen]

    def clear(self) -> None:
        self._by_count = [{}]
        self._sent_count.clear()
