"""Reads the load samples of a node from its chain, on any node that holds a copy. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Protocol

from agent.chain.journal.postmortem import VITALS_KIND
from agent.chain.record import Record, decode
from agent.chain.verify import RecordRef, RecordRun, Span
from agent.core.host_metrics import HOST_METRICS
from discovery.errors import RemoteError

PROBE_RECORDS = 16
"""Count of numbers that are searched for the next record before all later ones are. Numbers jump where a file
was lost."""
READ_BYTES = 64 * 1024
"""Size of the records read between two pauses: about a millisecond of work."""
READ_RECORDS_MAX = 100_000
"""Limit of one search; a node keeps fewer records of its own chain."""
SAMPLES_MAX = 512
COUNT_MAX = 100_000
FIGURES_KEY = "figures"
"""Key of a load record with the means of `HOST_METRICS` since the record before, as nodes send them. New in 0.4.0."""

Sample = tuple[int, *tuple[int | None, ...]]
"""`(at_ms, cpu, mem, disk, running, total, *figures)`: time in Unix milliseconds by the node's clock, load in permille of
the host, number of running daemons, and number of daemons that run or should run. None if the value was not
recorded."""


class Source(Protocol):
    """A reader of chains: the node's own journal or the store of replicated feeds."""

    def fetch_spans(
        self, chain: str, writer: bytes, spans: Sequence[Span], limit_bytes: int
    ) -> list[RecordRun]: ...


def samples(
    source: Source,
    chain: str,
    writer: bytes,
    base: RecordRef,
    head: RecordRef,
    from_ms: int,
    to_ms: int,
    most: int = SAMPLES_MAX,
) -> Iterator[Sample | None]:
    """Yields the samples from `from_ms` to `to_ms`, oldest first, at most `most` of them, from the records
    after `base` up to `head`. It yields None in between, where a caller that must not block for long can pause."""
    present = 0
    for record in records(source, chain, writer, base, head, from_ms, to_ms):
        if record is None:
            yield None
        elif record.kind == VITALS_KIND:
            if present == most:
                return
            present += 1
            yield sample_of(record)


def records(
    source: Source,
    chain: str,
    writer: bytes,
    base: RecordRef,
    head: RecordRef,
    from_ms: int,
    to_ms: int,
    kinds: Sequence[str] = (),
) -> Iterator[Record | None]:
    """Yields the records of a time span by binary search, without reading the earlier ones; None as in
    `samples`. Times in a chain grow, except where the clock of its node was set back. With `kinds` most records of
    other kinds are left out."""
    marks = tuple(kind.encode() for kind in kinds)

    def read(first: int, last: int, limit_bytes: int) -> list[Record]:
        return _read_records(source, chain, writer, first, last, limit_bytes)

    def next_from(number: int) -> Record | None:
        near = read(number, min(number + PROBE_RECORDS - 1, head.id), 1)
        found = near or read(number, head.id, 1)
        return found[0] if found else None

    last = next_from(head.id)
    if last is None or last.emitted_at_ms < from_ms:
        return
    low, high = base.id + 1, head.id
    while low < high:
        middle = (low + high) // 2
        found = next_from(middle)
        if found is None or found.emitted_at_ms >= from_ms:
            high = middle
        else:
            low = found.id + 1
    looked = 0
    while low <= head.id and looked < READ_RECORDS_MAX:
        some = _read_records(source, chain, writer, low, head.id, READ_BYTES, marks)
        if not some:
            return
        for record in some:
            if record.emitted_at_ms > to_ms:
                return
            if record.emitted_at_ms >= from_ms:
                yield record
        looked += len(some)
        low = some[-1].id + 1
        yield None


def newest_ms(source: Source, chain: str, writer: bytes, head: RecordRef) -> int | None:
    """Returns the time of the newest readable record, or None if none of the last records can be read."""
    found = _read_records(source, chain, writer, max(1, head.id - PROBE_RECORDS), head.id, READ_BYTES)
    return found[-1].emitted_at_ms if found else None


def oldest_ms(source: Source, chain: str, writer: bytes, base: RecordRef, head: RecordRef) -> int:
    """Returns the time of the oldest readable record, or 0 if none of the first records can be read."""
    found = _read_records(source, chain, writer, base.id + 1, min(base.id + PROBE_RECORDS, head.id), 1)
    return found[0].emitted_at_ms if found else 0


def _read_records(
    source: Source,
    chain: str,
    writer: bytes,
    first: int,
    last: int,
    limit_bytes: int,
    marks: Sequence[bytes] = (),
) -> list[Record]:
    """Returns these records. With `marks` only those that have one of them in their bytes, and the last one."""
    found = []
    for parcel in source.fetch_spans(chain, writer, [(first, last)], limit_bytes):
        for blob, _ in parcel.rows:
            if marks and blob is not parcel.rows[-1][0] and not any(mark in blob for mark in marks):
                continue
            try:
                found.append(decode(blob))
            except RemoteError:
                continue
    return found


def sample_of(record: Record) -> Sample:
    """Returns the sample in a load record."""
    body = record.body or {}
    cpu, mem, disk = (_permille(body.get(key)) for key in ("cpu", "mem", "disk"))
    running, total = _count(body.get("running")), _count(body.get("total"))
    values = (cpu, mem, disk, running, total, *figures_in(body.get(FIGURES_KEY)))
    return (record.emitted_at_ms, *values)


def figures_in(given: object) -> list[int | None]:
    """Returns the stored values of `HOST_METRICS`, as many as there are."""
    values = given[: len(HOST_METRICS)] if isinstance(given, list | tuple) else ()
    return [value if type(value) is int and abs(value) < 2**53 else None for value in values]


def _permille(value: Any) -> int | None:
    return round(value * 1000) if type(value) in (int, float) and 0 <= value <= 1 else None


def _count(value: Any) -> int | None:
    return value if type(value) is int and 0 <= value <= COUNT_MAX else None
