"""A ring buffer that stores recent events in compressed blocks.

Separate event objects would stay scattered over the heap for weeks, and prevent the free memory around them from being
returned to the operating system.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

import msgspec

from agent.process.event import Event

Packed = bytes | Event
"""An event encoded as MessagePack, or the plain event if it can't be encoded, as with text that is not UTF-8."""
BLOCK_EVENTS = 64


class _Block(NamedTuple):
    ids: str
    """The node ids of the block's events, joined by spaces. Lets a search skip the block without decompressing it."""
    content: bytes | list[Packed]

    @classmethod
    def of(cls, events: list[Packed]) -> _Block:
        ids = " ".join({str(_unpack(event).get("id")) for event in events})
        if all(isinstance(event, bytes) for event in events):
            return cls(ids, zlib.compress(msgspec.msgpack.encode(events)))
        return cls(ids, events)

    def events(self) -> list[Packed]:
        if isinstance(self.content, list):
            return self.content
        events: list[Packed] = msgspec.msgpack.decode(zlib.decompress(self.content))
        return events


class EventRing:
    """A ring buffer of the last `capacity` events. Reading returns copies."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._blocks = deque[_Block](maxlen=capacity // BLOCK_EVENTS + 1)
        """The full blocks, newest first."""
        self._newest: list[Packed] = []
        """Events that don't fill a block yet, oldest first."""

    def add(self, events: Iterable[Event]) -> None:
        for event in events:
            self._newest.append(_pack(event))
            if len(self._newest) == BLOCK_EVENTS:
                self._blocks.appendleft(_Block.of(self._newest))
                self._newest = []

    def add_earlier(self, events: Iterable[Event]) -> None:
        """Inserts events before all stored events."""
        later = self.last()
        self._blocks.clear()
        self._newest = []
        self.add(events)
        self.add(later)

    def last(self, count: int | None = None) -> Iterator[Event]:
        """Returns the last `count` events, or all, oldest first. The events are selected now and decoded lazily."""
        limit = None if count is None else max(0, count)
        newest_first = list(islice(self._newest_first(), limit))
        return map(_unpack, reversed(newest_first))

    def about(self, node_id: str) -> Iterator[Event]:
        """Yields the events about a node, newest first."""
        encoded_id = node_id.encode(errors="replace")
        # Searching the bytes avoids decoding most other events.
        candidates = (
            packed
            for packed in self._newest_first(node_id)
            if not isinstance(packed, bytes) or encoded_id in packed
        )
        return (event for event in map(_unpack, candidates) if event["id"] == node_id)

    def _newest_first(self, node_id: str = "") -> Iterator[Packed]:
        """Yields the packed events, newest first. With `node_id`, skips blocks that have no event about that node."""
        blocks = list(self._blocks)
        remaining = self._capacity - len(self._newest)
        yield from self._newest[::-1][: self._capacity]
        for block in blocks:
            if remaining > 0 and node_id in block.ids:
                yield from block.events()[::-1][:remaining]
            remaining -= BLOCK_EVENTS


def _pack(event: Event) -> Packed:
    try:
        # A copy, because the encoder's buffer is larger than its content.
        return bytes(memoryview(msgspec.msgpack.encode(event)))
    except (TypeError, ValueError, OverflowError):
        return event


def _unpack(packed: Packed) -> Event:
    if not isinstance(packed, bytes):
        return packed
    # Decoding with `type=Event` would drop the undeclared keys.
    event: Event = msgspec.msgpack.decode(packed)
    return event
