"""A node's journal with the reading interface of `FeedReader`. The journal is a file of its own, so the feed
store does not hold it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence

from agent.chain.journal.journal_log import JournalLog
from agent.chain.record import record_hash, verify_record
from agent.chain.replication.feed_reader import FetchRequest, FetchResult, take_rows, vector_checksum
from agent.chain.verify import Feed, Head, RecordRef, RecordRun, Span, resumes, subtract_span
from discovery.errors import RemoteError
from discovery.identity import verify

READ_ROWS = 128
DAMAGE_RECORDS_READ = 1000


class JournalFeed:
    """Serves the committed records of a journal. It never writes to the journal, except to restore lost
    records, and to end a fork."""

    def __init__(self, journal: JournalLog, pub: bytes, chain: str) -> None:
        self.chain = chain
        self._journal = journal
        self._pub = pub
        self._problems_seen = -1
        self._missing: list[Span] = []
        self._resumed_at: int | None = None
        self._resuming = asyncio.Lock()
        """Several holders may report one fork at the same time; one record ends it."""

    def on_commit(self, call: Callable[[], None]) -> None:
        """Sets the function to call after records were committed."""
        self._journal.on_commit = call

    def missing(self) -> list[Span]:
        """Returns the numbers that the journal lost. They are searched again only after new damage, or while
        some are missing."""
        known_problems = len(self._journal.problems)
        if self._missing or self._problems_seen != known_problems:
            self._problems_seen = known_problems
            self._missing = self._journal.missing()
            if self._missing:  # before the end of a fork, other nodes may have records of the other branch
                self._missing = subtract_span(self._missing, (0, self.resumed_at()))
        return self._missing

    def resumed_at(self) -> int:
        """Returns the number of the last record that has ended a fork; 0 if the journal has none."""
        if self._resumed_at is None:
            records = self._journal.newest_of(["chain.damage"], DAMAGE_RECORDS_READ)
            self._resumed_at = max((record.id for record in records if resumes(record)), default=0)
        return self._resumed_at if self._resumed_at > self._journal.base.id else 0

    def is_foreign(self, link: RecordRef) -> bool:
        """Returns True for a record that the journal never had: it has another one of that number, or ends before it."""
        own = self.hashes(self.chain, self._pub, link.id, link.id)
        return link.id > self._journal.committed.id or own not in ([], [link])

    async def end_fork(self, parcels: Sequence[RecordRun]) -> None:
        """Resumes the journal above the foreign records in a holder's runs, if this node's key has signed them and no
        earlier record has ended their fork. Refused `journal_full`."""
        top = 0
        for blob, sig in (row for parcel in parcels for row in (*parcel.rows, *parcel.forks)):
            with contextlib.suppress(RemoteError):
                record, digest = verify_record(blob, sig, pub=self._pub, verify=verify)
                top = max(top, record.id) if self.is_foreign(RecordRef(record.id, digest)) else top
        async with self._resuming:
            if top and top >= self.resumed_at():
                await self._journal.resume_above(top)
                self._resumed_at = None

    async def fill(self, parcels: Sequence[RecordRun]) -> int:
        """Restores lost records from the runs of a member that holds them. Returns how many."""
        mine = [row for parcel in parcels if parcel.writer == self._pub for row in parcel.rows]
        return await self._journal.fill(mine)

    def feed(self) -> Feed:
        """Returns the state of the feed. Its size in bytes is not computed."""
        journal = self._journal
        return Feed(
            0,
            self.chain,
            self._pub,
            RecordRef(*journal.base),
            RecordRef(*journal.committed),
            None,
            tuple(self.missing()),
        )

    def heads(self, chain: str) -> dict[bytes, Head]:
        return {self._pub: Head(self._pub, RecordRef(*self._journal.committed))}

    def checksum(self, chain: str) -> bytes:
        return vector_checksum(self.heads(chain).values())

    def head_of(self, chain: str, writer: bytes) -> RecordRef:
        return RecordRef(*self._journal.committed)

    def fetch(self, chain: str, wants: Sequence[FetchRequest], limit_bytes: int) -> FetchResult:
        """Returns the records after the requested one, up to about `limit_bytes`."""
        for want in wants:
            if want.writer != self._pub:
                continue
            head, base = self._journal.committed, RecordRef(*self._journal.base)
            after = want.after if want.after.id >= base.id else base
            diverged = []
            if base.id < after.id <= head.id:
                known = self.hashes(chain, self._pub, after.id, after.id)
                diverged = [self._pub] if known and known[0].hash != after.hash else []
            rows, holes, more = take_rows(self._rows(after.id + 1, head.id), after.id + 1, limit_bytes)
            parcels = [RecordRun(self._pub, after, rows, holes, [], after is base)] if rows else []
            return FetchResult(parcels, diverged, more)
        return FetchResult([], [], False)

    def fetch_spans(
        self, chain: str, writer: bytes, spans: Sequence[Span], limit_bytes: int
    ) -> list[RecordRun]:
        if writer != self._pub:
            return []
        parcels = []
        for first, last in spans:
            rows, holes, _ = take_rows(
                self._rows(first, min(last, self._journal.committed.id)), first, limit_bytes
            )
            if rows:
                parcels.append(RecordRun(self._pub, RecordRef(0, bytes(32)), rows, holes))
                limit_bytes -= sum(len(blob) + len(sig) + 16 for blob, sig in rows)
            if limit_bytes <= 0:
                break
        return parcels

    def hashes(self, chain: str, writer: bytes, first: int, last: int) -> list[RecordRef]:
        rows = self._journal.rows(first, last, last - first + 1) if writer == self._pub else []
        return [RecordRef(number, record_hash(blob)) for number, blob, _ in rows]

    def _rows(self, first: int, last: int) -> Iterator[tuple[int, bytes, bytes]]:
        """Yields the committed rows and reads READ_ROWS of them at a time."""
        while first <= last:
            found = self._journal.rows(first, last, READ_ROWS)
            yield from found
            if len(found) < READ_ROWS:
                return
            first = found[-1][0] + 1
