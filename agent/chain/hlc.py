"""The hybrid logical clock (HLC), which orders the records of all nodes. Pure.

A stamp consists of wall-clock milliseconds and a counter. It stays within 30 s of the wall clock of the node that
issued it, because received stamps that are further ahead are ignored.

Wall clocks can be wrong by hours, but a later decision must still override an earlier one. A record can therefore
carry a second stamp, `after`, which sorts it after future-dated records that its node had already received.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from discovery.errors import RemoteError

FUTURE_MAX_MS = 30_000
NUMBER_MAX = 2**53


class Stamp(NamedTuple):
    """A timestamp of one node's hybrid logical clock."""

    wall_ms: int
    counter: int


class Position(NamedTuple):
    """The sort key of a record in the total order that all nodes share.

    `number` is the record's sequence number among the records of `node`. It only breaks the tie if that node issued the
    same timestamp twice, because its clock was set back.
    """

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
    """Returns True if `wall_ms` is ahead of `now_ms` by more than the allowed clock skew."""
    return wall_ms > now_ms + FUTURE_MAX_MS


def next_stamp(last: Stamp, now_ms: int) -> Stamp:
    """Returns the stamp for a record that is committed now.

    `last` is ignored if it is more than FUTURE_MAX_MS ahead, which happens after the wall clock was set back.
    """
    if now_ms > last.wall_ms or is_too_far_ahead(last.wall_ms, now_ms):
        return Stamp(now_ms, 0)
    return Stamp(last.wall_ms, last.counter + 1)


def newest_stamp(last: Stamp, seen: Stamp, now_ms: int) -> Stamp:
    """Returns the later of `last` and another node's stamp `seen`, ignoring `seen` if it is too far in the future."""
    return last if is_too_far_ahead(seen.wall_ms, now_ms) else max(last, seen)


def parse_stamp(value: Any) -> Stamp:
    """Parses `[wall_ms, counter]` from a record's body. Raises RemoteError if the value is invalid."""
    match value:
        case [int(wall_ms), int(counter)] if 0 <= wall_ms < NUMBER_MAX and 0 <= counter < NUMBER_MAX:
            return Stamp(wall_ms, counter)
    raise RemoteError("not a hybrid clock timestamp")


def order_stamp(body: Mapping[str, Any]) -> Stamp:
    """Returns the stamp that decides the order of a record: `hlc`, or `after` if that is later.

    Raises RemoteError if the body has no stamp.
    """
    stamp = parse_stamp(body.get("hlc"))
    match body.get("after"):
        case [int(wall_ms), int(counter)] if 0 <= wall_ms < NUMBER_MAX and 0 <= counter < 2 * NUMBER_MAX:
            return max(stamp, Stamp(wall_ms, counter))
    return stamp


def stamp_after(position: Position) -> Stamp:
    """Returns the smallest stamp that sorts after `position`. One exists however far ahead a record is dated."""
    return Stamp(position.wall_ms, position.counter + 1)


class HybridClock:
    """The hybrid logical clock of one node.

    Its state is only in memory, so a new process restores it by passing the stamps of stored records to `observe`.
    """

    def __init__(self, last: Stamp = ORIGIN) -> None:
        self.last = last

    def issue(self, now_ms: int) -> Stamp:
        """Returns a stamp later than every stamp issued or observed before."""
        self.last = next_stamp(self.last, now_ms)
        return self.last

    def observe(self, seen: Stamp, now_ms: int) -> None:
        """Advances the clock to the stamp of an existing record, unless that stamp is too far in the future."""
        self.last = newest_stamp(self.last, seen, now_ms)
