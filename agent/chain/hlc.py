"""The hybrid logical clock (HLC), which orders the records of many nodes: wall-clock milliseconds, then a
counter.

A stamp says when a record was made. It stays within 30 s of the wall clock of the node that made it: a stamp
further ahead moves no clock, whoever sent it.

Wall clocks can be wrong by hours, and a later decision has to count all the same. So a record can carry a
second stamp, `after`, which puts it behind records that its node knew and that have later dates. Pure: the wall
clock is an argument.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from discovery.errors import RemoteError

FUTURE_MAX_MS = 30_000
NUMBER_MAX = 2**53


class Stamp(NamedTuple):
    """A moment by the clock of one node."""

    wall_ms: int
    counter: int


class Position(NamedTuple):
    """The place of a record in the order that all nodes share. `number` is the number of the record in the feed
    of its writer. It decides only when a clock was set back and a node made the same stamp twice."""

    wall_ms: int
    counter: int
    node: int
    number: int

    @property
    def stamp(self) -> Stamp:
        return Stamp(self.wall_ms, self.counter)


ORIGIN = Stamp(0, 0)
BEGINNING = Position(0, 0, 0, 0)
"""The position before every record."""


def is_too_far_ahead(wall_ms: int, now_ms: int) -> bool:
    """Returns True if a time is further in the future than clocks of one mesh may differ."""
    return wall_ms > now_ms + FUTURE_MAX_MS


def next_stamp(last: Stamp, now_ms: int) -> Stamp:
    """Returns the stamp for a record that is committed now. A `last` stamp that is too far ahead is ignored, so
    a clock that was set back by more than that starts anew."""
    if now_ms > last.wall_ms or is_too_far_ahead(last.wall_ms, now_ms):
        return Stamp(now_ms, 0)
    return Stamp(last.wall_ms, last.counter + 1)


def newest_stamp(last: Stamp, seen: Stamp, now_ms: int) -> Stamp:
    """Returns the newest stamp known after the stamp of another node was seen."""
    return last if is_too_far_ahead(seen.wall_ms, now_ms) else max(last, seen)


def parse_stamp(value: Any) -> Stamp:
    """Returns the stamp in a record's body, which is `[wall_ms, counter]`. Raises RemoteError if the value is
    no stamp."""
    match value:
        case [int(wall_ms), int(counter)] if 0 <= wall_ms < NUMBER_MAX and 0 <= counter < NUMBER_MAX:
            return Stamp(wall_ms, counter)
    raise RemoteError("not a hybrid clock timestamp")


def order_stamp(body: Mapping[str, Any]) -> Stamp:
    """Returns the stamp that decides the order of a record: `hlc`, or `after` if that is later. Raises
    RemoteError if the body has no stamp."""
    stamp = parse_stamp(body.get("hlc"))
    match body.get("after"):
        case [int(wall_ms), int(counter)] if 0 <= wall_ms < NUMBER_MAX and 0 <= counter < 2 * NUMBER_MAX:
            return max(stamp, Stamp(wall_ms, counter))
    return stamp


def stamp_after(position: Position) -> Stamp:
    """Returns the first stamp behind a record. There is always one, whatever date a node gives its record."""
    return Stamp(position.wall_ms, position.counter + 1)


class HybridClock:
    """The hybrid clock of one node. It forgets nothing while the process runs. A new process feeds it the
    stamps of the node's own chain with `observe`."""

    def __init__(self, last: Stamp = ORIGIN) -> None:
        self.last = last

    def issue(self, now_ms: int) -> Stamp:
        """Returns a stamp later than every stamp issued or observed before."""
        self.last = next_stamp(self.last, now_ms)
        return self.last

    def observe(self, seen: Stamp, now_ms: int) -> None:
        self.last = newest_stamp(self.last, seen, now_ms)
