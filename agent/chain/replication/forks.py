"""Merges the branches of a forked feed, so that no record is lost. Runs in the store's writer thread.

A feed forks if its writer reuses record numbers, as after its disk was restored from a snapshot. The merge has three
steps:

1. The writer appends a marker that abandons all numbers from the fork on. It is numbered above every branch.
2. Records with abandoned numbers are now *stranded*. Their holders send them to the writer, which appends a copy of each.
3. A node deletes a stranded record in the transaction that stores its copy.

Readers therefore see each record once at all times, and every node ends with the same feed. A journal skips the last
two steps: it has no signed commands.
"""

import sqlite3
from collections.abc import Iterable, Iterator

import msgspec

from agent.chain.record import Record, encode, record_hash, verify_record
from agent.chain.replication import feed_tables
from agent.chain.replication.feed_tables import row_key
from agent.chain.verify import FOLLOWS, FORKED, Feed, RecordRun, in_spans
from discovery.errors import RemoteError
from discovery.identity import verify

REASON = "this node reused record numbers, as after its disk was restored from an old copy"


def signed_records(run: RecordRun) -> Iterator[Record]:
    """Yields the records with a valid writer's signature from a received batch, including any that prove a fork."""
    for blob, sig in (*run.forks, *run.rows):
        try:
            record, _ = verify_record(blob, sig, pub=run.writer, verify=verify)
        except RemoteError:
            continue
        yield record


def marker_body(db: sqlite3.Connection, feed: Feed, first: int, last: int) -> dict[str, object]:
    """Builds the body of the `chain.damage` record that ends a fork by declaring the numbers `first` to `last` abandoned."""
    body: dict[str, object] = {"first": first, "last": last, "reason": REASON, FORKED: True}
    last_common = feed_tables.read_row(db, feed, first - 1)
    if last_common is not None:
        body[FOLLOWS] = record_hash(last_common[0])
    return body


def records_to_copy(db: sqlite3.Connection, feed: Feed, received: Iterable[Record]) -> list[Record]:
    """Returns the stored or received records whose numbers a fork has invalidated, and that are yet to be appended again."""
    stranded = _stored_stranded(db, feed)
    stranded += (record for record in received if in_spans(record.id, feed.abandoned))
    if not stranded:
        return []
    copies = _possible_copies(db, feed)
    by_content = {_content_hash(record): record for record in stranded}
    return [record for content, record in by_content.items() if content not in copies]


def delete_copied(db: sqlite3.Connection, feed: Feed) -> Feed:
    """Deletes the records of a fork that have been appended again under new numbers, and returns the feed's new state."""
    stranded = _stored_stranded(db, feed)
    copies = _possible_copies(db, feed) if stranded else set()
    copied = [record for record in stranded if _content_hash(record) in copies]
    db.executemany("DELETE FROM records WHERE id = ?", [(row_key(feed.id, each.id),) for each in copied])
    if not copied:
        return msgspec.structs.replace(feed, has_stranded=bool(stranded))
    feed = msgspec.structs.replace(feed, replaced=feed.replaced + len(copied))
    return feed_tables.with_size_and_holes(db, feed)


def _stored_stranded(db: sqlite3.Connection, feed: Feed) -> list[Record]:
    return [record for span in feed.abandoned for record in feed_tables.read_records(db, feed, span)]


def _possible_copies(db: sqlite3.Connection, feed: Feed) -> set[bytes]:
    """Returns the content hashes of the records that may be renumbered copies: those with valid numbers after a fork."""
    later = feed_tables.read_records(db, feed, (feed.abandoned[0][0], feed.head.id))
    return {_content_hash(record) for record in later if not in_spans(record.id, feed.abandoned)}


def _content_hash(record: Record) -> bytes:
    """Hashes a record's content, so that renumbered copies have the same hash. The body's timestamp makes it unique."""
    return record_hash(encode(msgspec.structs.replace(record, id=0, prev=bytes(32))))
