"""Broadcast queue, like memberlist's TransmitLimitedQueue.

Each message is sent a limited number of times. Messages with the fewest transmissions go first.
"""

import logging
from collections.abc import Hashable

from discovery.swim.delegate import AgingNote

logger = logging.getLogger(__name__)

_LENGTH_MAX = 4_096
_MESSAGES_PER_PACKET_MAX = 32
_MISSES_MAX = 4
"""Number of oversized messages that may be skipped before a packet counts as full."""
_MIN_FREE_BYTES = 40


class Broadcasts:
    """The queue of messages to spread by gossip. A new message replaces a queued one with the same subject.

    Messages are grouped by how often they have been sent, so `take` finds the least sent ones without a full scan.
    """

    __slots__ = ("_by_count", "_sent_count")

    def __init__(self) -> None:
        self._by_count: list[dict[Hashable, bytes | AgingNote]] = [{}]
        self._sent_count: dict[Hashable, int] = {}

    def __len__(self) -> int:
        return len(self._sent_count)

    def put(self, subject: Hashable, message: bytes | AgingNote) -> bool:
        """Queues a message; returns False if the same message is already queued.

        A full queue drops one of the messages sent most often.
        """
        times_sent = self._sent_count.get(subject)
        if times_sent is not None:
            if self._by_count[times_sent][subject] == message:
                return False
            del self._by_count[times_sent][subject]
        elif len(self._sent_count) >= _LENGTH_MAX:
            logger.debug("broadcast queue is full: dropping a message")
            tier = next(tier for tier in reversed(self._by_count) if tier)
            victim = next(iter(tier))
            del tier[victim], self._sent_count[victim]
        self._sent_count[subject] = 0
        self._by_count[0][subject] = message
        return True

    def drop(self, subject: Hashable) -> None:
        """Removes the queued message about `subject`, if there is one."""
        times_sent = self._sent_count.pop(subject, None)
        if times_sent is not None:
            del self._by_count[times_sent][subject]

    def take(self, free_bytes: int, limit: int, now: float = 0.0) -> list[bytes]:
        """Returns the messages to piggyback on one packet, and counts one transmission for each.

        The messages fit into `free_bytes` bytes. A message leaves the queue after `limit` transmissions. Notes are
        encoded with their age at `now`.
        """
        if not self._sent_count:
            return []

        chosen = self._select(free_bytes)
        for times_sent, subject, message in chosen:
            del self._by_count[times_sent][subject]
            if times_sent + 1 >= limit:
                del self._sent_count[subject]
                continue
            if times_sent + 1 == len(self._by_count):
                self._by_count.append({})
            self._by_count[times_sent + 1][subject] = message
            self._sent_count[subject] = times_sent + 1
        return [
            message.encode(now) if isinstance(message, AgingNote) else message for _, _, message in chosen
        ]

    def _select(self, free_bytes: int) -> list[tuple[int, Hashable, bytes | AgingNote]]:
        """Returns (transmissions, subject, message) for each message that fits: least sent first, then newest first."""
        chosen: list[tuple[int, Hashable, bytes | AgingNote]] = []
        misses = 0
        for times_sent, tier in enumerate(self._by_count):
            for subject in reversed(tier):
                message = tier[subject]
                if len(message) <= free_bytes:
                    free_bytes -= len(message)
                    chosen.append((times_sent, subject, message))
                else:
                    misses += 1
                if (
                    misses > _MISSES_MAX
                    or free_bytes < _MIN_FREE_BYTES
                    or len(chosen) >= _MESSAGES_PER_PACKET_MAX
                ):
                    return chosen
        return chosen

    def clear(self) -> None:
        self._by_count = [{}]
        self._sent_count.clear()
