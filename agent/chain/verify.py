"""Verifies received records: each must be signed by its writer and link to the previous record. Pure.

A feed is the sequence of one writer's records in one chain, and a run is a batch of consecutive records of a feed.

The sender needn't be trusted. Each record contains the hash of the previous one, so the signature of a run's last
record authenticates the whole run. A sender can still corrupt the signature of an earlier record. The periodic scrub
detects that, and the node fetches the record from another member.

Two different signed records with the same number are a fork. Each node keeps its own branch, until the writer signs a
marker that abandons the disputed numbers and continues above them (`agent.chain.replication.forks`).
"""

import hashlib
import itertools
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from agent.chain.record import (
    DAMAGE_KIND,
    RECORD_MAX_BYTES,
    SIGNATURE_CONTEXT,
    Record,
    UnsupportedVersion,
    decode,
    genesis_hash,
    is_readable,
    record_hash,
)
from discovery.errors import RemoteError
from discovery.identity import id_text, node_id
from discovery.time_units import MINUTE_MS

NUMBER_MAX = 2**40 - 1
"""Highest record number; no feed gets this long."""
NODE_CHAIN = "node/"
FORKED = "forked"
"""Body key that makes a `chain.damage` record a marker, which abandons the numbers of a fork."""
FOLLOWS = "follows"
"""Body key of a marker for the hash of the last record before the fork."""
FORK_GAP = 2**20
"""Count of numbers that a marker skips, so that it is also above the branches that its writer hasn't seen."""
NUMBERS_PER_MINUTE = 64
EPOCH_MINUTE = 28_927_000
"""Start of the count in `unused_number`, in minutes since 1970. It is in 2024, before any record was written."""

type Pub = Annotated[bytes, Meta(min_length=32, max_length=32)]
type Hash = Annotated[bytes, Meta(min_length=32, max_length=32)]
type Number = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
type Blob = Annotated[bytes, Meta(max_length=RECORD_MAX_BYTES)]
type Sig = Annotated[bytes, Meta(max_length=64)]
type Span = tuple[Number, Number]
"""An inclusive range of record numbers."""
type Row = tuple[Blob, Sig]
"""An encoded record and its signature."""
type Verify = Callable[[bytes, bytes, bytes], bool]


class RecordRef(NamedTuple):
    """The number and hash that identify a record. Each record refers to its predecessor by that hash."""

    id: Number
    hash: Hash


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The newest record that a node has from one writer, and the number of the first conflicting record (fork), if any."""

    writer: Pub
    link: RecordRef
    fork: Number | None = None


class RecordRun(msgspec.Struct, frozen=True, array_like=True):
    """A batch of consecutive records of one feed, as sent between nodes.

    `start` is the record before the first row, and `holes` are the numbers that the sender lacks. `cut` is True if
    the sender has deleted all records up to `start`.
    """

    writer: Pub
    start: RecordRef
    rows: Annotated[list[Row], Meta(max_length=65_536)] = []
    holes: Annotated[list[Span], Meta(max_length=4096)] = []
    forks: Annotated[list[Row], Meta(max_length=2)] = []
    """Two records with the same number: the proof of a fork."""
    cut: bool = False


class Feed(msgspec.Struct, frozen=True):
    """The local state of one writer's records in one chain.

    `base` is the last record that retention has deleted, `head` is the newest record, and `holes` are the missing
    numbers between the two.
    """

    id: int
    chain: str
    writer: bytes
    base: RecordRef
    head: RecordRef
    fork: int | None = None
    holes: tuple[Span, ...] = ()
    bytes: int = 0
    abandoned: tuple[Span, ...] = ()
    """The numbers that the writer gave up after forks."""
    has_stranded: bool = False
    """True if records with abandoned numbers are stored here, and wait for their copies."""
    replaced: int = 0
    """Count of the records that were deleted here because their copies had arrived."""

    @property
    def node(self) -> int:
        return node_id(self.writer)

    @property
    def is_journal(self) -> bool:
        return self.chain == NODE_CHAIN + id_text(self.node)

    @property
    def missing(self) -> int:
        """Number of records between `base` and `head` that this node lacks."""
        return sum(last - first + 1 for first, last in self.holes)

    @property
    def records(self) -> int:
        return self.head.id - self.base.id - self.missing


class Fork(NamedTuple):
    """Proof that a writer has signed two different records with the same number: the number and both records."""

    number: int
    rows: tuple[Row, Row]


class Verdict(msgspec.Struct):
    """The result of verifying a batch of received records: the log's new state, the rows to store, and problems."""

    feed: Feed
    rows: list[tuple[int, bytes, bytes, int]] = msgspec.field(default_factory=list)
    """Number, bytes, signature and time (Unix milliseconds) of each record to store."""
    fork: Fork | None = None
    diverged: bool = False
    """True if the run continues from a different record than the one stored here under the same number."""
    has_gap: bool = False
    """True if records are missing before the run, and the sender hasn't declared them as holes."""
    unsupported: UnsupportedVersion | None = None
    error: str | None = None
    """Reason why the rest of the run was rejected."""
    damaged: list[int] = msgspec.field(default_factory=list)
    """Numbers of records stored here that were found altered."""


def feed_genesis_hash(mesh: str, chain: str, pub: bytes) -> bytes:
    """Returns the `prev` hash of a feed's first record, which binds the feed to its mesh, chain and writer."""
    if chain == NODE_CHAIN + id_text(node_id(pub)):
        return genesis_hash(pub)
    name = b"\0".join((b"feed", mesh.encode(), chain.encode(), pub))
    return hashlib.sha256(SIGNATURE_CONTEXT + name).digest()


def unused_number(now_ms: int) -> int:
    """Returns a record number, derived from the time, that is higher than any that a feed can have reached.

    No feed sustains more than NUMBERS_PER_MINUTE. A node that has lost its own feed continues above this number,
    because reusing an old number would be a fork.
    """
    return max(0, now_ms // MINUTE_MS - EPOCH_MINUTE) * NUMBERS_PER_MINUTE


def abandoned_span(record: Record) -> Span | None:
    """Returns the range of record numbers that a record declares abandoned to end a fork, or None if it declares none."""
    return _lost_numbers(record) if (record.body or {}).get(FORKED) is True else None


def verify_run(feed: Feed, run: RecordRun, read_row: Callable[[int], Row | None], verify: Verify) -> Verdict:
    """Verifies a batch of received records (`run`) against the local copy of their log (`feed`). Stores nothing.

    `read_row(number)` returns a stored record.
    """
    return _Verifier(feed, run, read_row, verify).check()


def with_abandoned(feed: Feed, spans: Iterable[Span]) -> Feed:
    """Returns a copy of `feed` in which the record numbers in `spans` are abandoned, as happens when a fork is resolved.

    These numbers no longer count as missing, and a fork at one of them is cleared.
    """
    abandoned = merge_spans([*feed.abandoned, *spans])
    holes = list(feed.holes)
    for span in abandoned:
        holes = subtract_span(holes, span)
    fork = None if feed.fork is None or in_spans(feed.fork, abandoned) else feed.fork
    return msgspec.structs.replace(feed, abandoned=abandoned, holes=tuple(holes), fork=fork)


class _StopReading(Exception):
    """Raised to stop verifying a batch of received records, and ignore its remaining records."""


@dataclass(eq=False)
class _Verifier:
    """The working state of one `verify_run` call."""

    feed: Feed
    run: RecordRun
    read_row: Callable[[int], Row | None]
    verify: Verify

    def __post_init__(self) -> None:
        self.verdict = Verdict(self.feed)
        self.head = self.feed.head
        self.base = self.feed.base
        self.holes = list(self.feed.holes)
        self.sender_holes = list(self.run.holes)
        """Ranges of record numbers that the sender has declared missing."""
        self.forked_at = self.feed.fork
        self.abandoned: list[Span] = []
        """The spans of the accepted markers."""
        self.pending: list[tuple[int, bytes, bytes, int]] = []
        """Rows whose hash links are valid, and which still wait for a signature check."""
        self.before_pending = (self.head, list(self.holes))
        """The head and the holes to restore if no pending row has a valid signature."""

    def check(self) -> Verdict:
        if len(self.run.forks) == 2:
            self._note_fork(self.run.forks[0], self.run.forks[1])
        try:
            self._check_start()
            for row in self.run.rows:
                self._check_row(row)
        except _StopReading:
            pass
        self._accept_pending()

        if self.head == self.base != self.feed.base:
            # `_check_start` adopted the sender's start, but no valid record followed it.
            self.head = self.feed.head
            self.base = self.feed.base
        feed = msgspec.structs.replace(
            self.feed, base=self.base, head=self.head, fork=self.forked_at, holes=merge_spans(self.holes)
        )
        self.verdict.feed = with_abandoned(feed, self.abandoned)
        return self.verdict

    def _check_start(self) -> None:
        """Handles a sender that has already deleted old records which this node hasn't received.

        If the local copy is empty, it begins where the sender's copy begins. Otherwise, and always for the admin chain,
        the skipped numbers are marked as missing. Stored records are never deleted.
        """
        start = self.run.start
        if not self.run.cut or start.id <= self.head.id:
            return
        if self.head == self.base and self.feed.chain != "admin":
            self.base = self.head = start
            self.before_pending = (start, [])
        else:
            self.sender_holes.append((self.head.id + 1, start.id))

    def _check_row(self, row: Row) -> None:
        """Decodes and checks one received record, and notes the outcome in `self.verdict`.

        Raises _StopReading if this record and the rest of its batch must be ignored.
        """
        blob, sig = row
        digest = record_hash(blob)
        try:
            record = decode(blob)
        except UnsupportedVersion as error:
            # A valid signature distinguishes a genuine record in an unknown format from a corrupt version byte.
            self._accept_pending()
            if self._is_signed(digest, sig):
                self.verdict.unsupported = error
            else:
                self.verdict.error = "its bytes don't fit the writer's signature"
            raise _StopReading from None
        except RemoteError as error:
            self.verdict.error = str(error)
            raise _StopReading from None

        if record.id > NUMBER_MAX or record.id == 0:
            self.verdict.error = f"record number {record.id}"
            raise _StopReading
        if record.id <= self.head.id:
            self._check_old_number(record, digest, row)
        else:
            self._check_new_number(record, digest, row)

    def _check_old_number(self, record: Record, digest: bytes, row: Row) -> None:
        """Checks a received record whose number is no higher than that of the newest local record.

        The record may be a duplicate, conflict with the stored record of that number, or supply a missing record.
        """
        number = record.id
        if number <= self.base.id:
            return
        if any(other == number and record_hash(blob) == digest for other, blob, _, _ in self.pending):
            return

        stored = self.read_row(number)
        if stored is not None:
            self._compare_with_stored(number, digest, row, stored)
        elif in_spans(number, self.holes):
            self._fill_hole(record, digest, row)

    def _compare_with_stored(self, number: int, digest: bytes, row: Row, stored: Row) -> None:
        """Detects local damage or a fork if a received record differs from the stored record with its number."""
        stored_blob, stored_sig = stored
        stored_digest = record_hash(stored_blob)
        if stored_digest == digest:
            return
        _, sig = row
        if not self._is_signed(stored_digest, stored_sig):
            self.verdict.damaged.append(number)
        elif self._is_signed(digest, sig):
            self._note_fork(stored, row)
            raise _StopReading

    def _fill_hole(self, record: Record, digest: bytes, row: Row) -> None:
        """Accepts a record that was missing locally, if it is signed and the next stored record has its hash as `prev`."""
        number = record.id
        self._require_signature(number, digest, row)

        expected_hash = self.head.hash if number == self.head.id else None
        following = self.read_row(number + 1)
        if following is not None and is_readable(following[0]):
            expected_hash = decode(following[0]).prev
        if expected_hash is not None and expected_hash != digest and record.kind != DAMAGE_KIND:
            self.verdict.error = f"record {number}: not the one that record {number + 1} follows"
            raise _StopReading

        self._accept_pending()
        self.verdict.rows.append((number, *row, record.emitted_at_ms))
        self.holes = subtract_span(self.holes, (number, number))
        self.abandoned += filter(None, [abandoned_span(record)])

    def _check_new_number(self, record: Record, digest: bytes, row: Row) -> None:
        """Checks a received record that is newer than all local ones, and queues it for signature verification."""
        number = record.id
        lost_numbers = _lost_numbers(record)
        abandoned = abandoned_span(record)
        if abandoned is not None:
            self._check_marker(record, abandoned, digest, row)
        if not self.pending:
            self.before_pending = (self.head, list(self.holes))
        if number != self.head.id + 1 or record.prev != self.head.hash:
            self._accept_pending()
            self._check_broken_link(number, digest, row, lost_numbers)
        if lost_numbers is not None:
            self.holes = subtract_span(self.holes, lost_numbers)
        self.pending.append((number, *row, record.emitted_at_ms))
        self.head = RecordRef(number, digest)
        if abandoned is not None:
            self.abandoned.append(abandoned)

    def _check_marker(self, marker: Record, abandoned: Span, digest: bytes, row: Row) -> None:
        """Validates a record that ends a fork (a marker). Raises _StopReading if it isn't signed, or the fork began earlier.

        If the local copy diverges before the marker's range, that fork must be located first, because it couldn't be
        detected once both copies have the same newest record.
        """
        self._require_signature(marker.id, digest, row)
        last_common = abandoned[0] - 1
        stored = self.read_row(last_common)
        expected_hash = (marker.body or {}).get(FOLLOWS)
        differs = stored is not None and expected_hash not in (None, record_hash(stored[0]))
        if differs and self.forked_at is None and not self._is_abandoned(last_common):
            self.verdict.diverged = True
            raise _StopReading

    def _is_abandoned(self, number: int) -> bool:
        return in_spans(number, [*self.feed.abandoned, *self.abandoned])

    def _check_broken_link(self, number: int, digest: bytes, row: Row, lost_numbers: Span | None) -> None:
        """Checks a new record that doesn't directly follow the newest local one, and marks skipped numbers as missing.

        Raises _StopReading unless the record is signed, and the sender or the writer has declared that it lacks the
        skipped records.
        """
        _, sig = row
        next_number = self.head.id + 1
        if lost_numbers is None and number == next_number:
            # The number is right but the previous hash isn't, so a signed record belongs to another branch.
            self.verdict.diverged = self._is_signed(digest, sig)
            raise _StopReading

        gap = (next_number, number - 1)
        declared_gaps = list(self.sender_holes)
        if lost_numbers is not None:
            declared_gaps.append(lost_numbers)
        if not _covers(gap, declared_gaps):
            self.verdict.has_gap = True
            raise _StopReading
        self._require_signature(number, digest, row)
        if number > next_number:
            self.holes.append(gap)

    def _accept_pending(self) -> None:
        """Accepts the records that await signature verification, up to the newest one with a valid signature.

        Each record contains the hash of its predecessor, so that one signature also authenticates the earlier records.
        """
        if not self.pending:
            self.before_pending = (self.head, list(self.holes))
            return
        while self.pending:
            number, blob, sig, _ = self.pending[-1]
            if self._is_signed(record_hash(blob), sig):
                break
            self.verdict.error = f"record {number}: its bytes don't fit the writer's signature"
            self.pending.pop()
        if self.pending:
            self.verdict.rows += self.pending
            number, blob, _, _ = self.pending[-1]
            self.head = RecordRef(number, record_hash(blob))
        else:
            self.head, self.holes = self.before_pending
        self.pending = []
        self.before_pending = (self.head, list(self.holes))

    def _note_fork(self, one: Row, other: Row) -> None:
        """Notes the number that `one` and `other` share, if they prove a fork.

        A fork is two different signed records with the same number. It is ignored if the writer has already resolved
        it, or if a fork at the same or a lower number is known.
        """
        number = forked_number(one, other, self.run.writer, self.verify)
        if number is None:
            return
        is_earliest = self.forked_at is None or number < self.forked_at
        if is_earliest and not self._is_abandoned(number):
            self.forked_at = number
            self.verdict.fork = Fork(number, (one, other))

    def _require_signature(self, number: int, digest: bytes, row: Row) -> None:
        _, sig = row
        if not self._is_signed(digest, sig):
            self.verdict.error = f"record {number}: its bytes don't fit the writer's signature"
            raise _StopReading

    def _is_signed(self, digest: bytes, sig: bytes) -> bool:
        return self.verify(self.run.writer, SIGNATURE_CONTEXT + digest, sig)


def forked_number(one: Row, other: Row, pub: bytes, verify: Verify) -> int | None:
    """Returns the number that two different signed records of one writer share, or None if they prove no fork."""
    numbers = set()
    for blob, sig in (one, other):
        try:
            numbers.add(decode(blob).id)
        except RemoteError:
            return None
        if not verify(pub, SIGNATURE_CONTEXT + record_hash(blob), sig):
            return None
    return numbers.pop() if len(numbers) == 1 and one[0] != other[0] else None


def _lost_numbers(record: Record) -> Span | None:
    """Returns the range of numbers that a `chain.damage` record declares lost, or None for any other record."""
    if record.kind != DAMAGE_KIND or not record.body:
        return None
    first = record.body.get("first")
    last = record.body.get("last")
    if not isinstance(last, int) or not 0 <= last < record.id:
        return None
    if isinstance(first, int) and first > 0:
        return first, last
    return 1, last


def in_spans(number: int, spans: Iterable[Span]) -> bool:
    return any(first <= number <= last for first, last in spans)


def _covers(gap: Span, spans: Iterable[Span]) -> bool:
    first, last = gap
    for span_first, span_last in sorted(spans):
        if span_first <= first <= span_last:
            first = span_last + 1
    return first > last


def gaps_in(span: Span, numbers: Iterable[int]) -> list[Span]:
    """Returns the parts of `span` that are missing from `numbers`, which must be in ascending order."""
    first, last = span
    bounds = itertools.pairwise(itertools.chain([first - 1], numbers, [last + 1]))
    return [(before + 1, after - 1) for before, after in bounds if after > before + 1]


def subtract_span(spans: Iterable[Span], removed: Span) -> list[Span]:
    """Returns `spans` without the numbers in the inclusive range `removed`."""
    removed_first, removed_last = removed
    remaining = []
    for first, last in spans:
        if removed_last < first or last < removed_first:
            remaining.append((first, last))
            continue
        if first < removed_first:
            remaining.append((first, removed_first - 1))
        if removed_last < last:
            remaining.append((removed_last + 1, last))
    return remaining


def merge_spans(spans: Iterable[Span]) -> tuple[Span, ...]:
    """Sorts ranges of numbers, and merges those that overlap or are adjacent."""
    merged: list[Span] = []
    for first, last in sorted(spans):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return tuple(merged)
