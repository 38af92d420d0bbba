"""Packs the uptime summaries of a check's completed days into bytes, for long-term storage. No I/O.

An archive is limited by its number of days and not by their age, so that a wrong clock can't erase it."""

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from agent.protocol.lists.checks import RETENTION_DAYS

_RECORD = struct.Struct(">IfIII")
"""Big-endian, so that packed records sort by day and then by weight."""
_DAY_BYTES = 4


class ArchivedDay(NamedTuple):
    """A check's uptime during one UTC day: a `Summary` without the response time."""

    number: int
    weight: float
    up_ms: int
    partial_ms: int
    down_ms: int


def pack(days: Iterable[ArchivedDay]) -> bytes:
    """Encodes daily uptime summaries, which must be in ascending order, as bytes."""
    return b"".join(_RECORD.pack(*day) for day in days)


def unpack(archive: bytes) -> Iterator[ArchivedDay]:
    return (ArchivedDay(*_RECORD.unpack(record)) for record in _records(archive))


def days_between(archive: bytes, first: int, last: int) -> Iterator[ArchivedDay]:
    """Yields the daily uptime summaries in `archive` from the day number `first` to `last`."""
    start, end = (_offset_of(archive, max(0, day).to_bytes(_DAY_BYTES)) for day in (first, last + 1))
    return unpack(archive[start:end])


def merge(archive: bytes, other: bytes) -> bytes:
    """Merges two archives of daily uptime summaries, and keeps the newest RETENTION_DAYS days.

    If both have the same day, the summary that is based on more observations wins. All checks archive a day at the same
    moment, so this has to be fast: the days before the start of `other` are copied without a comparison.
    """
    is_damaged = len(other) % _RECORD.size != 0
    if is_damaged or archive.endswith(other):
        return archive
    earlier = archive[: _offset_of(archive, other[:_DAY_BYTES])]
    overlap = archive[len(earlier) :]
    if overlap:
        by_day = {record[:_DAY_BYTES]: record for record in sorted(_records(overlap + other))}
        other = b"".join(by_day.values())
    return (earlier + other)[-RETENTION_DAYS * _RECORD.size :]


def _offset_of(archive: bytes, day: bytes) -> int:
    """Returns the offset of the first record that isn't earlier than the packed day number `day`."""
    offsets = range(0, len(archive), _RECORD.size)
    return _RECORD.size * bisect_left(offsets, day, key=lambda at: archive[at : at + _DAY_BYTES])


def _records(archive: bytes) -> list[bytes]:
    size = _RECORD.size
    return [archive[end - size : end] for end in range(size, len(archive) + 1, size)]
