"""Reads the load samples of a node from its chain, on any node that holds a copy. Pure."""

from collections.abc import Iterator, Sequence
from typing import Any, Protocol

from agent.chain.journal.postmortem import VITALS_KIND
from agent.chain.record import Record, decode
from agent.chain.verify import Feed, RecordRun, Span
from agent.protocol.host_metrics import HOST_METRICS
from discovery.errors import RemoteError

PROBE_RECORDS = 16
"""Size of the range in which a search first looks for the next record, before it scans all later numbers.

Record numbers can jump after a lost file.
"""
READ_BYTES = 64 * 1024
"""Number of bytes to read between two chances to yield to the event loop: about a millisecond of work."""
READ_RECORDS_MAX = 100_000
"""Maximum number of records that one search reads, which is more than a journal retains."""
SAMPLES_MAX = 512
COUNT_MAX = 100_000
METRICS_KEY = "figures"
"""Body key of a load record with the means of `HOST_METRICS` since the previous record, in wire units."""

type Sample = tuple[int, *tuple[int | None, ...]]
"""One load sample: `(at_ms, cpu, mem, disk, running, total, *metrics)`.

`at_ms` is Unix time by the node's clock. CPU, memory and disk are in permille. `running` counts the running daemons,
and `total` those that run or should run. Unrecorded values are None.
"""


class Source(Protocol):
    """The interface for reading records, either from this node's journal or from its replicas of other nodes' journals."""

    def fetch_spans(
        self, chain: str, writer: bytes, spans: Sequence[Span], limit_bytes: int
    ) -> list[RecordRun]: ...


def samples(
    source: Source, feed: Feed, from_ms: int, to_ms: int, limit: int = SAMPLES_MAX
) -> Iterator[Sample | None]:
    """Yields up to `limit` load samples from `from_ms` to `to_ms`, oldest first.

    Also yields None between batches, where an async caller can yield to the event loop.
    """
    count = 0
    for record in records(source, feed, from_ms, to_ms):
        if record is None:
            yield None
        elif record.kind == VITALS_KIND:
            if count == limit:
                return
            count += 1
            yield sample_of(record)


def records(
    source: Source, feed: Feed, from_ms: int, to_ms: int, kinds: Sequence[str] = ()
) -> Iterator[Record | None]:
    """Yields the records from `from_ms` to `to_ms`, and None between batches, where an async caller can pause.

    `kinds` is a cheap prefilter, which skips most but not all records of other kinds.
    """
    low = _first_number_since(source, feed, from_ms)
    if low is None:
        return

    patterns = tuple(kind.encode() for kind in kinds)
    read_count = 0
    while low <= feed.head.id and read_count < READ_RECORDS_MAX:
        batch = _read_records(source, feed, low, feed.head.id, READ_BYTES, patterns)
        if not batch:
            return
        for record in batch:
            if record.emitted_at_ms > to_ms:
                return
            if record.emitted_at_ms >= from_ms:
                yield record
        read_count += len(batch)
        low = batch[-1].id + 1
        yield None


def _first_number_since(source: Source, feed: Feed, from_ms: int) -> int | None:
    """Finds the first record number at or after `from_ms` by binary search. Returns None if there is none.

    The search assumes ascending times, which holds unless the node's clock was set back.
    """

    def next_from(number: int) -> Record | None:
        nearby = _read_records(source, feed, number, min(number + PROBE_RECORDS - 1, feed.head.id), 1)
        batch = nearby or _read_records(source, feed, number, feed.head.id, 1)
        return batch[0] if batch else None

    newest = next_from(feed.head.id)
    if newest is None or newest.emitted_at_ms < from_ms:
        return None

    low = feed.base.id + 1
    high = feed.head.id
    while low < high:
        middle = (low + high) // 2
        record = next_from(middle)
        if record is None or record.emitted_at_ms >= from_ms:
            high = middle
        else:
            low = record.id + 1
    return low


def newest_ms(source: Source, feed: Feed) -> int | None:
    """Returns the time of the newest readable record, or None if none of the last records can be read."""
    batch = _read_records(source, feed, max(1, feed.head.id - PROBE_RECORDS), feed.head.id, READ_BYTES)
    return batch[-1].emitted_at_ms if batch else None


def oldest_ms(source: Source, feed: Feed) -> int:
    """Returns the time of the oldest readable record, or 0 if none of the first records can be read."""
    batch = _read_records(source, feed, feed.base.id + 1, min(feed.base.id + PROBE_RECORDS, feed.head.id), 1)
    return batch[0].emitted_at_ms if batch else 0


def _read_records(
    source: Source, feed: Feed, first: int, last: int, limit_bytes: int, patterns: Sequence[bytes] = ()
) -> list[Record]:
    """Decodes the records numbered `first` to `last`, up to about `limit_bytes`.

    With `patterns`, skips records that contain none of these byte strings. The last record of each fetched batch is
    exempt from this filter, because the caller needs its number to continue reading.
    """
    batch = []
    for run in source.fetch_spans(feed.chain, feed.writer, [(first, last)], limit_bytes):
        for blob, _ in run.rows:
            if patterns and blob is not run.rows[-1][0] and not any(mark in blob for mark in patterns):
                continue
            try:
                batch.append(decode(blob))
            except RemoteError:
                continue
    return batch


def sample_of(record: Record) -> Sample:
    """Returns the sample in a load record."""
    body = record.body or {}
    cpu, mem, disk = (_permille(body.get(key)) for key in ("cpu", "mem", "disk"))
    running = _count(body.get("running"))
    total = _count(body.get("total"))
    values = (cpu, mem, disk, running, total, *parse_metrics(body.get(METRICS_KEY)))
    return (record.emitted_at_ms, *values)


def parse_metrics(stored: object) -> list[int | None]:
    """Validates a record's list of `HOST_METRICS` values.

    Invalid values become None, and extra values are dropped.
    """
    values = stored[: len(HOST_METRICS)] if isinstance(stored, list | tuple) else ()
    return [value if type(value) is int and abs(value) < 2**53 else None for value in values]


def _permille(value: Any) -> int | None:
    return round(value * 1000) if type(value) in (int, float) and 0 <= value <= 1 else None


def _count(value: Any) -> int | None:
    return value if type(value) is int and 0 <= value <= COUNT_MAX else None
