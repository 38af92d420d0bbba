"""Stores the feeds of many chains in one file: this node's own feeds, which it signs, and replicas of other
nodes' feeds.

One thread writes. Jobs that arrive while it waits for the disk go into the next transaction, so one fsync
serves many of them. `append` and `take` return when their own transaction is committed, and the event loop
never waits for a disk. A second connection reads what is committed.

A record is not trusted because it is in the file. Each row has a checksum, which is verified at every read, and
`scrub` verifies signatures and links, a few records at a time. A damaged record is reported and moved to the
`quarantine` table. It is then listed by `missing` until a replica fills the gap. A file that SQLite can't read
is moved aside, and its readable rows are copied to a new one.

If this node no longer knows the head of its own feed, `append` refuses until `confirm_own_head` is called,
after other members were asked. Otherwise the node could write a second record with an old number, and its feed
would be frozen for ever.
"""

from __future__ import annotations

import contextlib
import logging
import sqlite3
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from agent.chain.record import DISPATCHED, Disposition, Record, UnsupportedVersion, encode, record_hash, sign
from agent.chain.replication import feed_tables
from agent.chain.replication.feed_reader import FeedReader
from agent.chain.replication.feed_tables import record_number, row_key
from agent.chain.replication.group_commit import GroupCommit, Job, call_on_loop
from agent.chain.replication.retention import records_to_drop
from agent.chain.sqlite_file import ChainFile, NewerFormat, is_damaged, move_aside
from agent.chain.verify import (
    NUMBER_MAX,
    Feed,
    Head,
    RecordRef,
    RecordRun,
    Verdict,
    feed_genesis_hash,
    unused_number,
    verify_run,
)
from agent.process.event_log import wall_ms
from agent.process.system.disk_threads import refuse_if_stalled
from discovery.error_log import log_error
from discovery.errors import LocalError, Refused, RemoteError
from discovery.identity import Identity, id_text, node_id, verify
from discovery.topic import Topic

logger = logging.getLogger(__name__)

FEEDS_MAX = 10_000
"""Feeds per chain: as many as a mesh may have members."""
CHAINS_MAX = 10_000
CHAIN_NAME_MAX = 128
CHECKPOINT_COMMITS = 64
ADMIN = "admin"
LOST_FILE_TEXT = "empty or missing, though this node had written it; its records are fetched from other nodes"


class Draft(NamedTuple):
    """A record to append."""

    kind: str
    body: dict[str, Any] | None = None
    disposition: Disposition = DISPATCHED
    at_ms: int | None = None


class TakeResult(msgspec.Struct):
    """Result of `take`: the head of each feed, and the feeds that need a further step."""

    heads: dict[bytes, Head]
    added: int = 0
    diverged: list[bytes] = []
    behind: list[bytes] = []
    trouble: list[str] = []


class _Transaction(msgspec.Struct):
    """Feeds that the jobs of one transaction have changed so far. They become visible to readers after the
    commit."""

    feeds: dict[tuple[str, bytes], Feed] = msgspec.field(default_factory=dict)
    dropped: set[str] = msgspec.field(default_factory=set)


class _FileDamaged(sqlite3.DatabaseError):
    """Raised if SQLite's own check finds the structure of the file damaged."""


async def _make_no_room(chain: str, runs: Sequence[RecordRun]) -> bool:
    return False


class FeedStore(FeedReader):
    """The feeds of a node of `mesh` in the file `path`. Raises LocalError if the path can't be used.
    `wrote_before`: the node had such a file before, so a missing or empty one was lost. `read_only`: as of `ChainFile`.

    `problems` has a line for people about each damage; `counters` counts refusals and failures.
    """

    def __init__(
        self,
        path: Path,
        identity: Identity,
        mesh: str,
        *,
        now_ms: Callable[[], int] = wall_ms,
        wrote_before: bool = False,
        read_only: bool = False,
    ) -> None:
        super().__init__(path, mesh, read_only=read_only)
        self.pub = identity.pub
        self.problems: list[str] = []
        self.unsupported: dict[tuple[str, bytes], str] = {}
        """Messages about feeds that continue in a format which this build does not read, by chain and writer."""
        self.unwritable: set[str] = set()
        """Chains whose newest records the disk has refused, so that this node knows less of them than others."""
        self.make_room: Callable[[str, Sequence[RecordRun]], Awaitable[bool]] = _make_no_room
        """Called with the runs of another node that the disk has refused. Returns True if it freed space for them."""
        self.changed: Topic[[str]] = Topic()
        """Called on the event loop when a chain has new records."""
        self._identity = identity
        self._now_ms = now_ms
        self._file = ChainFile(path, "chains", read_only=read_only)
        self._own_head_lost: set[str] = set()
        self._all_own_heads_lost = False
        self._own_head_confirmed: set[str] = set()
        self._transaction = _Transaction()
        self._commits = 0
        self._scrub_at: tuple[int, int] = (0, 0)
        self._numbers_from = 0
        """Highest number that a record of this node may have had before its file was lost. New records get
        higher numbers."""
        self.lost = wrote_before and not (path.exists() and path.stat().st_size)
        """True if the file existed before and is now missing or empty."""
        self._file.create()
        self._open()
        if self.lost:
            self._all_own_heads_lost, self._numbers_from = True, unused_number(now_ms())
            self.problems.append(f"chains {path}: {LOST_FILE_TEXT}")
        self._reader = self._read_connection()
        self._jobs = GroupCommit(f"chains {path.name}", self._commit, self._file.close)

    # -- writing

    async def append(
        self,
        chain: str,
        kind: str,
        body: dict[str, Any] | None = None,
        disposition: Disposition = DISPATCHED,
        *,
        at_ms: int | None = None,
        durable: bool = True,
    ) -> RecordRef:
        """Appends a record to this node's own feed of a chain. If `durable`, the record is on disk when this
        returns.

        Refused `journal_full` (nothing changed), `feed_forked` or `unsettled`. Raises LocalError if the body
        can't be encoded.
        """
        links = await self.append_all(chain, [Draft(kind, body, disposition, at_ms)], durable=durable)
        return links[-1]

    async def append_all(
        self, chain: str, drafts: Sequence[Draft], *, durable: bool = True
    ) -> list[RecordRef]:
        """Appends records in one transaction: all of them or none."""
        with self._noting_refusal(chain):
            links = await self._jobs.run(lambda: self._append(chain, drafts), durable)
        self.unwritable.discard(chain)
        return links

    async def take(self, chain: str, parcels: Sequence[RecordRun], *, durable: bool) -> TakeResult:
        """Verifies runs from another node and stores the valid records. Problems are counted and listed in the
        result.

        Refused `journal_full` (nothing changed), `too_many` (feeds or chains) or `bad_chain`.
        """
        while True:
            try:
                with self._noting_refusal(chain):
                    refuse_if_stalled("journal_full")
                    taken = await self._jobs.run(lambda: self._take(chain, parcels), durable)
                break
            except Refused as error:
                # Whatever filled the disk may take the freed space first, so one retry isn't enough.
                if error.code != "journal_full" or not await self.make_room(chain, parcels):
                    raise
        if taken.behind and chain in self.unwritable:
            # These runs follow records that the disk refused earlier, so they can't be stored either.
            await self.make_room(chain, parcels)
        if taken.added:
            self.unwritable.discard(chain)
        return taken

    @contextlib.contextmanager
    def _noting_refusal(self, chain: str) -> Iterator[None]:
        try:
            yield
        except Refused as error:
            if error.code == "journal_full":
                self.unwritable.add(chain)
            raise

    async def confirm_own_head(self, chain: str) -> None:
        """Allows this node's own feed to continue, after other members were asked for its head or because there
        are none."""
        self._own_head_confirmed.add(chain)
        self._own_head_lost.discard(chain)

    def knows_own_head(self, chain: str) -> bool:
        """Returns True if this node knows the head of its own feed of a chain."""
        return chain in self._own_head_confirmed or not (
            self._all_own_heads_lost or chain in self._own_head_lost
        )

    async def retain(
        self, chain: str, *, keep_bytes: int, keep_ms: int, floor: dict[bytes, int] | None = None
    ) -> int:
        """Deletes the oldest records of a chain and returns how many: those older than `keep_ms`, and the
        oldest beyond `keep_bytes` in total, whoever wrote them.

        The newest record of a feed stays, and so do all records above its `floor`, which is the number in the
        last checkpoint. For the admin chain `floor` is 0 unless given.
        """
        return await self._jobs.run(lambda: self._retain(chain, keep_bytes, keep_ms, floor), False)

    async def drop(self, chain: str, *, own: bool = False) -> None:
        """Deletes a chain that other nodes keep. Refused `own_chain` if this node has written to it, unless
        `own` is set. The caller then ensures that this node writes nothing until its records are back."""
        await self._jobs.run(lambda: self._drop(chain, own), False)

    async def resume(self, chain: str, after: RecordRef) -> None:
        """Lets this node's own feed continue after a given record, if none of its records are here. The earlier
        ones are held by other nodes, or by none."""
        await self._jobs.run(lambda: self._resume(chain, after), True)

    async def scrub(self, records: int = 1000, share: float = 0.0) -> list[str]:
        """Verifies the next `records` records in full, or the given share of all if that is more. Returns a
        line for each damaged one. After each round it also checks the structure of the file. Takes about 0.1 ms
        a record, in the writing thread."""
        return await self._jobs.run(lambda: self._scrub(records, share), False)

    async def write_note(self, key: str, value: bytes) -> None:
        """Stores a small value beside the feeds. It must be possible to compute it again, because nothing
        protects it from loss."""
        await self._jobs.run(lambda: feed_tables.put_note(self._file.db, key, value), False)

    async def flush(self) -> None:
        """Returns when all earlier jobs are committed and on disk."""
        await self._jobs.run(lambda: None, True)

    async def close(self) -> None:
        """Finishes the waiting jobs and closes the file. A second call does nothing."""
        if not self._jobs.closed:
            with contextlib.suppress(sqlite3.Error):
                self._reader.close()
            await self._jobs.close()

    def _report_damage(self, what: tuple[Feed, int] | None, reason: str, *, broken: bool = False) -> None:
        """Lets the writing thread handle damage that a reader found."""
        if what is not None:
            feed, number = what
            self._jobs.submit(Job(lambda: self._quarantine(feed.chain, feed.writer, number, reason)))
        elif broken:
            self._jobs.submit(Job(lambda: self._replace_file(reason), exclusive=True))

    # -- the writing thread

    def _commit(self, jobs: list[Job]) -> None:
        """Runs all jobs in one transaction. A job that is refused fails alone; an error of the disk fails all
        of them."""
        outcomes: list[tuple[Job, Any, BaseException | None]] = []
        self._transaction = _Transaction()
        if jobs[-1].exclusive:
            alone = jobs.pop()
            if jobs:
                self._commit(jobs)
            with contextlib.suppress(LocalError, sqlite3.Error):
                alone.work()
            return

        def work() -> None:
            for job in jobs:
                try:
                    outcomes.append((job, job.work(), None))
                except (Refused, LocalError, RemoteError) as error:
                    outcomes.append((job, None, error))

        try:
            self._file.run_transaction(work, durable=any(job.durable for job in jobs))
        except Exception as error:
            self.counters["commit_failed"] += 1
            logger.debug("writing chains failed: %s", error)
            if not isinstance(error, _FileDamaged | sqlite3.Error):  # a full or damaged disk is no bug
                log_error(logger, "writing chains", error)
            if isinstance(error, _FileDamaged) or is_damaged(error):
                with contextlib.suppress(LocalError, sqlite3.Error):
                    self._replace_file(str(error))
            refused = Refused("journal_full", f"the chains can't be written: {error}")
            for job in jobs:
                job.resolve(None, refused)
            return
        names = {chain for chain, _ in self._transaction.feeds} | self._transaction.dropped
        self._publish_feeds(self._transaction.feeds, self._transaction.dropped)
        for job, result, job_error in outcomes:
            job.resolve(result, job_error)
        loop = next((job.loop for job in jobs if job.loop is not None), None)
        if loop is not None:
            for chain in names:
                call_on_loop(loop, self.changed.publish, chain)
        self._commits += 1
        if self._commits % CHECKPOINT_COMMITS == 0 and self._file.needs_checkpoint():
            with contextlib.suppress(sqlite3.Error):
                self._file.db.execute("PRAGMA wal_checkpoint(PASSIVE)")

    def _publish_feeds(self, feeds: dict[tuple[str, bytes], Feed], dropped: Collection[str] = ()) -> None:
        """Replaces the feeds that readers see as a whole, so that a reader in another thread sees either the
        old or the new state."""
        self._feeds = {key: f for key, f in self._feeds.items() if key[0] not in dropped} | feeds
        grown = {name: of for name, of in self._chains.items() if name not in dropped}
        for (chain, writer), feed in feeds.items():
            grown[chain] = {**grown.get(chain, {}), writer: feed}
        self._chains = grown

    def _feeds_of(self, chain: str) -> dict[bytes, Feed]:
        """Returns the feeds of a chain as they are within the current transaction."""
        before = {} if chain in self._transaction.dropped else self._chains.get(chain, {})
        return {
            **before,
            **{writer: feed for (name, writer), feed in self._transaction.feeds.items() if name == chain},
        }

    def _feed(self, chain: str, writer: bytes) -> Feed:
        """Returns a feed as it is within the current transaction, or a new one."""
        feed = self._feeds_of(chain).get(writer)
        if feed is not None:
            return feed
        if not 0 < len(chain) <= CHAIN_NAME_MAX or not chain.isprintable():
            raise Refused("bad_chain", "a chain's name has 1 to 128 printable characters")
        known = {*self._chains, *(name for name, _ in self._transaction.feeds)}
        fresh = sum(1 for name, _ in self._transaction.feeds if name == chain)
        if len(self._chains.get(chain, {})) + fresh >= FEEDS_MAX or (
            chain not in known and len(known) >= CHAINS_MAX
        ):
            raise Refused("too_many", f"chain {chain}: it has too many writers")
        beginning = RecordRef(0, feed_genesis_hash(self._mesh, chain, writer))
        top = max((f.id for f in [*self._feeds.values(), *self._transaction.feeds.values()]), default=0)
        return Feed(top + 1, chain, writer, beginning, beginning)

    def _put_feed(self, feed: Feed) -> None:
        feed_tables.put_feed(self._file.db, feed)
        self._transaction.feeds[(feed.chain, feed.writer)] = feed

    def _append(self, chain: str, drafts: Sequence[Draft]) -> list[RecordRef]:
        feed = self._feed(chain, self.pub)
        if feed.fork is not None:
            raise Refused(
                "feed_forked",
                f"chain {chain}: this node's feed has two different records {feed.fork}; give the "
                f"node a new key with `qd rekey`",
            )
        if not self.knows_own_head(chain):
            raise Refused(
                "unsettled",
                f"chain {chain}: this node lost its last records and fetches them from other "
                f"nodes; try again",
            )
        links: list[RecordRef] = []
        rows = []
        head, count = feed.head, len(drafts)
        if head.id < self._numbers_from:
            gap = {"first": head.id + 1, "last": self._numbers_from, "reason": LOST_FILE_TEXT}
            drafts = [Draft("chain.damage", gap), *drafts]
            head = RecordRef(self._numbers_from, head.hash)
        for draft in drafts:
            record = Record(
                id=head.id + 1,
                kind=draft.kind,
                emitted_at_ms=max(0, self._now_ms() if draft.at_ms is None else draft.at_ms),
                disposition=draft.disposition,
                prev=head.hash,
                body=draft.body,
            )
            try:
                blob = encode(record)
            except (TypeError, ValueError, OverflowError, RecursionError) as error:
                raise LocalError(f"record {draft.kind!r} can't be stored: {error}") from error
            digest = record_hash(blob)
            rows.append((record.id, blob, sign(digest, self._identity.sign), record.emitted_at_ms))
            head = RecordRef(record.id, digest)
            links.append(head)
        feed_tables.put_rows(self._file.db, feed.id, rows)
        size = sum(len(blob) + len(sig) for _, blob, sig, _ in rows)
        self._put_feed(msgspec.structs.replace(feed, head=head, bytes=feed.bytes + size))
        return links[-count:]

    def _take(self, chain: str, parcels: Sequence[RecordRun]) -> TakeResult:
        taken = TakeResult({})
        for parcel in parcels:
            feed = self._feed(chain, parcel.writer)
            db = self._file.db
            held, resumed_at = (
                partial(feed_tables.read_row, db, feed),
                partial(feed_tables.resumed_at, db, feed),
            )
            weighed = verify_run(feed, parcel, held, verify, resumed_at)
            self._note_verdict(chain, feed, weighed, taken)
            now = weighed.feed
            if weighed.rows:
                feed_tables.put_rows(db, feed.id, weighed.rows)
                size = sum(len(blob) + len(sig) for _, blob, sig, _ in weighed.rows)
                now = msgspec.structs.replace(now, bytes=feed.bytes + size)
            if weighed.fork is not None:
                feed_tables.put_fork(db, feed.id, weighed.fork)
            if now != feed:
                self._put_feed(now)
            taken.added += len(weighed.rows)
            if parcel.writer == self.pub and weighed.rows:
                self.counters["own_returned"] += 1  # this node had lost them
            self.counters["record_filled"] += sum(1 for row in weighed.rows if row[0] <= feed.head.id)
            taken.heads[parcel.writer] = Head(parcel.writer, now.head, now.fork)
            for number in weighed.damaged:
                self._quarantine(chain, parcel.writer, number, "its bytes don't fit the writer's signature")
        return taken

    def _note_verdict(self, chain: str, feed: Feed, weighed: Verdict, taken: TakeResult) -> None:
        who = f"chain {chain}, records of {id_text(feed.node)}"
        if weighed.unsupported is not None:
            taken.trouble.append(self._note_unsupported(feed, weighed.unsupported))
        elif weighed.rows and (problem := self.unsupported.pop((chain, feed.writer), None)) in self.problems:
            self.problems.remove(problem or "")
        if weighed.error is not None:
            taken.trouble.append(f"{who}: {weighed.error}")
            self.counters["record_refused"] += 1
        if weighed.fork is not None:
            self.counters["forks"] += 1
        if weighed.diverged:
            taken.diverged.append(feed.writer)
        if weighed.has_gap:
            taken.behind.append(feed.writer)

    def _handle_damage(self, feed: Feed, wrong: Sequence[tuple[int, RemoteError]]) -> None:
        """Moves damaged records to the quarantine. Records in an unknown format are only reported and stay for
        a build that reads them."""
        for number, why in wrong:
            if isinstance(why, UnsupportedVersion):
                self._note_unsupported(feed, why)
            else:
                self._quarantine(feed.chain, feed.writer, number, str(why))

    def _note_unsupported(self, feed: Feed, why: UnsupportedVersion) -> str:
        problem = f"chain {feed.chain}, records of {id_text(feed.node)}: {why}"
        if self.unsupported.get((feed.chain, feed.writer)) != problem:
            self.unsupported[(feed.chain, feed.writer)] = problem
            self.problems.append(problem)
        self.counters["unsupported_version"] += 1
        return problem

    def _quarantine(self, chain: str, writer: bytes, number: int, reason: str) -> None:
        feed = self._feed(chain, writer)
        if feed_tables.quarantine(self._file.db, row_key(feed.id, number), reason, self._now_ms()):
            self.problems.append(
                f"chain {chain}, records of {id_text(node_id(writer))}, record {number}: {reason}"
            )
            self.counters["record_damaged"] += 1
            if feed.base.id < number <= feed.head.id:
                holes = tuple(sorted({*feed.holes, (number, number)}))
                self._put_feed(msgspec.structs.replace(feed, holes=holes))

    def _retain(self, chain: str, keep_bytes: int, keep_ms: int, floor: dict[bytes, int] | None) -> int:
        db, feeds = self._file.db, self._feeds_of(chain)
        found = records_to_drop(
            db, feeds, keep_bytes=keep_bytes, before_ms=self._now_ms() - keep_ms, floor=floor
        )
        for writer, cut in found.items():
            feed, last = feeds[writer], cut.last
            span = (row_key(feed.id, 0), row_key(feed.id, last.id))
            db.execute("DELETE FROM records WHERE id BETWEEN ? AND ?", span)
            holes = tuple((max(a, last.id + 1), b) for a, b in feed.holes if b > last.id)
            self._put_feed(
                msgspec.structs.replace(feed, base=last, holes=holes, bytes=feed.bytes - cut.bytes)
            )
        return sum(cut.records for cut in found.values())

    def _drop(self, chain: str, own: bool) -> None:
        feeds = self._feeds_of(chain)
        if (self.pub in feeds and not own) or chain == ADMIN:
            raise Refused("own_chain", f"chain {chain}: this node writes it")
        for feed in feeds.values():
            span = (row_key(feed.id, 0), row_key(feed.id, NUMBER_MAX))
            for sql in ("DELETE FROM feeds WHERE id = ?", "DELETE FROM forks WHERE feed = ?"):
                self._file.db.execute(sql, (feed.id,))
            self._file.db.execute("DELETE FROM records WHERE id BETWEEN ? AND ?", span)
        for writer in feeds:
            self._transaction.feeds.pop((chain, writer), None)
        self._transaction.dropped.add(chain)

    def _resume(self, chain: str, after: RecordRef) -> None:
        feed = self._feed(chain, self.pub)
        if feed.head.id == 0:
            self._put_feed(msgspec.structs.replace(feed, base=after, head=after))

    def _scrub(self, records: int, share: float) -> list[str]:
        known_problems = len(self.problems)
        records = max(
            records, ceil(share * sum(feed.head.id - feed.base.id for feed in self._feeds.values()))
        )
        feed_id, number = self._scrub_at
        for feed in sorted(self._feeds.values(), key=lambda f: f.id):
            if feed.id < feed_id or records <= 0:
                continue
            first = max(number if feed.id == feed_id else 0, feed.base.id) + 1
            wrong, seen = feed_tables.check_records(self._file.db, feed, first, feed.head.id, records)
            self._handle_damage(feed, wrong)
            records -= max(1, seen - first + 1)
            self._scrub_at = (feed.id, seen)
        if records > 0:
            self._scrub_at = (0, 0)
            pages = [row[0] for row in self._file.db.execute("PRAGMA quick_check(5)").fetchall()]
            if pages != ["ok"]:
                raise _FileDamaged(f"SQLite: {'; '.join(str(p).strip() for p in pages)}"[:500])
        return self.problems[known_problems:]

    # -- opening and damage

    def _open(self) -> None:
        try:
            self._read()
        except sqlite3.Error as error:
            self._file.close()
            if not is_damaged(error) and getattr(error, "sqlite_errorcode", 1) != sqlite3.SQLITE_ERROR:
                raise LocalError(
                    f"chains {self.path}: {error}; check the disk and the file's owner"
                ) from error
            self._replace_file(str(error), opening=True)
        except ValueError as error:
            self._file.close()
            self._replace_file(str(error), opening=True, carry=False)
        except NewerFormat as error:
            self._file.close()
            raise LocalError(
                f"chains {self.path}: {error}; start the newer build, or move the file away"
            ) from error

    def _read(self) -> None:
        db = self._file.connect(any_thread=True)
        feed_tables.prepare(db, self._mesh)
        feeds, altered = feed_tables.load(db, self._mesh)
        for chain, problem in altered:
            self.problems.append(problem)
            self._all_own_heads_lost |= chain is None
            self._own_head_lost |= {chain} if chain else set()
        self._feeds, self._chains = {}, {}
        self._publish_feeds({(f.chain, f.writer): f for f in feeds})
        for key in feed_tables.stray_keys(db, feeds):
            feed_tables.quarantine(db, key, "belongs to no writer", self._now_ms())
            self.problems.append(f"chains {self.path}: record {record_number(key)} belongs to no writer")
        for feed in feeds:
            first = max(feed.base.id, feed.head.id - feed_tables.TAIL_CHECKED) + 1
            wrong, _ = feed_tables.check_records(db, feed, first, feed.head.id, feed_tables.TAIL_CHECKED + 1)
            self._transaction = _Transaction()
            self._handle_damage(feed, wrong)
            self._publish_feeds(self._transaction.feeds)

    def _replace_file(self, reason: str, *, opening: bool = False, carry: bool = True) -> None:
        """Moves the file aside and starts a new one with the rows that can still be read."""
        known = dict(self._feeds)
        self._file.close()
        try:
            aside = move_aside(self.path, self._now_ms())
        except OSError as error:
            raise LocalError(f"chains {self.path}: {reason}, and can't be moved: {error.strerror}") from error
        self._file.create()
        db = self._file.connect(any_thread=True)
        feed_tables.prepare(db, self._mesh)
        if carry:
            self._file.run_transaction(lambda: self._copy_rows(db, aside, known), durable=True)
        self._all_own_heads_lost = opening
        self._own_head_confirmed.clear()
        self.problems.append(
            f"chains {self.path}: {reason}; moved to {aside.name}, its readable records were kept"
        )
        self.counters["file_replaced"] += 1
        self._read()
        self._reader_outdated = True

    def _copy_rows(self, db: sqlite3.Connection, aside: Path, known: dict[tuple[str, bytes], Feed]) -> None:
        marks = {"feeds": 5, "records": 5, "forks": 2}
        for table, row in feed_tables.salvage(aside):
            sql = f"INSERT OR IGNORE INTO {table} VALUES ({', '.join('?' * marks[table])})"
            if table != "records" or feed_tables.is_intact((row[0], *row[2:])):
                db.execute(sql, row)
        for feed in known.values():
            feed_tables.put_feed(db, feed)
