"""The services that used most of a host in each minute, as its journal has them. Pure.

They are part of the record of the load, so they cost no write of their own, and other nodes have copies. A name is written
once in NAMES_MS, and is a number until then: a minute takes about 60 bytes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, NamedTuple

import msgspec

from agent.chain.journal.postmortem import VITALS_KIND
from agent.chain.record import Record

KEY = "top"
"""Key in the body of a record of the load."""
NAMES_MS = 15 * 60_000
MINUTE_MS = 60_000
NEAR_MS = 75_000
"""Distance up to which a recorded minute stands for a moment outside it, such as the last one of a host."""
NAME_CHARS = 80
_CPU_STEPS, _MEMORY_BYTES = 10_000, 64 * 1024
_Figure = Annotated[int, msgspec.Meta(ge=0, lt=2**40)]


class Usage(NamedTuple):
    """A service with its mean share of the host's processors, and its highest use of memory."""

    name: str
    """In brackets: a program that belongs to no service."""
    cpu: float
    mem_bytes: int


class Minute(NamedTuple):
    """The largest services between two Unix times. `load`: the shares of the host's processors and memory, added."""

    from_ms: int
    to_ms: int
    load: float
    services: list[Usage]


class _Stored(msgspec.Struct, array_like=True):
    span_s: _Figure
    ago_s: _Figure
    """Time from its end to its record."""
    known: _Figure
    """Count of the names that earlier records have brought; with 0 they start again."""
    services: list[tuple[str | _Figure, _Figure, _Figure]]


class UsageWriter:
    """Encodes the minutes of one process."""

    def __init__(self) -> None:
        self._names: list[str] = []
        self._names_at_ms = 0

    def encode(self, services: Iterable[Usage], span_s: float, ago_s: float, now_ms: int) -> object:
        """Returns the value of KEY for the record that is written now."""
        if not 0 <= now_ms - self._names_at_ms < NAMES_MS:
            self._names, self._names_at_ms = [], now_ms
        known, rows = len(self._names), []
        for whole_name, cpu, mem_bytes in services:
            name = whole_name[:NAME_CHARS]
            rows.append(
                [
                    self._names.index(name) if name in self._names else name,
                    round(cpu * _CPU_STEPS),
                    round(mem_bytes / _MEMORY_BYTES),
                ]
            )
            self._names += [] if name in self._names else [name]
        return [round(span_s), round(ago_s), known, rows]


class UsageReader:
    """Finds a minute in records that it gets in their order, from `from_ms` to `to_ms`: that of the moment `at_ms`, or
    with `since_ms` the busiest one up to that moment."""

    def __init__(self, at_ms: int, since_ms: int | None = None) -> None:
        self._span = (at_ms if since_ms is None else min(at_ms, since_ms), at_ms)
        self.from_ms, self.to_ms = self._span[0] - NEAR_MS - NAMES_MS, at_ms + NEAR_MS + MINUTE_MS
        self._names: list[str] = []
        self.found: Minute | None = None

    def add(self, record: Record) -> None:
        minute = self._minute_of(record) if record.kind == VITALS_KIND else None
        if minute is not None and self._distance_ms(minute) <= NEAR_MS:
            self.found = min(
                filter(None, (minute, self.found)), key=lambda each: (self._distance_ms(each), -each.load)
            )

    def _distance_ms(self, minute: Minute) -> int:
        return max(0, minute.from_ms - self._span[1], self._span[0] - minute.to_ms)

    def _minute_of(self, record: Record) -> Minute | None:
        body = record.body or {}
        try:
            stored = msgspec.convert(body.get(KEY), _Stored)
        except msgspec.ValidationError:
            return None
        if stored.known not in (0, len(self._names)):  # a record is missing, so numbers would get wrong names
            self._names = []
            return None
        del self._names[stored.known :]
        services = []
        for name, cpu, memory in stored.services:
            self._names += [name] if isinstance(name, str) else []
            if isinstance(name, str) or name < len(self._names):
                text = name if isinstance(name, str) else self._names[name]
                services.append(Usage(text, min(1.0, cpu / _CPU_STEPS), memory * _MEMORY_BYTES))
        to_ms = record.emitted_at_ms - stored.ago_s * 1000
        load = sum(share for key in ("cpu", "mem") if isinstance(share := body.get(key), float))
        return Minute(to_ms - stored.span_s * 1000, to_ms, load, services)
