"""Selects the old records to delete, so that the feeds of a chain stay within their limits."""

import sqlite3
from collections.abc import Iterator, Mapping
from heapq import merge
from typing import NamedTuple

from agent.chain.record import record_hash
from agent.chain.replication.feed_tables import record_number, row_key
from agent.chain.verify import Feed, RecordRef

ADMIN = "admin"


class RetentionCut(NamedTuple):
    """The oldest records of one writer that retention will delete: the last of them, their count and their size."""

    last: RecordRef
    records: int
    bytes: int


def records_to_drop(
    db: sqlite3.Connection,
    feeds: Mapping[bytes, Feed],
    *,
    keep_bytes: int,
    before_ms: int,
    floor: Mapping[bytes, int] | None,
) -> dict[bytes, RetentionCut]:
    """Returns, for each writer's log (feed), the oldest records that retention must delete.

    Selects the records older than `before_ms`, and then the oldest of any feed until the chain fits into `keep_bytes`. A
    feed's newest record and those above its `floor` are retained.
    """
    excess_bytes = sum(feed.bytes for feed in feeds.values()) - keep_bytes
    cuts: dict[bytes, RetentionCut] = {}
    candidates = [_droppable_records(db, feed, floor) for feed in feeds.values()]
    oldest_first = merge(*candidates, key=lambda row: row[1])
    for writer, at_ms, link, size in oldest_first:
        if at_ms >= before_ms and excess_bytes <= 0:
            break
        excess_bytes -= size
        cut = cuts.get(writer, RetentionCut(link, 0, 0))
        cuts[writer] = RetentionCut(link, cut.records + 1, cut.bytes + size)
    return cuts


def _droppable_records(
    db: sqlite3.Connection, feed: Feed, floor: Mapping[bytes, int] | None
) -> Iterator[tuple[bytes, int, RecordRef, int]]:
    """Yields (writer, time, reference, size) for each record that retention may delete, oldest first.

    `floor` has the highest number that may be deleted for each writer. Times are adjusted to never decrease, so that
    the records of several writers can be merged by time.
    """
    last_deletable = feed.head.id - 1
    if floor is not None or feed.chain == ADMIN:
        last_deletable = min(last_deletable, (floor or {}).get(feed.writer, 0))
    sql = "SELECT id, at_ms, blob, length(sig) FROM records WHERE id BETWEEN ? AND ? ORDER BY id"
    latest_ms = 0
    span = (row_key(feed.id, feed.base.id + 1), row_key(feed.id, last_deletable))
    for key, at_ms, blob, sig_size in db.execute(sql, span):
        latest_ms = max(latest_ms, at_ms)
        yield feed.writer, latest_ms, RecordRef(record_number(key), record_hash(blob)), len(blob) + sig_size
