"""Adapts a node's own journal to the read interface of `FeedReader`, so that it can be replicated.

The adapter is needed because the journal has its own file, whereas all other replicated logs are in `FeedStore`.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence

from agent.chain.journal.journal_log import JournalLog
from agent.chain.record import DAMAGE_KIND, record_hash, verify_record
from agent.chain.replication.feed_reader import (
    READ_ROWS,
    FetchRequest,
    FetchResult,
    collect_rows,
    vector_checksum,
    wire_size,
)
from agent.chain.verify import Feed, Head, RecordRef, RecordRun, Span, abandoned_span, subtract_span
from discovery.error_log import log_and_ignore
from discovery.errors import RemoteError
from discovery.identity import verify

logger = logging.getLogger(__name__)

DAMAGE_RECORDS_READ = 1000


class JournalFeed:
    """Gives the replication code access to the committed records of this node's journal.

    It writes to the journal only to restore lost records, and to resolve a fork (two records with the same number).
    """

    def __init__(self, journal: JournalLog, pub: bytes, chain: str) -> None:
        self.chain = chain
        self._journal = journal
        self._pub = pub
        self._problems_seen = -1
        self._missing: list[Span] = []
        self._resumed_at: int | None = None
        self._resuming = asyncio.Lock()
        """Ensures that only one record resolves a fork, even if several replicas report the fork at the same time."""

    def on_commit(self, call: Callable[[], None]) -> None:
        """Sets the function to call after records were committed."""
        self._journal.on_commit = call

    def missing(self) -> list[Span]:
        """Returns the ranges of records that the journal has lost.

        An empty result is cached until new damage is found.
        """
        known_problems = len(self._journal.problems)
        if self._missing or self._problems_seen != known_problems:
            self._problems_seen = known_problems
            self._missing = self._journal.missing()
            if self._missing:
                # Don't refill holes below a resolved fork: other nodes may have records of the other branch there.
                self._missing = subtract_span(self._missing, (0, self.resumed_at()))
        return self._missing

    def resumed_at(self) -> int:
        """Returns the number of the journal's last record that resolved a fork; 0 if there is none.

        A fork is two different records with the same number.
        """
        if self._resumed_at is None:
            records = self._journal.newest_of([DAMAGE_KIND], DAMAGE_RECORDS_READ)
            self._resumed_at = max((record.id for record in records if abandoned_span(record)), default=0)
        return self._resumed_at if self._resumed_at > self._journal.base.id else 0

    def is_foreign(self, link: RecordRef) -> bool:
        """Returns True if the record that `link` refers to conflicts with this journal.

        That is the case if `link.id` is higher than any committed record number, or if the stored record with that
        number has a different hash.
        """
        own = self.hashes(self.chain, self._pub, link.id, link.id)
        return link.id > self._journal.committed.id or own not in ([], [link])

    async def end_fork(self, runs: Sequence[RecordRun]) -> None:
        """Resolves a fork: a replica has sent records of this node (`runs`) that conflict with the local journal.

        The journal continues with a number that is higher than those of the conflicting records. Ignores records that
        this node's key didn't sign, and forks that are already resolved. Raises Refused `journal_full`.
        """
        highest = 0
        for run in runs:
            for blob, sig in (*run.rows, *run.forks):
                with log_and_ignore(logger, "verifying a record of a fork", RemoteError):
                    record, digest = verify_record(blob, sig, pub=self._pub, verify=verify)
                    if self.is_foreign(RecordRef(record.id, digest)):
                        highest = max(highest, record.id)

        async with self._resuming:
            if highest and highest >= self.resumed_at():
                logger.debug("the journal has forked: resuming above record %d", highest)
                await self._journal.resume_above(highest)
                self._resumed_at = None

    async def fill(self, runs: Sequence[RecordRun]) -> int:
        """Restores lost journal records from batches that a replica has sent. Returns the number restored."""
        own_rows = [row for run in runs if run.writer == self._pub for row in run.rows]
        return await self._journal.fill(own_rows)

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

    def fetch(self, chain: str, requests: Sequence[FetchRequest], limit_bytes: int) -> FetchResult:
        """Returns the journal's records that follow a request's record `after`, up to about `limit_bytes`.

        Requests for the records of other writers are ignored.
        """
        for request in requests:
            if request.writer != self._pub:
                continue
            head = self._journal.committed
            base = RecordRef(*self._journal.base)
            after = request.after if request.after.id >= base.id else base
            diverged = []
            if base.id < after.id <= head.id:
                stored = self.hashes(chain, self._pub, after.id, after.id)
                if stored and stored[0].hash != after.hash:
                    diverged.append(self._pub)
            rows, holes, has_more = collect_rows(self._rows(after.id + 1, head.id), after.id + 1, limit_bytes)
            runs = [RecordRun(self._pub, after, rows, holes, [], after is base)] if rows else []
            return FetchResult(runs, diverged, has_more)
        return FetchResult([], [], False)

    def fetch_spans(
        self, chain: str, writer: bytes, spans: Sequence[Span], limit_bytes: int
    ) -> list[RecordRun]:
        if writer != self._pub:
            return []
        runs = []
        for first, last in spans:
            rows, holes, _ = collect_rows(
                self._rows(first, min(last, self._journal.committed.id)), first, limit_bytes
            )
            if rows:
                runs.append(RecordRun(self._pub, RecordRef(0, bytes(32)), rows, holes))
                limit_bytes -= wire_size(rows)
            if limit_bytes <= 0:
                break
        return runs

    def hashes(self, chain: str, writer: bytes, first: int, last: int) -> list[RecordRef]:
        rows = self._journal.rows(first, last, last - first + 1) if writer == self._pub else []
        return [RecordRef(number, record_hash(blob)) for number, blob, _ in rows]

    def _rows(self, first: int, last: int) -> Iterator[tuple[int, bytes, bytes]]:
        """Yields the committed rows and reads READ_ROWS of them at a time."""
        while first <= last:
            rows = self._journal.rows(first, last, READ_ROWS)
            yield from rows
            if len(rows) < READ_ROWS:
                return
            first = rows[-1][0] + 1
