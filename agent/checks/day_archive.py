"""Packs the uptime summaries of a check's completed days into bytes, for long-term storage. No I/O.

An archive is limited by its number of days and not by their age, so that a wrong clock can't erase it."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from agent.core.lists.checks import RETENTION_DAYS

_RECORD = struct.Struct(">IfIII")
"""Big-endian, so that packed records sort by day and then by weight."""
_DAY_BYTES = 4


class ArchivedDay(NamedTuple):
    """The `Summary` of one UTC day, without the response time."""

    number: int
    weight: float
    up_ms: int
    partial_ms: int
    down_ms: int


def pack(days: Iterable[ArchivedDay]) -> bytes:
    return b"".join(_RECORD.pack(*day) for day in days)


def unpack(archive: bytes) -> Iterator[ArchivedDay]:
    return (ArchivedDay(*_RECORD.unpack(record)) for record in _records(archive))


def merge(*archives: bytes) -> bytes:
    """Returns the newest days of the archives. Of two summaries of one day, the one with more weight wins."""
    records = sorted(record for archive in archives for record in _records(archive))
    by_day = {record[:_DAY_BYTES]: record for record in records}
    return b"".join(list(by_day.values())[-RETENTION_DAYS:])


def _records(archive: bytes) -> list[bytes]:
    size = _RECORD.size
    return [archive[end - size : end] for end in range(size, len(archive) + 1, size)]
