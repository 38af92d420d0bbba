"""The newest events, kept encoded. An event takes about 250 bytes so, and 800 as objects."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import msgspec

Event = dict[str, Any]


class EventRing:
    """Keeps the last `most` events. Readers get copies, as they would from another node."""

    def __init__(self, most: int) -> None:
        self._kept = deque[bytes | Event](maxlen=most)

    def add(self, events: Iterable[Event]) -> None:
        self._kept.extend(map(_pack, events))

    def add_earlier(self, events: Iterable[Event]) -> None:
        self._kept = deque([*map(_pack, events), *self._kept], self._kept.maxlen)

    def last(self, count: int | None = None) -> Iterator[Event]:
        """Yields the last `count` events as of now, or all, oldest first. Each is decoded when its turn comes."""
        return map(
            _unpack, list(islice(reversed(self._kept), None if count is None else max(0, count)))[::-1]
        )

    def about(self, node_id: str) -> Iterator[Event]:
        """Yields the events whose `id` is this one, newest first."""
        mark = node_id.encode(errors="replace")
        likely = [kept for kept in reversed(self._kept) if not isinstance(kept, bytes) or mark in kept]
        return (event for event in map(_unpack, likely) if event["id"] == node_id)


def _pack(event: Event) -> bytes | Event:
    """Returns the event itself if it has a value that MessagePack lacks, such as a name that is not UTF-8."""
    try:
        # A copy, because the encoder's buffer is larger than its content.
        return bytes(memoryview(msgspec.msgpack.encode(event)))
    except (TypeError, ValueError, OverflowError):
        return event


def _unpack(kept: bytes | Event) -> Event:
    return msgspec.msgpack.decode(kept, type=Event) if isinstance(kept, bytes) else kept
