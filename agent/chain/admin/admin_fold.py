"""The fold of the admin chain: the same records give the same state on every node, in whatever order they
arrive.

Records count in the order of their positions, as soon as they are here. Whatever a clock said, a later decision
stands behind everything that its node knew. A late record is put at its place, and the following ones are
folded again from an earlier snapshot. The state only says what is desired, so it is safe to fold again.

A revocation names a position and also voids earlier commits: whatever the key signed beyond that position is
void, even if it stands before the revocation. The fold then starts again from before that position, with this
cut known. A cut stays even if it voids the grant that allowed its author to make it: the first one in the order
wins. So the state is that of one pass over all records with the final cuts known from the start, which is what
`verdicts` computes.

The fold holds only the newest records (`trim`), and a checkpoint stands for the earlier ones. A record that
belongs before the checkpoint sets `needs_refold`. The fold then continues with its records, and its owner
builds another fold from an older checkpoint.
"""

from __future__ import annotations

import bisect
import hashlib
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from agent.chain.admin.admin_record import AdminEvent
from agent.chain.admin.admin_rules import Rules, VoidReason, VoidRecord
from agent.chain.admin.admin_state import AdminState, Folded, Revocation, genesis_roster
from agent.chain.admin.genesis import first_state, saved_rows
from agent.chain.hlc import BEGINNING, Position, is_too_far_ahead, stamp_after
from agent.core.ops.message import VERBS, ulid_bytes
from discovery.errors import Refused

FOLD_VERSION = 16
"""Version of the result. A change that gives the same records another state needs a new version, which makes
all stored checkpoints void."""
CHECKPOINT_EVERY = 32
ID_BYTES = 16
UNSORTED_IDS_MAX = 1024


class Checkpoint(msgspec.Struct, frozen=True):
    """The fold of exactly the first `count` records, up to the position `end`."""

    count: int
    end: Position
    state: Folded
    ids: bytes = b""
    """Ids of the valid ops, 16 bytes each, sorted."""
    tops: dict[int, int] = {}
    """Highest record number of each node among these records."""
    forks: dict[int, int] = {}
    """Forks that were known."""

    def fits(self, cuts: Mapping[str, Revocation], forks: Mapping[int, int]) -> bool:
        """Returns True if a fold of all records with these cuts and forks goes through this checkpoint."""
        forked = any(
            self.forks.get(node) != number and self.tops.get(node, 0) >= number
            for node, number in forks.items()
        )
        return not forked and _cuts_leave(self.end, self.state, cuts)


class _Snapshot(NamedTuple):
    """The state before the held event with index `at`."""

    at: int
    end: Position
    state: Folded

    @property
    def final(self) -> bool:
        """True if no record behind this snapshot made a cut in it, so that it is the fold of its records alone."""
        return all(cut.set_at <= self.end for cut in self.state.cuts.values())


class AdminFold:
    """Folds the admin chain of a mesh that began with the roster `genesis` (lines of `authorized_keys`).

    `add` takes each event once, in any order, and `advance` returns the state with them. The fold starts from
    `base`, with `cuts` and `forks` known.
    """

    def __init__(
        self,
        genesis: str | list[str],
        *,
        base: Checkpoint | None = None,
        cuts: Mapping[str, Revocation] | None = None,
        forks: Mapping[int, int] | None = None,
        checkpoint_every: int = CHECKPOINT_EVERY,
    ) -> None:
        self._genesis = genesis
        self._every = checkpoint_every
        base = base or Checkpoint(0, BEGINNING, first_state(genesis))
        self._first = base.count
        """Number of records before the held ones."""
        self._tops = dict(base.tops)
        self._ids = _OpIds(base.ids)
        """Ids of the valid ops before the held events."""
        self._snapshots = [_Snapshot(0, base.end, base.state.copy())]
        self._events: list[AdminEvent] = []
        """Held events, in order."""
        self._waiting: list[AdminEvent] = []
        """Added events that are not in order yet."""
        self._folded = 0
        """Number of held events that are folded."""
        self._rules = Rules(forks)
        self._state = base.state.copy()
        self._state.cuts |= cuts or {}
        self._ops: dict[str, int] = {}
        """Ids of the valid ops among the held events, with the index of the event."""
        self.needs_refold = False
        """True if a record belongs before the held ones, so that the state must be folded again from an older
        checkpoint."""
        self.refolded = 0
        """Number of events that were folded again because of late records."""

    # --- input

    def add(self, events: Iterable[AdminEvent]) -> None:
        """Takes events for the next `advance`. Each event may be added only once."""
        self._waiting += events

    def add_fork(self, node: int, number: int) -> None:
        """Notes that the feed of a node has two records with this number. No record of that feed counts from
        there on."""
        if number >= self._rules.forks.get(node, number + 1):
            return
        self._rules.forks[node] = number
        if self._tops.get(node, 0) >= number:
            self.needs_refold = True
            return
        for index, event in enumerate(self._events[: self._folded]):
            if event.position.node == node and event.position.number >= number:
                at = self._snapshot_before(index)
                if at is None:
                    self.needs_refold = True
                else:
                    self._rewind(at)
                return

    def advance(self) -> AdminState:
        """Folds all added events and returns the state."""
        ready, self._waiting = self._waiting, []
        first = min((self._index_of(event) for event in ready), default=self._folded)
        at = self._snapshot_before(first) if first < self._folded else None
        for event in ready:
            if at is None and self._index_of(event) < self._folded:
                self.needs_refold = True
            else:
                self._events.insert(self._index_of(event), event)
        if at is not None:
            self._rewind(at)
        self._run()
        return self.state

    @property
    def state(self) -> AdminState:
        """The state after the last `advance`."""
        now = self._state
        return AdminState(
            dict(now.nodes),
            dict(now.roster),
            dict(now.cuts),
            now.spec,
            dict(self.forks),
            dict(now.unseen),
            dict(now.acks),
            dict(now.silences),
            now.specs,
            dict(now.jobs),
            dict(now.orders),
            now.secrets,
            now.contacts,
            now.contacts_since_ms,
            now.forgotten_meshes,
            now.lock_out,
            now.stolen,
        )

    @property
    def end(self) -> Position:
        """Position of the last record in the order."""
        return self._events[-1].position if self._events else self._snapshots[0].end

    @property
    def forks(self) -> Mapping[int, int]:
        return self._rules.forks

    @property
    def count(self) -> int:
        """Number of records before the held ones."""
        return self._first

    def __contains__(self, op_id: object) -> bool:
        return op_id in self._ops or op_id in self._ids

    def last_position(self, fingerprint: str) -> Position | None:
        """Returns the position of the newest valid record that a key signed, which a revocation may name."""
        return self._state.last.get(fingerprint)

    def refusal(self, event: AdminEvent, now_ms: int) -> Refused | None:
        """Returns the reason why an event would not count if it were committed now, or None. It changes
        nothing."""
        if event.defect is not None:
            return Refused(*event.defect)
        if event.op is not None and is_too_far_ahead(event.op.message.issued_at_ms, now_ms):
            by_s = (event.op.message.issued_at_ms - now_ms) / 1000
            return Refused("not_yet", f"the command is dated {by_s:.0f} s ahead of this node's clock")
        try:
            self._rules.fold(self._state.copy(), event, self)
        except VoidRecord as error:
            return error
        return None

    def authority_check(self) -> AuthorityCheck:
        """Returns a check of all records from the first on, with the cuts and forks known now."""
        return AuthorityCheck(self._genesis, self._state.cuts, self.forks)

    def verdicts(self) -> list[tuple[AdminEvent, VoidReason | None]]:
        """Returns every event in order with the reason why it is void, or None. Works only for a fold that was
        never trimmed."""
        judge = self.authority_check()
        return [(event, judge.void_reason(event)) for event in self._events]

    # --- memory

    def trim(self, keep: int) -> None:
        """Drops the events before the last snapshot that leaves at least `keep` events."""
        fit = [n for n, p in enumerate(self._snapshots) if p.at <= self._folded - keep and self._is_valid(p)]
        if self.needs_refold or not fit or fit[-1] == 0:
            return
        at = fit[-1]
        gone = self._snapshots[at].at
        for event in self._events[:gone]:
            node, number = event.position.node, event.position.number
            self._tops[node] = max(number, self._tops.get(node, 0))
        self._ids.add(op_id for op_id, index in self._ops.items() if index < gone)
        self._ops = {op_id: index - gone for op_id, index in self._ops.items() if index >= gone}
        del self._events[:gone]
        self._snapshots = [point._replace(at=point.at - gone) for point in self._snapshots[at:]]
        self._folded -= gone
        self._first += gone

    def checkpoint(self) -> Checkpoint | None:
        """Returns a checkpoint of the records before the held events, or None while a later record may still
        change it."""
        point = self._snapshots[0]
        if self.needs_refold or not point.final:
            return None
        ids = self._ids.packed()
        return Checkpoint(self._first, point.end, point.state.copy(), ids, dict(self._tops), dict(self.forks))

    def held_events(self) -> list[AdminEvent]:
        """Returns the events that are in no checkpoint."""
        return [*self._events, *self._waiting]

    # --- folding

    def _index_of(self, event: AdminEvent) -> int:
        """Returns the index of an event among the held ones, or -1 if it belongs before all of them."""
        if event.position <= self._snapshots[0].end:
            return -1
        return bisect.bisect(self._events, _order_key(event), key=_order_key)

    def _snapshot_before(self, index: int) -> int | None:
        """Returns the last snapshot from which a change at this event can be folded again, or None if none is
        held."""
        for at in range(len(self._snapshots) - 1, -1, -1):
            point = self._snapshots[at]
            if point.at <= index and point.final and self._is_valid(point):
                return at
        return None

    def _is_valid(self, point: _Snapshot) -> bool:
        return _cuts_leave(point.end, point.state, self._state.cuts)

    def _rewind(self, at: int) -> None:
        """Drops everything that was folded after a snapshot."""
        del self._snapshots[at + 1 :]
        point = self._snapshots[at]
        self.refolded += max(0, self._folded - point.at)
        self._state = point.state.copy()
        self._folded = point.at
        self._ops = {op_id: index for op_id, index in self._ops.items() if index < point.at}

    def _run(self) -> None:
        while self._folded < len(self._events):
            done = self._folded
            if done % self._every == 0 and done > self._snapshots[-1].at:
                self._snapshots.append(_Snapshot(done, self._events[done - 1].position, self._state.copy()))
            event = self._events[done]
            end = self._events[done - 1].position if done else self._snapshots[0].end
            before, last = self._state.cuts, dict(self._state.last) if _is_revocation(event) else {}
            self._folded += 1
            try:
                _check_order_stamp(event, end)
                self._rules.fold(self._state, event, self)
            except VoidRecord:
                continue
            if event.op is not None:
                self._ops[event.op.op_id] = done
            if self._state.cuts is not before:
                self._refold_for_cut(before, last)

    def _refold_for_cut(self, before: Mapping[str, Revocation], last: Mapping[str, Position]) -> None:
        """Folds again from before the records that the new cut voids, if any of them counted."""
        cuts = self._state.cuts
        new = next(cut for key, cut in cuts.items() if before.get(key) != cut)
        counted = last.get(new.fingerprint)
        if counted is None or counted <= new.upto:
            return
        for at in range(len(self._snapshots) - 1, -1, -1):
            if self._is_valid(self._snapshots[at]):
                self._rewind(at)
                self._state.cuts = dict(cuts)
                return
        self.needs_refold = True


class AuthorityCheck:
    """One pass over all records in order, with all `cuts` and `forks` known from the start, which gives the
    reason why each record is void."""

    def __init__(
        self, genesis: str | list[str], cuts: Mapping[str, Revocation], forks: Mapping[int, int]
    ) -> None:
        self.cuts, self.forks = dict(cuts), dict(forks)
        self.end = BEGINNING
        self.state = first_state(genesis)
        self.state.cuts |= cuts
        self._rules = Rules(forks)
        self._ids = _OpIds(b"")
        self._last = BEGINNING
        """Position of the last record that has no defect."""

    def void_reason(self, event: AdminEvent) -> VoidReason | None:
        """Returns the reason why the next record is void, or None if it counts."""
        self.end = event.position
        last = self._last
        if event.defect is None:
            self._last = event.position
        try:
            _check_order_stamp(event, last)
            self._rules.fold(self.state, event, self._ids)
        except VoidRecord as error:
            return VoidReason(error.code, error.sentence)
        if event.op is not None:
            self._ids.add([event.op.op_id])
        return None


class _OpIds:
    """A set of op ids, 16 bytes each."""

    def __init__(self, packed: bytes) -> None:
        self._packed = packed
        self._unsorted: set[bytes] = set()

    def __contains__(self, op_id: object) -> bool:
        if not isinstance(op_id, str):
            return False
        key = ulid_bytes(op_id)
        if key in self._unsorted:
            return True
        count = len(self._packed) // ID_BYTES
        at = bisect.bisect_left(range(count), key, key=self._at)
        return at < count and self._at(at) == key

    def add(self, op_ids: Iterable[str]) -> None:
        self._unsorted.update(map(ulid_bytes, op_ids))
        if len(self._unsorted) > UNSORTED_IDS_MAX:
            self.packed()

    def packed(self) -> bytes:
        """Returns all ids, sorted."""
        if self._unsorted:
            old = map(self._at, range(len(self._packed) // ID_BYTES))
            self._packed = b"".join(sorted({*old, *self._unsorted}))
            self._unsorted.clear()
        return self._packed

    def _at(self, index: int) -> bytes:
        return self._packed[index * ID_BYTES : (index + 1) * ID_BYTES]


def checkpoint_key(mesh: str, genesis: str | list[str]) -> bytes:
    """Returns the key of a fold's stored checkpoints. It differs for another version of the fold, another mesh
    or another first roster. It also differs for a build with other verbs, which has to read the records again
    that the earlier build could not."""
    lines = sorted(grant.line for grant in genesis_roster(genesis).values())
    lines += saved_rows(genesis)
    verbs = " ".join(sorted(VERBS))
    return hashlib.sha256("\n".join([f"{FOLD_VERSION} {mesh}", verbs, *lines]).encode()).digest()[:16]


def _check_order_stamp(event: AdminEvent, before: Position) -> None:
    """Voids a record that claims a place later than its date without standing right behind another record. No
    node can move itself further than that, so there is always a place behind every record."""
    if event.position.wall_ms > event.dated_ms and event.position.stamp > stamp_after(before):
        raise VoidRecord("out_of_place", "the command before it is missing")


def _cuts_leave(end: Position, state: Folded, cuts: Mapping[str, Revocation]) -> bool:
    """Returns True if no cut that is missing in this state reaches back to before its end."""
    return all(end <= cut.upto for key, cut in cuts.items() if state.cuts.get(key) != cut)


def _is_revocation(event: AdminEvent) -> bool:
    return event.op is not None and event.op.verb == "revoke_operator"


def _order_key(event: AdminEvent) -> tuple[Position, bytes]:
    return event.position, event.digest
