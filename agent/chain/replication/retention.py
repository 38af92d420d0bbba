"""Selects the old records to delete, so that the feeds of a chain stay within their limits."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping
from heapq import merge
from typing import NamedTuple

from agent.chain.record import record_hash
from agent.chain.replication.feed_tables import record_number, row_key
from agent.chain.verify import Feed, RecordRef

ADMIN = "admin"


class RetentionCut(NamedTuple):
    """The last record to delete of a feed, with the number of deleted records and their bytes."""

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
    """Returns what to delete by writer: the records older than `before_ms`, and the oldest ones beyond
    `keep_bytes` in total, whoever wrote them. Records above the `floor` of a feed stay, and so does the newest
    one."""
    over = sum(feed.bytes for feed in feeds.values()) - keep_bytes
    found: dict[bytes, RetentionCut] = {}
    for writer, at_ms, link, size in merge(
        *(_droppable_records(db, feed, floor) for feed in feeds.values()), key=lambda row: row[1]
    ):
        if at_ms >= before_ms and over <= 0:
            break
        over -= size
        before = found.get(writer, RetentionCut(link, 0, 0))
        found[writer] = RetentionCut(link, before.records + 1, before.bytes + size)
    return found


def _droppable_records(
    db: sqlite3.Connection, feed: Feed, floor: Mapping[bytes, int] | None
) -> Iterator[tuple[bytes, int, RecordRef, int]]:
    """Yields each record that may be deleted, oldest first: its writer, its time, its link and its size. The
    time is never earlier than that of the records before."""
    most = feed.head.id - 1
    if floor is not None or feed.chain == ADMIN:
        most = min(most, (floor or {}).get(feed.writer, 0))
    sql = "SELECT id, at_ms, blob, length(sig) FROM records WHERE id BETWEEN ? AND ? ORDER BY id"
    latest = 0
    span = (row_key(feed.id, feed.base.id + 1), row_key(feed.id, most))
    for key, at_ms, blob, sig_size in db.execute(sql, span):
        latest = max(latest, at_ms)
        yield feed.writer, latest, RecordRef(record_number(key), record_hash(blob)), len(blob) + sig_size
