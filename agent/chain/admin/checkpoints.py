"""Stores checkpoints of the admin state on disk, so that a starting agent replays only newer records.

A checkpoint lists the records that it includes: each node's newest record with its hash, and any missing earlier
numbers. It is ignored if it doesn't match the stored records, was altered, or was computed by another version of the
rules or from other initial operators.

Each storage slot is overwritten half as often as the previous slot, so recent checkpoints are close together and older
ones further apart.
"""

import contextlib
import logging
from collections.abc import Iterator

import msgspec

from agent.chain.admin.admin_fold import Checkpoint
from agent.chain.admin.admin_reader import ReadMark
from agent.chain.admin.admin_record import ADMIN
from agent.chain.replication.feed_store import FeedStore
from agent.chain.verify import RecordRef
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)

CHECKPOINT_SLOTS = 8
NOTE_PREFIX = "admin fold"


class StoredCheckpoint(msgspec.Struct, frozen=True):
    """The on-disk form of a checkpoint.

    `of` is its `checkpoint_key`. `read` has the newest record read from each writer. `again` has the ranges (writer,
    first, last) that the checkpoint excludes, and that must be read again. `replaced` is the reader's
    `replaced_count` at that time.
    """

    of: bytes
    serial: int
    checkpoint: Checkpoint
    read: list[tuple[bytes, RecordRef]]
    again: list[tuple[bytes, int, int]] = []
    replaced: int = 0

    def read_mark(self) -> ReadMark:
        """Returns the progress of a reader that continues from this checkpoint."""
        return ReadMark(self.read, self.again)


class CheckpointStore:
    """Reads and writes checkpoints of the admin state. Checkpoints with a different `checkpoint_key` are ignored."""

    def __init__(self, store: FeedStore, key: bytes) -> None:
        self._store = store
        self._key = key
        self._serials: dict[int, int] = {}
        """Serial number of the checkpoint in each slot."""
        for slot in range(CHECKPOINT_SLOTS):
            saved = self._read(slot)
            if saved is not None:
                self._serials[slot] = saved.serial

    def newest_first(self) -> Iterator[StoredCheckpoint]:
        """Yields the checkpoints that are consistent with the stored admin records, newest first."""
        for slot in sorted(self._serials, key=lambda slot: -self._serials[slot]):
            saved = self._read(slot)
            if saved is not None and self._matches_feeds(saved):
                yield saved

    async def store(
        self, checkpoint: Checkpoint, mark: ReadMark, excluded: list[tuple[bytes, int, int]], replaced: int
    ) -> bool:
        """Writes a checkpoint to disk, together with the read progress `mark`. Returns False if writing fails.

        `excluded` has the (writer, first number, last number) of records that were read, but aren't part of the
        checkpoint, and so must be read again after loading it.
        """
        serial = max(self._serials.values(), default=0) + 1
        # The lowest set bit selects the slot, so each slot is overwritten half as often as the previous one.
        slot = min((serial & -serial).bit_length(), CHECKPOINT_SLOTS) - 1
        saved = StoredCheckpoint(
            self._key, serial, checkpoint, list(mark.read.items()), [*mark.gap_spans(), *excluded], replaced
        )
        with log_and_ignore(logger, "storing a checkpoint", Refused):
            await self._store.write_note(f"{NOTE_PREFIX} {slot}", msgspec.msgpack.encode(saved))
            self._serials[slot] = serial
            return True
        return False

    def _read(self, slot: int) -> StoredCheckpoint | None:
        with contextlib.suppress(msgspec.MsgspecError):
            saved = msgspec.msgpack.decode(
                self._store.read_note(f"{NOTE_PREFIX} {slot}") or b"", type=StoredCheckpoint
            )
            return saved if saved.of == self._key else None
        return None

    def _matches_feeds(self, saved: StoredCheckpoint) -> bool:
        feeds = {feed.writer: feed for feed in self._store.feeds(ADMIN)}
        for writer, link in saved.read:
            feed = feeds.get(writer)
            if feed is None or feed.head.id < link.id:
                return False
            if feed.head != link and self._store.hashes(ADMIN, writer, link.id, link.id) != [link]:
                return False
        return True
