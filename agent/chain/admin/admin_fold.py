"""Computes the state from the admin chain's records. The result is independent of their order of arrival.

Records are applied in the order of their positions. Regardless of clocks, a record sorts after all records that its
node had received. A late record is inserted at its position, and the following records are replayed from a snapshot.
Replaying is safe, because it only computes the desired state and has no side effects.

The access set decides who may sign. A change there can be retroactive: a revocation voids all records that the key signed
after a cutoff position. The fold then replays from the newest snapshot that the change doesn't affect.

Only the newest events are held in memory (see `trim`), and a checkpoint summarises the earlier ones. A record that
sorts before the checkpoint sets `needs_refold`. The fold then continues without it, and the caller must build a new
fold from an older checkpoint.
"""

import bisect
import hashlib
import logging
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from agent.chain.admin.access_state import AccessState
from agent.chain.admin.admin_record import AdminEvent
from agent.chain.admin.admin_rules import Rules, VoidReason, VoidRecord
from agent.chain.admin.admin_state import AdminState, FoldState, genesis_roster
from agent.chain.admin.genesis import initial_state, saved_rows
from agent.chain.hlc import BEGINNING, Position, is_too_far_ahead, stamp_after
from agent.protocol.ops.message import VERBS, ulid_bytes
from discovery.errors import Refused

logger = logging.getLogger(__name__)

FOLD_VERSION = 20
"""Version of the fold's rules.

Raise it whenever the same records would give a different state, which invalidates all stored checkpoints.
"""
CHECKPOINT_EVERY = 32
ID_BYTES = 16
UNSORTED_IDS_MAX = 1024


class Checkpoint(msgspec.Struct, frozen=True):
    """The admin state after applying exactly the first `count` records, the last of which is at the position `end`."""

    count: int
    end: Position
    state: FoldState
    ids: bytes = b""
    """Ids of the valid ops, 16 bytes each, sorted."""


class _Snapshot(NamedTuple):
    """An in-memory copy of the state before the event at `event_index` was applied."""

    event_index: int
    end: Position
    state: FoldState


class AdminFold:
    """Incrementally computes a mesh's admin state from the records of its admin chain.

    Pass each event to `add` once, in any order, and call `advance` to get the state. `genesis` lists the initial operators
    as `authorized_keys` lines. Starts from the checkpoint `base`, which must be consistent with `access`.
    """

    def __init__(
        self,
        genesis: str | list[str],
        access: AccessState,
        *,
        base: Checkpoint | None = None,
        checkpoint_every: int = CHECKPOINT_EVERY,
    ) -> None:
        self._genesis = genesis
        self._snapshot_interval = checkpoint_every
        base = base or Checkpoint(0, BEGINNING, _first_state(genesis))
        self._trimmed_count = base.count
        """Number of records that are part of the state but no longer in memory."""
        self._ids = _OpIds(base.ids)
        """Ids of the valid ops whose events are no longer in memory."""
        self._snapshots = [_Snapshot(0, base.end, base.state.copy())]
        self._events: list[AdminEvent] = []
        """The recent events that are held in memory, sorted by position."""
        self._waiting: list[AdminEvent] = []
        """Events that the next `advance` will insert."""
        self._folded_count = 0
        """Number of entries of `_events` that have been applied to the state."""
        self._rules = Rules(access)
        self._roster = access.roster
        self._state = base.state.copy()
        self._ops: dict[str, int] = {}
        """Ids of the valid ops among the held events, with the index of the event."""
        self.needs_refold = False
        """True if a change affects records that are no longer in memory, so the state must be rebuilt from a
        checkpoint.
        """
        self.refolded = 0
        """Number of events that were folded again because of late records."""

    # --- input

    def add(self, events: Iterable[AdminEvent]) -> None:
        """Queues events for the next `advance`. Each event may be added only once."""
        self._waiting += events

    @property
    def access(self) -> AccessState:
        return self._rules.access

    def use_access(self, access: AccessState) -> None:
        """Switches to a newer list of operators and members. The next `advance` replays the records that this affects."""
        if access is self.access:
            return
        self._rules.access = access
        self._roster = access.roster
        if fits(self._state, access):
            return
        snapshot_index = self._snapshot_before(self._folded_count)
        if snapshot_index is None:
            self.needs_refold = True
        else:
            self._rewind(snapshot_index)

    def advance(self) -> AdminState:
        """Applies the events that `add` has queued, in their sort order, and returns the resulting state."""
        new_events = self._waiting
        self._waiting = []
        first_index = min((self._index_of(event) for event in new_events), default=self._folded_count)
        snapshot_index = self._snapshot_before(first_index) if first_index < self._folded_count else None
        for event in new_events:
            if snapshot_index is None and self._index_of(event) < self._folded_count:
                # No snapshot in memory is early enough to replay from.
                self.needs_refold = True
            else:
                self._events.insert(self._index_of(event), event)
        if snapshot_index is not None:
            self._rewind(snapshot_index)
        self._fold_remaining()
        return self.state

    @property
    def state(self) -> AdminState:
        """The state after the last `advance`."""
        state = self._state
        return AdminState(
            dict(state.nodes),
            self._roster,
            self.access.cuts,
            state.spec,
            dict(state.unseen),
            dict(state.acks),
            dict(state.silences),
            state.specs,
            dict(state.jobs),
            dict(state.orders),
            state.secrets,
            state.contacts,
            state.contacts_since_ms,
            state.forgotten_meshes,
            self.access.members,
            self.access.removed,
        )

    @property
    def end(self) -> Position:
        """The sort position of the last record in the admin chain, as far as it has been processed."""
        return self._events[-1].position if self._events else self._snapshots[0].end

    @property
    def count(self) -> int:
        """The number of records that were applied to the state and then dropped from memory."""
        return self._trimmed_count

    def __contains__(self, op_id: object) -> bool:
        return op_id in self._ops or op_id in self._ids

    def last_position(self, fingerprint: str) -> Position | None:
        """Returns the position of the newest valid record that a key signed. A revocation invalidates only later records."""
        positions = [self._state.last.get(fingerprint)]
        if fingerprint in self.access.last_ms:
            positions.append(Position(self.access.last_ms[fingerprint], 0, 0, 0))
        return max(filter(None, positions), default=None)

    def refusal(self, event: AdminEvent, now_ms: int) -> Refused | None:
        """Returns the error that would invalidate the event if it were committed now, or None. Changes nothing."""
        if event.defect is not None:
            return Refused(*event.defect)
        if event.op is not None and is_too_far_ahead(event.op.message.issued_at_ms, now_ms):
            ahead_s = (event.op.message.issued_at_ms - now_ms) / 1000
            return Refused("not_yet", f"the command is dated {ahead_s:.0f} s ahead of this node's clock")
        try:
            self._rules.fold(self._state.copy(), event, self)
        except VoidRecord as error:
            return error
        return None

    def authority_check(self) -> AuthorityCheck:
        """Returns a validator for replaying the chain from its start, with the current revocations."""
        return AuthorityCheck(self._genesis, self.access)

    def verdicts(self) -> list[tuple[AdminEvent, VoidReason | None]]:
        """Returns (event, reason why it is invalid or None) for every event, in order.

        Works only if `trim` has never dropped any events.
        """
        authority_check = self.authority_check()
        return [(event, authority_check.void_reason(event)) for event in self._events]

    # --- memory

    def trim(self, keep: int) -> None:
        """Frees memory by dropping old events that a state snapshot already includes. At least `keep` events stay."""
        snapshot_index = 0
        for index, snapshot in enumerate(self._snapshots):
            if snapshot.event_index <= self._folded_count - keep and fits(snapshot.state, self.access):
                snapshot_index = index
        if self.needs_refold or snapshot_index == 0:
            return

        drop_count = self._snapshots[snapshot_index].event_index
        self._ids.add(op_id for op_id, index in self._ops.items() if index < drop_count)
        self._ops = {op_id: index - drop_count for op_id, index in self._ops.items() if index >= drop_count}
        del self._events[:drop_count]
        self._snapshots = [
            snapshot._replace(event_index=snapshot.event_index - drop_count)
            for snapshot in self._snapshots[snapshot_index:]
        ]
        self._folded_count -= drop_count
        self._trimmed_count += drop_count

    def checkpoint(self) -> Checkpoint | None:
        """Returns a checkpoint of the state just before the oldest event that is still in memory.

        Returns None if that state must be rebuilt.
        """
        snapshot = self._snapshots[0]
        if self.needs_refold:
            return None
        return Checkpoint(self._trimmed_count, snapshot.end, snapshot.state.copy(), self._ids.packed())

    def held_events(self) -> list[AdminEvent]:
        """Returns the events in memory, which `checkpoint` doesn't include."""
        return [*self._events, *self._waiting]

    # --- folding

    def _index_of(self, event: AdminEvent) -> int:
        """Returns the event's insertion index in `_events`, or -1 if it sorts before the oldest snapshot."""
        if event.position <= self._snapshots[0].end:
            return -1
        return bisect.bisect(self._events, _order_key(event), key=_order_key)

    def _snapshot_before(self, index: int) -> int | None:
        """Returns the index of the newest usable snapshot before the event at `index`, or None if there is none."""
        for snapshot_index in range(len(self._snapshots) - 1, -1, -1):
            snapshot = self._snapshots[snapshot_index]
            if snapshot.event_index <= index and fits(snapshot.state, self.access):
                return snapshot_index
        return None

    def _rewind(self, snapshot_index: int) -> None:
        """Restores the state of a snapshot, so that the events after it are applied again."""
        del self._snapshots[snapshot_index + 1 :]
        snapshot = self._snapshots[snapshot_index]
        self.refolded += max(0, self._folded_count - snapshot.event_index)
        self._state = snapshot.state.copy()
        self._folded_count = snapshot.event_index
        self._ops = {op_id: index for op_id, index in self._ops.items() if index < snapshot.event_index}

    def _fold_remaining(self) -> None:
        while self._folded_count < len(self._events):
            index = self._folded_count
            if index % self._snapshot_interval == 0 and index > self._snapshots[-1].event_index:
                self._snapshots.append(_Snapshot(index, self._events[index - 1].position, self._state.copy()))

            event = self._events[index]
            previous_position = self._events[index - 1].position if index else self._snapshots[0].end
            self._folded_count += 1
            try:
                _check_order_stamp(event, previous_position)
                self._rules.fold(self._state, event, self)
            except VoidRecord as error:
                logger.debug(
                    "admin record %d of node %016x is void: %s",
                    event.position.number,
                    event.position.node,
                    error.code,
                )
                continue
            if event.op is not None:
                self._ops[event.op.op_id] = index


class AuthorityCheck:
    """Replays the admin chain from its start, to determine which records are valid."""

    def __init__(self, genesis: str | list[str], access: AccessState) -> None:
        self.end = BEGINNING
        self.state = _first_state(genesis)
        self._rules = Rules(access)
        self._ids = _OpIds(b"")
        self._last = BEGINNING
        """Position of the last record that has no defect."""

    def use_access(self, access: AccessState) -> None:
        """Switches to a newer list of operators and members, which must not affect the records replayed so far."""
        self._rules.access = access

    def void_reason(self, event: AdminEvent) -> VoidReason | None:
        """Applies the next event, and returns the reason why it is invalid, or None if it is valid."""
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
        index = bisect.bisect_left(range(count), key, key=self._id_at)
        return index < count and self._id_at(index) == key

    def add(self, op_ids: Iterable[str]) -> None:
        self._unsorted.update(map(ulid_bytes, op_ids))
        if len(self._unsorted) > UNSORTED_IDS_MAX:
            self.packed()

    def packed(self) -> bytes:
        """Returns all ids, sorted."""
        if self._unsorted:
            old = map(self._id_at, range(len(self._packed) // ID_BYTES))
            self._packed = b"".join(sorted({*old, *self._unsorted}))
            self._unsorted.clear()
        return self._packed

    def _id_at(self, index: int) -> bytes:
        return self._packed[index * ID_BYTES : (index + 1) * ID_BYTES]


def checkpoint_key(mesh: str, genesis: str | list[str]) -> bytes:
    """Returns the cache key under which stored checkpoints are valid.

    The key covers the fold's version, the mesh, the genesis and the known verbs. A build with new verbs must read the
    records again that the previous build couldn't apply.
    """
    lines = sorted(grant.line for grant in genesis_roster(genesis).values())
    lines += saved_rows(genesis)
    verbs = " ".join(sorted(VERBS))
    return hashlib.sha256("\n".join([f"{FOLD_VERSION} {mesh}", verbs, *lines]).encode()).digest()[:16]


def _check_order_stamp(event: AdminEvent, previous: Position) -> None:
    """Raises VoidRecord if the event claims a later sort position than it needs to follow `previous`.

    A record may carry a second timestamp, `after`, to sort behind a future-dated record. Without this limit, a record
    could claim so late a position that no further record could sort after it.
    """
    if event.position.wall_ms > event.dated_ms and event.position.stamp > stamp_after(previous):
        raise VoidRecord("out_of_place", "the command before it is missing")


def fits(state: FoldState, access: AccessState) -> bool:
    """Returns True if `state` is still correct under `access`, a newer list of operators and members."""
    has_void_record = any(
        key in state.last and cut.voids(state.last[key]) for key, cut in access.cuts.items()
    )
    return not has_void_record and all(access.verdict(each) == old for each, old in state.assumed.items())


def _first_state(genesis: str | list[str]) -> FoldState:
    return FoldState(roster=initial_state(genesis).roster)


def _order_key(event: AdminEvent) -> tuple[Position, bytes]:
    return event.position, event.digest
