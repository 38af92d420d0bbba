"""A node's journal with the reading interface of `FeedReader`. The journal is a file of its own, so the feed
store does not hold it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from agent.chain.journal.journal_log import JournalLog
from agent.chain.record import record_hash
from agent.chain.replication.feed_reader import FetchRequest, FetchResult, take_rows, vector_checksum
from agent.chain.verify import Feed, Head, Link, RecordRun, Span

READ_ROWS = 128


class JournalFeed:
    """Serves the committed records of a journal. It never writes to the journal, except to restore lost
    records."""

    def __init__(self, journal: JournalLog, pub: bytes, chain: str) -> None:
        self.chain = chain
        self._journal = journal
        self._pub = pub
        self._problems_seen = -1
        self._missing: list[Span] = []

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
        return self._missing

    def fill(self, parcels: Sequence[RecordRun]) -> int:
        """Restores lost records from the runs of a member that holds them. Returns how many."""
        mine = [row for parcel in parcels if parcel.writer == self._pub for row in parcel.rows]
        return self._journal.fill(mine)

    def feed(self) -> Feed:
        """Returns the state of the feed. Its size in bytes is not computed."""
        journal = self._journal
        return Feed(
            0,
            self.chain,
            self._pub,
            Link(*journal.base),
            Link(*journal.committed),
            None,
            tuple(self.missing()),
        )

    def heads(self, chain: str) -> dict[bytes, Head]:
        return {self._pub: Head(self._pub, Link(*self._journal.committed))}

    def checksum(self, chain: str) -> bytes:
        return vector_checksum(self.heads(chain).values())

    def head_of(self, chain: str, writer: bytes) -> Link:
        return Link(*self._journal.committed)

    def fetch(self, chain: str, wants: Sequence[FetchRequest], limit_bytes: int) -> FetchResult:
        """Returns the records after the requested one, up to about `limit_bytes`."""
        for want in wants:
            if want.writer != self._pub:
                continue
            head, base = self._journal.committed, Link(*self._journal.base)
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
                parcels.append(RecordRun(self._pub, Link(0, bytes(32)), rows, holes))
                limit_bytes -= sum(len(blob) + len(sig) + 16 for blob, sig in rows)
            if limit_bytes <= 0:
                break
        return parcels

    def hashes(self, chain: str, writer: bytes, first: int, last: int) -> list[Link]:
        rows = self._journal.rows(first, last, last - first + 1) if writer == self._pub else []
        return [Link(number, record_hash(blob)) for number, blob, _ in rows]

    def _rows(self, first: int, last: int) -> Iterator[tuple[int, bytes, bytes]]:
        """Yields the committed rows and reads READ_ROWS of them at a time."""
        while first <= last:
            found = self._journal.rows(first, last, READ_ROWS)
            yield from found
            if len(found) < READ_ROWS:
                return
            first = found[-1][0] + 1
