"""The blocking half of `FeedStore`: opens and repairs its file, and runs transactions in the writer thread."""

import logging
import sqlite3
from collections.abc import Callable, Collection, Sequence
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from agent.chain.record import (
    DAMAGE_KIND,
    DISPATCHED,
    Disposition,
    Record,
    UnsupportedVersion,
    encode,
    record_hash,
    sign,
)
from agent.chain.replication import feed_tables
from agent.chain.replication.feed_reader import FeedReader
from agent.chain.replication.feed_tables import record_number, row_key
from agent.chain.replication.group_commit import GroupCommit, Job, call_on_loop
from agent.chain.replication.retention import records_to_drop
from agent.chain.sqlite_file import ChainFile, NewerFormat, is_damaged, move_aside
from agent.chain.verify import (
    FORK_GAP,
    NUMBER_MAX,
    Feed,
    Head,
    RecordRef,
    RecordRun,
    Verdict,
    abandoned_span,
    feed_genesis_hash,
    unused_number,
    verify_run,
    with_abandoned,
)
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore, log_error
from discovery.errors import LocalError, Refused, RemoteError
from discovery.identity import Identity, id_text, node_id, verify
from discovery.topic import Topic
from discovery.wording import counted
lazy from agent.chain.replication import forks

logger = logging.getLogger(__name__)

FEEDS_MAX = 10_000
"""Maximum number of feeds per chain, which equals the maximum size of a mesh."""
CHAINS_MAX = 10_000
CHAIN_NAME_MAX = 128
CHECKPOINT_COMMITS = 64
ADMIN = "admin"
LOST_FILE_TEXT = "empty or missing, though this node had written it"
RECOVERY_TEXT = "alerts, job steps and your own chains can only be restored from other hosts"


class Draft(NamedTuple):
    """The content of a record that is yet to be numbered, signed and appended."""

    kind: str
    body: dict[str, Any] | None = None
    disposition: Disposition = DISPATCHED
    at_ms: int | None = None


class MergeResult(msgspec.Struct):
    """The result of storing received records.

    `heads` has the new head of each feed. `diverged` lists the writers whose records conflict with the stored ones,
    and `behind` those whose records follow a gap.
    """

    heads: dict[bytes, Head]
    added: int = 0
    diverged: list[bytes] = []
    behind: list[bytes] = []
    problems: list[str] = []


class _Transaction(msgspec.Struct):
    """The uncommitted state of the current transaction: the feeds it has changed, and the chains it has deleted.

    Readers see these changes only after the commit.
    """

    feeds: dict[tuple[str, bytes], Feed] = msgspec.field(default_factory=dict)
    dropped: set[str] = msgspec.field(default_factory=set)


class _FileDamaged(sqlite3.DatabaseError):
    """Raised if SQLite's own check finds the structure of the file damaged."""


class FeedWriter(FeedReader):
    """The base class of `FeedStore` that implements the blocking database writes, for the writer thread.

    `FeedStore` documents the constructor's arguments.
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
        """Chains whose latest write failed, so that this node's copy may be outdated."""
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
        self._scrub_cursor: tuple[int, int] = (0, 0)
        self._lost_upto = 0
        """Highest number that a record of this node may have had before its file was lost.

        New records get higher numbers.
        """
        is_lost = wrote_before and not (path.exists() and path.stat().st_size)
        self._file.create()
        self._open()
        if is_lost:
            logger.debug("%s was lost; appends wait until the own heads are confirmed", path.name)
            self._all_own_heads_lost = True
            self._lost_upto = unused_number(now_ms())
            self.problems.append(f"chains {path}: {LOST_FILE_TEXT}; {RECOVERY_TEXT}")
        self._reader = self._read_connection()
        self._jobs = GroupCommit(f"chains {path.name}", self._commit, self._file.close)

    def knows_own_head(self, chain: str) -> bool:
        """Returns False if appending to a chain is unsafe, because this node may have lost its own newest records."""
        may_be_lost = self._all_own_heads_lost or chain in self._own_head_lost
        return chain in self._own_head_confirmed or not may_be_lost

    def _report_damage(self, location: tuple[Feed, int] | None, reason: str, *, broken: bool = False) -> None:
        """Schedules the repair of a damaged record or file that a reader has found, in the writer thread."""
        if location is not None:
            feed, number = location
            self._jobs.submit(Job(lambda: self._quarantine(feed.chain, feed.writer, number, reason)))
        elif broken:
            self._jobs.submit(Job(lambda: self._replace_file(reason), exclusive=True))

    # -- the writing thread

    def _commit(self, jobs: list[Job]) -> None:
        """Runs queued write operations in one transaction, and delivers each result to its caller.

        An operation that is refused doesn't affect the others, but a disk error fails all of them.
        """
        outcomes: list[tuple[Job, Any, BaseException | None]] = []
        self._transaction = _Transaction()
        if jobs[-1].exclusive:
            # An exclusive job replaces the database file, so it runs after the others and outside their transaction.
            exclusive_job = jobs.pop()
            if jobs:
                self._commit(jobs)
            with log_and_ignore(logger, "replacing the damaged file", LocalError, sqlite3.Error):
                exclusive_job.work()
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
            self._fail_jobs(jobs, error)
            return

        changed_chains = {chain for chain, _ in self._transaction.feeds} | self._transaction.dropped
        self._publish_feeds(self._transaction.feeds, self._transaction.dropped)
        for job, result, job_error in outcomes:
            job.resolve(result, job_error)
        # This is the writer thread, so subscribers are notified through a caller's event loop.
        loop = next((job.loop for job in jobs if job.loop is not None), None)
        if loop is not None:
            for chain in changed_chains:
                call_on_loop(loop, self.changed.publish, chain)
        self._checkpoint_if_due()

    def _fail_jobs(self, jobs: list[Job], error: Exception) -> None:
        """Fails each write of a failed transaction with Refused `journal_full`, and replaces a damaged file."""
        self.counters["commit_failed"] += 1
        logger.debug("writing chains failed: %s", error)
        if not isinstance(error, sqlite3.Error):  # a full or damaged disk isn't a bug
            log_error(logger, "writing chains", error)
        if isinstance(error, _FileDamaged) or is_damaged(error):
            with log_and_ignore(logger, "replacing the damaged file", LocalError, sqlite3.Error):
                self._replace_file(str(error))
        refused = Refused("journal_full", f"the chains can't be written: {error}")
        for job in jobs:
            job.resolve(None, refused)

    def _checkpoint_if_due(self) -> None:
        self._commits += 1
        if self._commits % CHECKPOINT_COMMITS == 0 and self._file.needs_checkpoint():
            with log_and_ignore(logger, "checkpointing the chains", sqlite3.Error):
                self._file.db.execute("PRAGMA wal_checkpoint(PASSIVE)")

    def _publish_feeds(self, feeds: dict[tuple[str, bytes], Feed], dropped: Collection[str] = ()) -> None:
        """Makes changed feeds visible to readers.

        The dicts are replaced, not mutated, so that another thread sees either the old or the new state.
        """
        self._feeds = {key: f for key, f in self._feeds.items() if key[0] not in dropped} | feeds
        chains = {name: by_writer for name, by_writer in self._chains.items() if name not in dropped}
        for (chain, writer), feed in feeds.items():
            chains[chain] = {**chains.get(chain, {}), writer: feed}
        self._chains = chains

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

        chains = {*self._chains, *(name for name, _ in self._transaction.feeds)}
        uncommitted_count = sum(1 for name, _ in self._transaction.feeds if name == chain)
        has_too_many_feeds = len(self._chains.get(chain, {})) + uncommitted_count >= FEEDS_MAX
        has_too_many_chains = chain not in chains and len(chains) >= CHAINS_MAX
        if has_too_many_feeds or has_too_many_chains:
            raise Refused("too_many", f"chain {chain}: it has too many writers")

        genesis = RecordRef(0, feed_genesis_hash(self._mesh, chain, writer))
        highest_id = max(
            (f.id for f in [*self._feeds.values(), *self._transaction.feeds.values()]), default=0
        )
        return Feed(highest_id + 1, chain, writer, genesis, genesis)

    def _put_feed(self, feed: Feed) -> None:
        feed_tables.put_feed(self._file.db, feed)
        self._transaction.feeds[(feed.chain, feed.writer)] = feed

    def _append(self, chain: str, drafts: Sequence[Draft]) -> list[RecordRef]:
        feed = self._feed(chain, self.pub)
        if not self.knows_own_head(chain):
            raise Refused(
                "unsettled",
                f"chain {chain}: this node lost its last records and fetches them from other "
                f"nodes; try again",
            )

        if feed.head.id < self._lost_upto:
            # Skip all numbers that the lost file may have used, and declare the gap.
            gap = {"first": feed.head.id + 1, "last": self._lost_upto, "reason": LOST_FILE_TEXT}
            return self._write_own(feed, [Draft(DAMAGE_KIND, gap), *drafts], self._lost_upto)[1:]
        return self._write_own(feed, drafts, feed.head.id)

    def _write_own(self, feed: Feed, drafts: Sequence[Draft], after: int) -> list[RecordRef]:
        """Signs and stores new records that this node writes, numbered from `after` + 1."""
        links: list[RecordRef] = []
        rows = []
        head = RecordRef(after, feed.head.hash)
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
            if (abandoned := abandoned_span(record)) is not None:
                feed = with_abandoned(feed, [abandoned])

        feed_tables.put_rows(self._file.db, feed.id, rows)
        size = sum(len(blob) + len(sig) for _, blob, sig, _ in rows)
        self._put_feed(msgspec.structs.replace(feed, head=head, bytes=feed.bytes + size))
        return links

    def _merge_branches(self, chain: str, run: RecordRun) -> Feed:
        """Performs this node's part of merging a fork in the feed that `run` belongs to, and returns the feed's new state.

        The module `forks` describes the steps.
        """
        db = self._file.db
        feed = self._feed(chain, run.writer)
        if run.writer == self.pub:
            received = list(forks.signed_records(run))
            if feed.fork is not None:
                highest = max([feed.head.id, *(record.id for record in received)])
                last = max(highest + FORK_GAP, unused_number(self._now_ms()))
                self._write_own(
                    feed, [Draft(DAMAGE_KIND, forks.marker_body(db, feed, feed.fork, last))], last
                )
                feed = self._feed(chain, self.pub)
            # The copy of another branch's marker can strand further records.
            while records := forks.records_to_copy(db, feed, received):
                copies = [
                    Draft(each.kind, each.body, each.disposition, each.emitted_at_ms) for each in records
                ]
                self._write_own(feed, copies, feed.head.id)
                self.counters["own_returned"] += 1
                feed = self._feed(chain, self.pub)
        updated = forks.delete_copied(db, feed)
        if updated != feed:
            self._put_feed(updated)
        return updated

    def _merge(self, chain: str, runs: Sequence[RecordRun]) -> MergeResult:
        result = MergeResult({})
        for run in runs:
            feed = self._feed(chain, run.writer)
            db = self._file.db
            read_row = partial(feed_tables.read_row, db, feed)
            verdict = verify_run(feed, run, read_row, verify)
            self._report_verdict(chain, feed, verdict, result)

            updated = verdict.feed
            if verdict.rows:
                feed_tables.put_rows(db, feed.id, verdict.rows)
                size = sum(len(blob) + len(sig) for _, blob, sig, _ in verdict.rows)
                updated = msgspec.structs.replace(updated, bytes=feed.bytes + size)
            if verdict.fork is not None:
                feed_tables.put_fork(db, feed.id, verdict.fork)
            if updated != feed:
                self._put_feed(updated)
            if not feed.is_journal and (updated.fork is not None or updated.abandoned):
                updated = self._merge_branches(chain, run)

            result.added += len(verdict.rows)
            if run.writer == self.pub and verdict.rows:
                self.counters["own_returned"] += 1  # this node had lost them
            self.counters["record_filled"] += sum(1 for row in verdict.rows if row[0] <= feed.head.id)
            result.heads[run.writer] = Head(run.writer, updated.head, updated.fork)
            for number in verdict.damaged:
                self._quarantine(chain, run.writer, number, "its bytes don't fit the writer's signature")
        return result

    def _report_verdict(self, chain: str, feed: Feed, verdict: Verdict, result: MergeResult) -> None:
        subject = f"chain {chain}, records of {id_text(feed.node)}"
        if verdict.unsupported is not None:
            result.problems.append(self._report_unsupported(feed, verdict.unsupported))
        elif verdict.rows:
            # The feed is readable again, so withdraw the warning about its format.
            problem = self.unsupported.pop((chain, feed.writer), None)
            if problem is not None and problem in self.problems:
                self.problems.remove(problem)
        if verdict.error is not None:
            logger.debug("chain %s: rejected invalid records of node %016x", chain, feed.node)
            result.problems.append(f"{subject}: {verdict.error}")
            self.counters["record_refused"] += 1
        if verdict.fork is not None:
            logger.debug(
                "chain %s: feed of node %016x forked at record %d", chain, feed.node, verdict.fork.number
            )
            self.counters["forks"] += 1
        if verdict.diverged:
            result.diverged.append(feed.writer)
        if verdict.has_gap:
            result.behind.append(feed.writer)

    def _handle_damage(self, feed: Feed, errors: Sequence[tuple[int, RemoteError]]) -> None:
        """Moves damaged records to the quarantine.

        Records in an unknown format are only reported and stay for a build that reads them.
        """
        for number, error in errors:
            if isinstance(error, UnsupportedVersion):
                self._report_unsupported(feed, error)
            else:
                self._quarantine(feed.chain, feed.writer, number, str(error))

    def _report_unsupported(self, feed: Feed, error: UnsupportedVersion) -> str:
        problem = f"chain {feed.chain}, records of {id_text(feed.node)}: {error}"
        if self.unsupported.get((feed.chain, feed.writer)) != problem:
            self.unsupported[(feed.chain, feed.writer)] = problem
            self.problems.append(problem)
        self.counters["unsupported_version"] += 1
        return problem

    def _quarantine(self, chain: str, writer: bytes, number: int, reason: str) -> None:
        feed = self._feed(chain, writer)
        if feed_tables.quarantine(self._file.db, row_key(feed.id, number), reason, self._now_ms()):
            logger.debug("chain %s: quarantined record %d of node %016x", chain, number, feed.node)
            self.problems.append(
                f"chain {chain}, records of {id_text(node_id(writer))}, record {number}: {reason}"
            )
            self.counters["record_damaged"] += 1
            if feed.base.id < number <= feed.head.id:
                holes = tuple(sorted({*feed.holes, (number, number)}))
                self._put_feed(msgspec.structs.replace(feed, holes=holes))

    def _retain(self, chain: str, keep_bytes: int, keep_ms: int, floor: dict[bytes, int] | None) -> int:
        db = self._file.db
        feeds = self._feeds_of(chain)
        cuts = records_to_drop(
            db, feeds, keep_bytes=keep_bytes, before_ms=self._now_ms() - keep_ms, floor=floor
        )
        for writer, cut in cuts.items():
            feed = feeds[writer]
            last = cut.last
            span = (row_key(feed.id, 0), row_key(feed.id, last.id))
            db.execute("DELETE FROM records WHERE id BETWEEN ? AND ?", span)
            holes = tuple(
                (max(hole_first, last.id + 1), hole_last)
                for hole_first, hole_last in feed.holes
                if hole_last > last.id
            )
            self._put_feed(
                msgspec.structs.replace(feed, base=last, holes=holes, bytes=feed.bytes - cut.bytes)
            )
        return sum(cut.records for cut in cuts.values())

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
        total = sum(feed.head.id - feed.base.id for feed in self._feeds.values())
        records = max(records, ceil(share * total))
        feed_id, number = self._scrub_cursor
        for feed in sorted(self._feeds.values(), key=lambda f: f.id):
            if feed.id < feed_id or records <= 0:
                continue
            first = max(number if feed.id == feed_id else 0, feed.base.id) + 1
            errors, last_checked = feed_tables.check_records(
                self._file.db, feed, first, feed.head.id, records
            )
            self._handle_damage(feed, errors)
            records -= max(1, last_checked - first + 1)
            self._scrub_cursor = (feed.id, last_checked)

        if records > 0:
            # The batch wasn't used up, so the pass over all feeds is complete.
            self._scrub_cursor = (0, 0)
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
            # SQLITE_ERROR, such as a missing table, also means that the content is unusable.
            if not is_damaged(error) and getattr(error, "sqlite_errorcode", 1) != sqlite3.SQLITE_ERROR:
                raise LocalError(
                    f"chains {self.path}: {error}; check the disk and the file's owner"
                ) from error
            self._replace_file(str(error), opening=True)
        except ValueError as error:
            self._file.close()
            self._replace_file(str(error), opening=True, salvage=False)
        except NewerFormat as error:
            self._file.close()
            raise LocalError(
                f"chains {self.path}: {error}; start the newer build, or move the file away"
            ) from error

    def _read(self) -> None:
        """Connects to the file, loads the feeds, and quarantines stray records and damaged recent records."""
        db = self._file.connect()
        feed_tables.prepare(db, self._mesh)
        feeds, altered = feed_tables.load(db, self._mesh)
        for chain, problem in altered:
            self.problems.append(problem)
            if chain is None:
                self._all_own_heads_lost = True
            elif chain:
                self._own_head_lost.add(chain)

        self._feeds = {}
        self._chains = {}
        self._publish_feeds({(f.chain, f.writer): f for f in feeds})
        for key in feed_tables.stray_keys(db, feeds):
            feed_tables.quarantine(db, key, "belongs to no writer", self._now_ms())
            self.problems.append(f"chains {self.path}: record {record_number(key)} belongs to no writer")
        for feed in feeds:
            first = max(feed.base.id, feed.head.id - feed_tables.TAIL_CHECKED) + 1
            errors, _ = feed_tables.check_records(db, feed, first, feed.head.id, feed_tables.TAIL_CHECKED + 1)
            self._transaction = _Transaction()
            self._handle_damage(feed, errors)
            self._publish_feeds(self._transaction.feeds)

    def _replace_file(self, reason: str, *, opening: bool = False, salvage: bool = True) -> None:
        """Moves the file aside and starts a new one with the rows that can still be read."""
        feeds = dict(self._feeds)
        self._file.close()
        try:
            aside = move_aside(self.path, self._now_ms())
        except OSError as error:
            raise LocalError(f"chains {self.path}: {reason}, and can't be moved: {error.strerror}") from error

        logger.debug("moved the unusable %s to %s", self.path.name, aside.name)
        self._file.create()
        db = self._file.connect()
        feed_tables.prepare(db, self._mesh)
        if salvage:
            self._file.run_transaction(lambda: self._copy_rows(db, aside, feeds), durable=True)
        self._all_own_heads_lost = opening
        self._own_head_confirmed.clear()
        (kept,) = db.execute("SELECT count(*) FROM records").fetchone()
        self.problems.append(
            f"chains {self.path}: {reason}; moved to {aside.name}, of which {counted(kept, 'record')} could be "
            f"read; {RECOVERY_TEXT}"
        )
        self.counters["file_replaced"] += 1
        self._read()
        self._reader_outdated = True

    def _copy_rows(self, db: sqlite3.Connection, aside: Path, feeds: dict[tuple[str, bytes], Feed]) -> None:
        column_counts = {"feeds": 5, "records": 5, "forks": 2}
        for table, row in feed_tables.salvage(aside):
            sql = f"INSERT OR IGNORE INTO {table} VALUES ({', '.join('?' * column_counts[table])})"
            if table != "records" or feed_tables.is_intact((row[0], *row[2:])):
                db.execute(sql, row)
        for feed in feeds.values():
            feed_tables.put_feed(db, feed)
