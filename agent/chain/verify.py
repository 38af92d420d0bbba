"""Verification of records that another node sent: each record must be signed by its writer and follow the one
before it.

The sender plays no part. A run of records is accepted by its links and the signature of its last record: each
record contains the hash of the previous one, so only the writer can have made any of them. A sender can still
spoil the signature of a record inside the run. The scrub finds such a record, and the node fetches it from
another member.

A feed is the sequence of one writer's records in one chain. Two signed records with the same number are a fork.
Every node then freezes the feed below that number. A journal goes on when its writer has signed a record that
resumes it above both branches, as after its disk was restored from a snapshot. Pure.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from agent.chain.record import (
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

NUMBER_MAX = 2**40 - 1
"""Highest record number; no feed gets this long."""
NODE_CHAIN = "node/"
FORKED = "forked"
"""Key in the `chain.damage` record that resumes a journal after a fork. Versions up to 0.4.0 see only lost records in it."""
NUMBERS_A_MINUTE = 64
NUMBERS_FROM_MINUTE = 28_927_000
"""A minute in 2024. No record is older."""

Pub = Annotated[bytes, Meta(min_length=32, max_length=32)]
Hash = Annotated[bytes, Meta(min_length=32, max_length=32)]
Number = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
Blob = Annotated[bytes, Meta(max_length=RECORD_MAX_BYTES)]
Sig = Annotated[bytes, Meta(max_length=64)]
Span = tuple[Number, Number]
Row = tuple[Blob, Sig]
Verify = Callable[[bytes, bytes, bytes], bool]


class RecordRef(NamedTuple):
    """Number and hash of a record, to which the next record refers."""

    id: Number
    hash: Hash


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The newest record that a node has of a feed, and the number at which the feed is forked, if it is."""

    writer: Pub
    link: RecordRef
    fork: Number | None = None


class RecordRun(msgspec.Struct, frozen=True, array_like=True):
    """Consecutive records of a feed, as one node sends them to another. The sender itself lacks the numbers in
    `holes`. `start` is the record before the first row. `cut`: the sender deleted everything up to `start`."""

    writer: Pub
    start: RecordRef
    rows: Annotated[list[Row], Meta(max_length=65_536)] = []
    holes: Annotated[list[Span], Meta(max_length=4096)] = []
    forks: Annotated[list[Row], Meta(max_length=2)] = []
    """Two records with the same number: the proof of a fork."""
    cut: bool = False


class Feed(msgspec.Struct, frozen=True):
    """The state of one writer's feed in one chain on this node. `base` is the last deleted record, and `holes`
    lie between `base` and `head`."""

    id: int
    chain: str
    writer: bytes
    base: RecordRef
    head: RecordRef
    fork: int | None = None
    holes: tuple[Span, ...] = ()
    bytes: int = 0

    @property
    def node(self) -> int:
        return node_id(self.writer)

    @property
    def is_journal(self) -> bool:
        return self.chain == NODE_CHAIN + id_text(self.node)

    @property
    def missing(self) -> int:
        """Number of records between `base` and `head` that are not here."""
        return sum(last - first + 1 for first, last in self.holes)

    @property
    def records(self) -> int:
        return self.head.id - self.base.id - self.missing


class Fork(NamedTuple):
    """Number at which a feed is forked, and the two records that prove it."""

    number: int
    rows: tuple[Row, Row]


class Verdict(msgspec.Struct):
    """Result of the verification of a run: the new state of the feed, the rows to store, and the problems
    found."""

    feed: Feed
    rows: list[tuple[int, bytes, bytes, int]] = msgspec.field(default_factory=list)
    """Number, bytes, signature and time (Unix milliseconds) of each record to store."""
    fork: Fork | None = None
    diverged: bool = False
    """True if the run continues from a different record than the one stored here under the same number."""
    has_gap: bool = False
    """True if records are missing between the stored ones and the run, and the sender does not say that it
    lacks them."""
    unsupported: UnsupportedVersion | None = None
    error: str | None = None
    """Reason why the rest of the run was rejected."""
    damaged: list[int] = msgspec.field(default_factory=list)
    """Numbers of records stored here that were found altered."""


def feed_genesis_hash(mesh: str, chain: str, pub: bytes) -> bytes:
    """Returns the hash that the first record of this writer in this chain of this mesh names as its previous
    record. So the record is valid nowhere else."""
    if chain == NODE_CHAIN + id_text(node_id(pub)):
        return genesis_hash(pub)
    name = b"\0".join((b"feed", mesh.encode(), chain.encode(), pub))
    return hashlib.sha256(SIGNATURE_CONTEXT + name).digest()


def unused_number(now_ms: int) -> int:
    """Returns a number that no record of a feed can have yet, because no feed grows faster for long. A node
    that lost its own feed continues above it. Otherwise it would write a second record with an old number, and
    every node that holds the old one would freeze the feed."""
    return max(0, now_ms // 60_000 - NUMBERS_FROM_MINUTE) * NUMBERS_A_MINUTE


def resumes(record: Record) -> bool:
    """Returns True for a record that ends all forks before it in a journal."""
    return _lost_numbers(record) is not None and (record.body or {}).get(FORKED) is True


def verify_run(
    feed: Feed,
    parcel: RecordRun,
    held: Callable[[int], Row | None],
    verify: Verify,
    resumed_at: Callable[[], int] = lambda: 0,
) -> Verdict:
    """Compares a run with the feed and returns the result. `held` returns the stored record with a number, and
    `resumed_at` the number of the last stored one that `resumes` it."""
    return _Verifier(feed, parcel, held, verify, resumed_at).check()


class _StopReading(Exception):
    """Raised to ignore the rest of the run."""


class _Verifier:
    def __init__(
        self,
        feed: Feed,
        parcel: RecordRun,
        held: Callable[[int], Row | None],
        verify: Verify,
        resumed_at: Callable[[], int],
    ) -> None:
        self.feed, self.parcel, self.held, self.verify = feed, parcel, held, verify
        self.resumed_at = resumed_at
        self.verdict = Verdict(feed)
        self.head, self.base = feed.head, feed.base
        self.holes = list(feed.holes)
        self.sender_holes = list(parcel.holes)
        """Numbers that the sender says it lacks."""
        self.frozen = feed.fork
        self.pending: list[tuple[int, bytes, bytes, int]] = []
        """Linked rows at the end of the run that are not accepted yet."""
        self.pending_from = (self.head, list(self.holes))

    def check(self) -> Verdict:
        if len(self.parcel.forks) == 2:
            self._freeze_at_fork(self.parcel.forks[0], self.parcel.forks[1])
        try:
            self._check_start()
            for row in self.parcel.rows:
                self._check_row(row)
        except _StopReading:
            pass
        self._accept_pending()
        if self.head == self.base != self.feed.base:
            self.head, self.base = self.feed.head, self.feed.base
        self.verdict.feed = msgspec.structs.replace(
            self.feed, base=self.base, head=self.head, fork=self.frozen, holes=merge_spans(self.holes)
        )
        return self.verdict

    def _check_start(self) -> None:
        """Handles a sender whose feed begins beyond the newest record here. If this node has no record and one
        follows, its feed begins there too. Otherwise the records between are missing here. No stored record is
        deleted for it."""
        start = self.parcel.start
        if not self.parcel.cut or start.id <= self.head.id:
            return
        if self.head == self.base and self.feed.chain != "admin":
            self.base = self.head = start
            self.pending_from = (start, [])
        else:
            self.sender_holes.append((self.head.id + 1, start.id))

    def _check_row(self, row: Row) -> None:
        blob, sig = row
        digest = record_hash(blob)
        try:
            record = decode(blob)
        except UnsupportedVersion as error:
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
        if self.frozen is not None and record.id >= self.frozen:
            is_above = self.feed.is_journal and record.id > max(self.frozen, self.head.id)
            if not (is_above and resumes(record) and self._is_signed(digest, sig)):
                raise _StopReading
            self.frozen = None
        if record.id <= self.head.id:
            self._check_old_number(record, digest, row)
        else:
            self._check_new_number(record, digest, row)

    def _check_old_number(self, record: Record, digest: bytes, row: Row) -> None:
        """Checks a record whose number is not above the newest one here."""
        number = record.id
        if number <= self.base.id or any(
            n == number and record_hash(b) == digest for n, b, _, _ in self.pending
        ):
            return
        ours = self.held(number)
        if ours is not None:
            mine = record_hash(ours[0])
            if mine == digest:
                return
            if not self._is_signed(mine, ours[1]):
                self.verdict.damaged.append(number)
            elif self._is_signed(digest, row[1]):
                self._freeze_at_fork(ours, row)
                raise _StopReading
            return
        if not any(first <= number <= last for first, last in self.holes):
            return
        if not self._is_signed(digest, row[1]):
            self.verdict.error = f"record {number}: its bytes don't fit the writer's signature"
            raise _StopReading
        after = self.head.hash if number == self.head.id else None
        following = self.held(number + 1)
        if following is not None and is_readable(following[0]):
            after = decode(following[0]).prev
        if after is not None and after != digest and record.kind != "chain.damage":
            self.verdict.error = f"record {number}: not the one that record {number + 1} follows"
            raise _StopReading
        self._accept_pending()
        self.verdict.rows.append((number, *row, record.emitted_at_ms))
        self.holes = subtract_span(self.holes, (number, number))

    def _check_new_number(self, record: Record, digest: bytes, row: Row) -> None:
        """Checks a record that is newer than the newest one here."""
        number = record.id
        lost_numbers = _lost_numbers(record)
        if not self.pending:
            self.pending_from = (self.head, list(self.holes))
        if number != self.head.id + 1 or record.prev != self.head.hash:
            self._accept_pending()
            gap = (self.head.id + 1, number - 1)
            declared = _covers(gap, [*self.sender_holes, *([lost_numbers] if lost_numbers else [])])
            if lost_numbers is None and number == self.head.id + 1:
                self.verdict.diverged = self._is_signed(digest, row[1])
                raise _StopReading
            if not declared:
                self.verdict.has_gap = True
                raise _StopReading
            if not self._is_signed(digest, row[1]):
                self.verdict.error = f"record {number}: its bytes don't fit the writer's signature"
                raise _StopReading
            if gap[0] <= gap[1]:
                self.holes.append(gap)
        if lost_numbers is not None:
            self.holes = subtract_span(self.holes, lost_numbers)
        self.pending.append((number, *row, record.emitted_at_ms))
        self.head = RecordRef(number, digest)

    def _accept_pending(self) -> None:
        """Accepts the pending rows up to the last one with a valid signature."""
        if not self.pending:
            self.pending_from = (self.head, list(self.holes))
            return
        while self.pending:
            number, blob, sig, _ = self.pending[-1]
            if self._is_signed(record_hash(blob), sig):
                break
            self.verdict.error = f"record {number}: its bytes don't fit the writer's signature"
            self.pending.pop()
        if self.pending:
            self.verdict.rows += self.pending
            self.head = RecordRef(self.pending[-1][0], record_hash(self.pending[-1][1]))
        else:
            self.head, self.holes = self.pending_from
        self.pending = []
        self.pending_from = (self.head, list(self.holes))

    def _freeze_at_fork(self, one: Row, other: Row) -> None:
        """Freezes the feed if these two records prove a fork below the known one, and none that is over."""
        found = forked_number(one, other, self.parcel.writer, self.verify)
        if found is not None and (self.frozen is None or found < self.frozen) and found >= self.resumed_at():
            self.frozen = found
            self.verdict.fork = Fork(found, (one, other))

    def _is_signed(self, digest: bytes, sig: bytes) -> bool:
        return self.verify(self.parcel.writer, SIGNATURE_CONTEXT + digest, sig)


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
    """Returns the numbers that the writer itself lost, as a `chain.damage` record of its journal explains them."""
    if record.kind != "chain.damage" or not record.body:
        return None
    first, last = record.body.get("first"), record.body.get("last")
    if not isinstance(last, int) or not 0 <= last < record.id:
        return None
    return (first if isinstance(first, int) and first > 0 else 1), last


def _covers(gap: Span, spans: Iterable[Span]) -> bool:
    first, last = gap
    for a, b in sorted(spans):
        if a <= first <= b:
            first = b + 1
    return first > last


def subtract_span(spans: Iterable[Span], taken: Span) -> list[Span]:
    """Returns the same spans without the numbers of `taken`, which includes its first and its last number."""
    left = []
    for first, last in spans:
        if taken[1] < first or last < taken[0]:
            left.append((first, last))
            continue
        if first < taken[0]:
            left.append((first, taken[0] - 1))
        if taken[1] < last:
            left.append((taken[1] + 1, last))
    return left


def merge_spans(spans: Iterable[Span]) -> tuple[Span, ...]:
    """Returns the same numbers in as few spans as possible, in ascending order."""
    found: list[Span] = []
    for first, last in sorted(spans):
        if found and first <= found[-1][1] + 1:
            found[-1] = (found[-1][0], max(last, found[-1][1]))
        else:
            found.append((first, last))
    return tuple(found)
