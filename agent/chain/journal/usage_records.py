"""Encodes and reads the per-minute list of a host's busiest services in its journal. Pure.

The list is part of the load record, so it needs no extra write and is replicated. A service's name is written once
per NAMES_MS, and is referred to by index in between. A minute takes about 60 bytes.
"""

from collections.abc import Iterable
from typing import Annotated, NamedTuple

import msgspec

from agent.chain.journal.postmortem import VITALS_KIND
from agent.chain.record import Record
from discovery.time_units import MINUTE_MS

KEY = "top"
"""Body key of a load record that holds the busiest services."""
NAMES_MS = 15 * MINUTE_MS
NEAR_MS = 75_000
"""Maximum distance between a requested time and the recorded minute that is returned for it, such as a dead host's
last minute.
"""
NAME_CHARS = 80
_CPU_STEPS = 10_000
_MEMORY_BYTES = 64 * 1024
type _Amount = Annotated[int, msgspec.Meta(ge=0, lt=2**40)]


class Usage(NamedTuple):
    """A service's mean CPU usage, as a fraction of the host's processors, and its peak memory usage."""

    name: str
    """The service's name, or the name in brackets of a program that belongs to no service."""
    cpu: float
    mem_bytes: int


class Minute(NamedTuple):
    """The busiest services during one minute. `load` is the host's CPU usage plus its memory usage, as fractions."""

    from_ms: int
    to_ms: int
    load: float
    services: list[Usage]


class _StoredMinute(msgspec.Struct, array_like=True):
    span_s: _Amount
    ago_s: _Amount
    """Time between the end of the measured interval and the writing of the record."""
    known: _Amount
    """Number of names that earlier records added to the name table. 0 resets the table."""
    services: list[tuple[str | _Amount, _Amount, _Amount]]


class UsageWriter:
    """Encodes per-minute service usage, and replaces repeated names with indexes."""

    def __init__(self) -> None:
        self._names: list[str] = []
        self._names_at_ms = 0

    def encode(self, services: Iterable[Usage], span_s: float, ago_s: float, now_ms: int) -> object:
        """Encodes the services' CPU and memory usage, to be stored under KEY in the journal's next load record."""
        if not 0 <= now_ms - self._names_at_ms < NAMES_MS:
            self._names = []
            self._names_at_ms = now_ms
        name_count = len(self._names)
        rows = []
        for full_name, cpu, mem_bytes in services:
            name = full_name[:NAME_CHARS]
            is_new = name not in self._names
            name_or_index = name if is_new else self._names.index(name)
            rows.append([name_or_index, round(cpu * _CPU_STEPS), round(mem_bytes / _MEMORY_BYTES)])
            if is_new:
                self._names.append(name)
        return [round(span_s), round(ago_s), name_count, rows]


class UsageReader:
    """Finds the recorded minute closest to `at_ms`, or the busiest minute between `since_ms` and `at_ms`.

    Pass the records from `from_ms` to `to_ms` to `add` in order, and then read `best_match`.
    """

    def __init__(self, at_ms: int, since_ms: int | None = None) -> None:
        self._start_ms = at_ms if since_ms is None else min(at_ms, since_ms)
        self._end_ms = at_ms
        self.from_ms = self._start_ms - NEAR_MS - NAMES_MS
        self.to_ms = at_ms + NEAR_MS + MINUTE_MS
        self._names: list[str] = []
        self.best_match: Minute | None = None

    def add(self, record: Record) -> None:
        minute = self._minute_of(record) if record.kind == VITALS_KIND else None
        if minute is not None and self._distance_ms(minute) <= NEAR_MS:
            candidates = filter(None, (minute, self.best_match))
            self.best_match = min(candidates, key=lambda each: (self._distance_ms(each), -each.load))

    def _distance_ms(self, minute: Minute) -> int:
        return max(0, minute.from_ms - self._end_ms, self._start_ms - minute.to_ms)

    def _minute_of(self, record: Record) -> Minute | None:
        body = record.body or {}
        try:
            stored = msgspec.convert(body.get(KEY), _StoredMinute)
        except msgspec.ValidationError:
            return None
        if stored.known not in (0, len(self._names)):  # a record is missing, so numbers would get wrong names
            self._names = []
            return None
        del self._names[stored.known :]

        services = []
        for name_or_index, cpu, memory in stored.services:
            if isinstance(name_or_index, str):
                name = name_or_index
                self._names.append(name)
            elif name_or_index < len(self._names):
                name = self._names[name_or_index]
            else:
                continue
            services.append(Usage(name, min(1.0, cpu / _CPU_STEPS), memory * _MEMORY_BYTES))

        to_ms = record.emitted_at_ms - stored.ago_s * 1000
        load = sum(share for share in (body.get("cpu"), body.get("mem")) if isinstance(share, float))
        return Minute(to_ms - stored.span_s * 1000, to_ms, load, services)
