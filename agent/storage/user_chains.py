"""Stores, replicates, appends to and reads user chains, the append-only logs that a spec declares.

Each node with a replica appends to its own numbered sequence of records, called a *feed*. A chain is the merge of its
feeds, so two nodes that create it at the same time don't conflict. If no live node stores a chain of the spec,
rendezvous hashing picks a node, which creates the chain once the set of eligible nodes is stable. The engine then
maintains the replica count, as for artifacts. A chain that is removed from the spec stays until `drop-replicas` deletes
it.

A node must never reuse a record number, because two records with the same number would freeze its feed. A node that
deletes its replica therefore remembers its last record, and doesn't append again until it has fetched its earlier
records. If it recreates a chain that no live node stores, it can't fetch them. It then continues after its last number,
because an offline node may still return with the earlier records.
"""

import asyncio
import base64
import contextlib
import hashlib
import logging
import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import NamedTuple

import msgspec

from agent.chain.hlc import Position, Stamp, parse_stamp
from agent.chain.record import DAMAGE_KIND, Record, decode
from agent.chain.replication import rendezvous
from agent.chain.replication.feed_server import ADMIN, Peer
from agent.chain.replication.replicator import CommitResult, Replicator
from agent.chain.verify import RecordRef
from agent.protocol.api.user_chains import ChainRecord
from agent.protocol.ops.message import NAMESPACE, Op, decode_op
from agent.protocol.ops.op_args import APPEND_MAX_BYTES, Append
from agent.storage.data_service import DataService
from agent.storage.holder_score import HolderCandidate, placement_obstacle
from agent.storage.holdings import Item, Key
from agent.system.runtime.ticker import tick
from discovery import sshsig
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.identity import id_text, node_id
from discovery.sshsig import SignerKey

logger = logging.getLogger(__name__)

APPEND = "append"
"""Kind of the records in user chains."""
NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")
BEGIN_DELAY_S = 3.0
"""Time for which a node's view must be stable before it creates a chain that has no holders."""
HOLDER_TIMEOUT_S = 8.0
"""Time that a request waits for a new chain to be created. Shorter than the caller's timeout."""
HOLDER_INTERVAL_S = 0.1
CHECK_INTERVAL_S = 0.5
COMMIT_TIMEOUT_S = 0.5
SYNC_ROUNDS_MAX = 5
"""Maximum number of attempts to catch up with a source that keeps growing, before the fetch fails."""
DEFAULT_RETENTION: tuple[int, int | None] = (64 << 20, None)
"""Retention as (maximum bytes, maximum age in ms) if the spec sets none. None means no age limit."""
CUT_DIVISOR = 10
"""An oversized chain is trimmed to a tenth below its limit, so that not every new record causes a trim."""
AGE_CHECK_INTERVAL_S = 60.0
ANY_AGE_MS = 2**53
STATE_KEY = "user chains"
"""Key under which the store saves `_StoredState`."""

type IdentifySigner = Callable[[SignerKey, Op, Position], str]
"""Takes (signer, op, record position) and returns the operator's name.

Raises Refused unless the key may append now, or could when the record was written.
"""


class _StoredState(msgspec.Struct):
    """The state of the user chains that survives a restart."""

    held: dict[str, int] = {}
    """Last replica count of each chain that this node stores."""
    ends: dict[str, RecordRef] = {}
    """This node's last record in each chain that it dropped."""
    keep: dict[str, tuple[int, int | None]] = {}
    """Retention of each held chain: bytes, and milliseconds or None for any age."""


class _RecordPosition(NamedTuple):
    """A record's sort position in a replicated log, and the node that wrote the record (`writer`)."""

    position: Position
    writer: bytes


def is_user_chain(name: str) -> bool:
    """Returns True if `name` is valid for a user chain."""
    return name != ADMIN and NAME_PATTERN.fullmatch(name) is not None


@dataclass(eq=False)
class UserChains:
    """Stores and replicates the logs that users define in the spec (user chains). Implements `ReplicaStore`.

    `identify_signer` authorises the signer of a record. `name_of(node)` returns a node's display name. `ready()` returns
    True while this node is a running member.
    """

    replicas: Replicator
    _: KW_ONLY
    me: int
    mesh: str
    members: Callable[[], Mapping[int, Peer]]
    identify_signer: IdentifySigner
    name_of: Callable[[int], str]
    ready: Callable[[], bool] = lambda: True
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self.counters: Counter[str] = Counter()
        """Counts chains created (`begun`), fetched (`held`) and `dropped`, and records `appended` and trimmed (`cut`)."""
        self._store = self.replicas.store
        self._data: DataService | None = None
        self._state = _StoredState()
        self._spec: dict[str, int] = {}
        self._retention: dict[str, tuple[int, int | None]] = {}
        """Retention of each chain that a spec named."""
        self._age_checked_at = self.clock()
        self._has_unsaved_state = False
        self._has_chains = asyncio.Event()
        """Wakes `run` when the spec changes or this node stores a new chain."""
        self._pending_creations: dict[str, tuple[frozenset[int], float]] = {}
        """Maps each chain that this node is about to create to (eligible nodes, time since that set has been stable)."""
        self._known_other_holders: dict[str, frozenset[int]] = {}
        """Other holders of this node's chains at the last check."""
        self._appending: Counter[str] = Counter()
        self._reader_events: dict[asyncio.Event, str] = {}
        self.replicas.holders_of = self.holders

    # --- start and upkeep

    def begin(self, data: DataService) -> None:
        """Restores the chains that the previous process held, and announces them."""
        self._data = data
        note = self._store.read_note(STATE_KEY)
        try:
            self._state = msgspec.msgpack.decode(note or b"", type=_StoredState)
        except msgspec.MsgspecError:  # nothing was saved, or it is damaged: all stored chains count as held
            self._state = _StoredState({name: 0 for name in self._store.chains() if is_user_chain(name)})
        self._retention = self._state.keep | self._retention
        for name in self._state.held:
            self.replicas.held_chains.add(name)
            data.add_wanted_holding(self._holding_of(name))
        self.set_spec(self._spec)

    async def run(self) -> None:
        """Calls `check_chains` periodically until cancelled. Sleeps while there are no user chains to maintain."""
        while True:
            # On a full disk, the next round tries again.
            with log_and_ignore(logger, "maintaining user chains", Refused):
                await self.check_chains()
            if not (self._spec or self._state.held or self._has_unsaved_state):
                self._has_chains.clear()
                await self._has_chains.wait()
            await tick(CHECK_INTERVAL_S)

    def set_spec(
        self, counts: Mapping[str, int], keep: Mapping[str, tuple[int, int | None]] | None = None
    ) -> None:
        """Sets the chains of the current spec, with their replica counts and retention."""
        self._spec = {name: count for name, count in counts.items() if is_user_chain(name)}
        self._has_chains.set()
        self._retention |= keep or {}
        if self._data is None:
            return

        retention = {name: self._retention.get(name, DEFAULT_RETENTION) for name in self._state.held}
        self._has_unsaved_state |= retention != self._state.keep
        self._state.keep = retention
        for name in self._state.held:
            count = self._spec.get(name)
            if count is not None and count != self._state.held[name]:
                self._state.held[name] = count
                self._data.add_holding(self._holding_of(name))

    async def check_chains(self) -> None:
        """Maintains the user chains: sends records to new replicas, deletes old records and creates missing chains.

        Raises Refused `journal_full` on a full disk.
        """
        if self._data is None or not self.ready():
            self._pending_creations.clear()
            return
        for name in self._state.held:
            others = frozenset(self.holders(name)) - {self.me}
            if others - self._known_other_holders.get(name, frozenset()):
                self.replicas.push(name)
            self._known_other_holders[name] = others

        if self._has_unsaved_state:
            await self._save()
        await self._apply_retention()
        await self._create_missing_chains()

    async def _create_missing_chains(self) -> None:
        """Creates each chain (replicated log) of the spec that no live node stores, if this node is chosen to.

        Rendezvous hashing chooses one of the eligible nodes for each chain. That node waits until the set of eligible
        nodes has been unchanged for BEGIN_DELAY_S, so a creation takes several of these periodic calls.
        """
        without_holder = [
            name for name in self._spec if name not in self.replicas.held_chains and not self.holders(name)
        ]
        eligible = self._eligible_nodes() if without_holder else frozenset()
        to_create = {name for name in without_holder if rendezvous.holders(name, eligible, 1) == [self.me]}
        now = self.clock()
        self._pending_creations = {
            name: pending for name, pending in self._pending_creations.items() if name in to_create
        }
        for name in sorted(to_create):
            previously_eligible, stable_since = self._pending_creations.setdefault(name, (eligible, now))
            if previously_eligible != eligible:
                # The eligible nodes have changed, so the wait starts again.
                self._pending_creations[name] = (eligible, now)
            elif now - stable_since >= BEGIN_DELAY_S:
                logger.debug("creating chain %s, which has no live holder", name)
                del self._pending_creations[name]
                self.replicas.held_chains.add(name)
                self.counters["begun"] += 1
                end = self._state.ends.get(name)
                if end is not None:
                    # This node has written to the chain before, and must not reuse its record numbers.
                    await self._store.resume(name, end)
                await self._save_holding(name)

    async def _apply_retention(self) -> None:
        """Deletes the oldest records of chains that are too large, and at longer intervals records that are too old."""
        now = self.clock()
        is_age_check_due = now - self._age_checked_at >= AGE_CHECK_INTERVAL_S
        if is_age_check_due:
            self._age_checked_at = now
        for name in list(self._state.held):
            keep_bytes, keep_ms = self._retention.get(name, DEFAULT_RETENTION)
            is_too_large = self.size(name) > keep_bytes
            if is_too_large or (is_age_check_due and keep_ms is not None):
                target_bytes = keep_bytes - keep_bytes // CUT_DIVISOR if is_too_large else keep_bytes
                age_ms = ANY_AGE_MS if keep_ms is None else keep_ms
                self.counters["cut"] += await self._store.retain(
                    name, keep_bytes=target_bytes, keep_ms=age_ms
                )

    # --- ReplicaStore

    def head(self, name: str) -> str | None:
        """Returns the version of the local replica of a chain, or None if this node has no replica.

        The version is a comma-separated list of `NODE:NUMBER:HASH`, which identify the last record that each node
        wrote.
        """
        if name not in self._state.held:
            return None
        ends = (
            f"{id_text(node_id(head.writer))}:{head.link.id}:{head.link.hash[:16].hex()}"
            for head in self._store.heads(name).values()
        )
        return ",".join(sorted(ends))

    def covers(self, name: str, head: str) -> bool:
        """Returns True if the local replica of a chain has all records up to `head`, another replica's version.

        Each node writes its own numbered sequence of records (a feed). `head` is a comma-separated list of
        `NODE:NUMBER:HASH`, for the last record of each feed. Records that retention has deleted here count as present.
        """
        if name not in self._state.held or self._store.missing(name):
            return False
        heads = {
            id_text(node_id(feed_head.writer)): feed_head for feed_head in self._store.heads(name).values()
        }
        for end in filter(None, head.split(",")):
            match end.split(":"):
                case [node, number, digest] if node in heads and number.isascii() and number.isdigit():
                    feed_head = heads[node]
                    record_id = int(number[:18])  # 18 digits always fit in 64 bits.
                    if record_id > feed_head.link.id:
                        return False  # The local feed ends before this record.
                    # `base` has the number and hash of the last record that retention deleted.
                    base = self._store.feeds_by_writer(name)[feed_head.writer].base
                    if record_id < base.id:
                        continue  # the record was stored here and deleted for its age or the chain's size
                    stored = (
                        [base]
                        if record_id == base.id
                        else self._store.hashes(name, feed_head.writer, record_id, record_id)
                    )
                    if not stored or stored[0].hash[:16].hex() != digest:
                        return False
                case _:
                    return False  # The entry is malformed, or its feed isn't stored here.
        return True

    async def fetch(self, name: str, sources: Sequence[int], progress: Callable[[int, int], None]) -> None:
        """Downloads a chain from all nodes in `sources`, and keeps a replica from then on.

        Raises Refused `bad_chain` or `journal_full`, or Unreachable if no holder responds. Records that arrived are kept
        for the next try.
        """
        if not is_user_chain(name):
            raise Refused("bad_chain", "not a valid name for a chain")
        self.replicas.held_chains.add(name)
        try:
            await self._sync_from(name, sources)
            await self._store.flush()
        except BaseException:
            if name not in self._state.held:
                self.replicas.held_chains.discard(name)
            raise

        self.counters["held"] += 1
        await self._save_holding(name)
        size = self.size(name)
        progress(size, size)

    async def drop(self, name: str) -> None:
        """Deletes a chain.

        Its removal is announced before its records are deleted. Raises Refused `busy` during an append.
        """
        if self._appending[name]:
            raise Refused("busy", f"chain {name}: another record is being appended; try again")
        if self._data is not None:
            self._data.remove_holding("chain", name)

        self._state.held.pop(name, None)
        self._state.keep.pop(name, None)
        self._known_other_holders.pop(name, None)
        self.replicas.held_chains.discard(name)
        self.notify_readers(name)
        end = self._store.head_of(name, self._store.pub)
        if end.id and end.id >= self._own_end_number(name):
            self._state.ends[name] = end

        await self._save()
        await self.replicas.forget(name)
        await self._store.drop(name, own=True)
        self.counters["dropped"] += 1

    async def _sync_from(self, name: str, sources: Sequence[int]) -> None:
        """Syncs with every source that responds, because any of them may have the newest records."""
        last_error: QuarterdeckError = Unreachable(f"chain {name}: no node with a copy responds")
        has_synced = False
        for node in sources:
            member = self.members().get(node)
            if member is None or not member.present:
                continue
            try:
                await self._sync_until_current(member, name)
                has_synced = True
            except QuarterdeckError as error:
                logger.debug("chain %s: syncing with %016x failed: %s", name, node, type(error).__name__)
                last_error = error
        if not has_synced:
            raise last_error

    async def _sync_until_current(self, member: Peer, name: str) -> None:
        for _ in range(SYNC_ROUNDS_MAX):
            await self.replicas.sync(member, name)
            if not await self.replicas.lacks_records(member, name):
                return
        raise RemoteError(f"chain {name}: {id_text(member.id)} has records that could not be fetched")

    async def _save_holding(self, name: str) -> None:
        """Saves durably that this node has a replica of the chain, and then announces that to the other nodes."""
        self._state.held[name] = self._spec.get(name, self._state.held.get(name, 0))
        self._state.keep[name] = self._retention.get(name, DEFAULT_RETENTION)
        self._has_chains.set()
        await self._save()
        if self._data is not None and name in self._state.held:
            self._data.add_wanted_holding(self._holding_of(name))

    def _own_end_number(self, name: str) -> int:
        """Returns the number of the last record that this node wrote to a chain before deleting its replica, or 0."""
        end = self._state.ends.get(name)
        return 0 if end is None else end.id

    async def _save(self) -> None:
        self._has_unsaved_state = False
        await self._store.write_note(STATE_KEY, msgspec.msgpack.encode(self._state))

    def _holding_of(self, name: str) -> Item:
        return Item("chain", name, count=self._state.held[name])

    # --- queries

    def holds(self, name: str) -> bool:
        return name in self._state.held

    def holders(self, name: str) -> list[int]:
        """Returns the ids of the live nodes that store a chain: this node first, then the others by descending id.

        The node with the highest id is the chain's leader.
        """
        if self._data is None:
            return []
        key: Key = ("chain", name)
        holders = sorted(self._data.holdings.live_holders(key), reverse=True)
        return sorted(holders, key=lambda node: node != self.me)

    def size(self, name: str) -> int:
        """Returns the size of the chain's records on this node, in bytes."""
        return sum(feed.bytes for feed in self._store.feeds(name))

    def chains_without_holders(self) -> dict[str, tuple[int, str]]:
        """Returns (replica count, reason for the delay) for each chain of the spec that no live node stores yet."""
        if self._data is None:
            return {}
        candidates = self._data.candidates()
        eligible = self._eligible_nodes()
        return {
            name: (count, self._waiting_reason(name, eligible, candidates))
            for name, count in sorted(self._spec.items())
            if name not in self._state.held and not self.holders(name)
        }

    async def wait_for_holder(self, name: str) -> None:
        """Waits up to HOLDER_TIMEOUT_S for a chain that was just added to the spec to be created."""
        until = time.monotonic() + HOLDER_TIMEOUT_S
        while name in self._spec and not self.holders(name) and self._eligible_nodes():
            if time.monotonic() >= until:
                return
            await asyncio.sleep(HOLDER_INTERVAL_S)

    def _eligible_nodes(self) -> frozenset[int]:
        """Returns the nodes that may create a chain. Workstations are included only if no host is available."""
        candidates = self._data.candidates() if self._data is not None else {}
        available = [
            node for node in candidates.values() if node.live and not node.cordoned and not node.draining
        ]
        hosts = [node for node in available if not node.workstation]
        return frozenset(node.id for node in hosts or available)

    def _waiting_reason(
        self, name: str, eligible: frozenset[int], candidates: Mapping[int, HolderCandidate]
    ) -> str:
        if eligible:
            first = self.name_of(rendezvous.holders(name, eligible, 1)[0])
            return f"{first} creates it when the list of members has not changed for {BEGIN_DELAY_S:g} s"
        return placement_obstacle(candidates.values(), ()) or ""

    def not_held_error(self, name: str) -> Refused:
        """Returns the error for a request about a chain that this node doesn't store. The error names the nodes that do."""
        names = ", ".join(self.name_of(node) for node in self.holders(name) if node != self.me)
        if names:
            verb = "have" if "," in names else "has"
            return Refused("not_held", f"chain {name[:64]}: this node has no copy, but {names} {verb} one")
        if name in self._spec:
            fix = "a node will create it soon, try again"
        else:
            fix = "declare it in a [[chain]] of the spec"
        return Refused("not_held", f"chain {name[:64]}: no running node has it; {fix}")

    # --- appending

    async def append(
        self, op: Op, message: bytes, signature: str, operator_name: str, content: bytes | None
    ) -> CommitResult:
        """Appends the content of an authorised operation to its chain, together with the signed message.

        Raises Refused `not_held`, `malformed`, `too_large`, `unsettled` or `journal_full`; nothing is written then.
        """
        args = op.args
        if not isinstance(args, Append) or content is None:
            raise Refused("malformed", "append: the record is missing")
        if len(content) > APPEND_MAX_BYTES:
            raise Refused(
                "too_large", f"the record has {len(content)} bytes; at most {APPEND_MAX_BYTES} are allowed"
            )
        if hashlib.sha256(content).hexdigest() != args.sha256:
            raise Refused("malformed", "append: the record differs from the one that was signed")

        name = args.chain
        if name not in self._state.held:
            raise self.not_held_error(name)
        if self._store.head_of(name, self._store.pub).id < self._own_end_number(name):
            raise Refused(
                "unsettled", f"chain {name}: this node is still fetching its own earlier records; try again"
            )

        body = {
            "op_id": op.op_id,
            "by": operator_name,
            "message": message,
            "signature": signature,
            "content": content,
        }
        self._appending[name] += 1
        try:
            committed = await self.replicas.commit(name, APPEND, body, timeout_s=COMMIT_TIMEOUT_S)
        finally:
            self._appending[name] -= 1
        self.counters["appended"] += 1
        return committed

    # --- reading

    def notify_readers(self, chain: str) -> None:
        """Wakes readers that follow a chain, because it has new records or was dropped."""
        for event, name in self._reader_events.items():
            if name == chain:
                event.set()

    async def tail(self, name: str, limit: int, follow: bool = False) -> AsyncIterator[ChainRecord]:
        """Yields the newest `limit` records of a chain, oldest first.

        With `follow`, then yields new records as they arrive, and raises Refused `not_held` if the local replica is
        deleted.

        The first record's `gone` field is True if retention has deleted the records before it. A record's `verified`
        field is True if an authorised key signed exactly this content for this chain.
        """
        new_records = asyncio.Event()
        self._reader_events[new_records] = name
        try:
            cursors: dict[bytes, int] = {}
            positions = await self._next_positions(name, cursors, limit)
            older_deleted = len(positions) <= limit and self._reaches_trimmed_start(name, limit)
            for position in positions[len(positions) - min(limit, len(positions)) :]:
                row = self._row(name, position)
                if row is not None:
                    if older_deleted:
                        row["gone"] = True
                        older_deleted = False
                    yield row
            while follow:
                if name not in self._state.held:
                    raise self.not_held_error(name)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_INTERVAL_S):
                        await new_records.wait()
                new_records.clear()
                for position in await self._next_positions(name, cursors):
                    row = self._row(name, position)
                    if row is not None:
                        yield row
        finally:
            del self._reader_events[new_records]

    def _reaches_trimmed_start(self, name: str, limit: int) -> bool:
        """Returns True if old records were deleted, and reading `limit` records per writer returns all that remain."""
        feeds = self._store.feeds(name)
        return any(feed.base.id for feed in feeds) and all(feed.records <= limit for feed in feeds)

    async def _next_positions(
        self, name: str, cursors: dict[bytes, int], limit: int | None = None
    ) -> list[_RecordPosition]:
        """Returns the sorted positions of unread records, at most the newest `limit` per feed.

        `cursors` has the number of the last record read from each writer, and is advanced in place.
        """
        positions: list[_RecordPosition] = []
        for feed in self._store.feeds(name):
            after = cursors.get(feed.writer, 0)
            if limit is not None:
                # The marker of each fork isn't listed, so it doesn't count towards the limit.
                after = self._store.newest_number(name, feed.writer, skip=limit + len(feed.abandoned))
            for stored in self._store.records(name, feed.writer, after):
                if stored.record.kind != DAMAGE_KIND:
                    positions.append(_RecordPosition(_position_of(stored.record, feed.writer), feed.writer))
            cursors[feed.writer] = feed.head.id
            await asyncio.sleep(0)
        return sorted(positions)

    def _row(self, name: str, location: _RecordPosition) -> ChainRecord | None:
        number = location.position.number
        parcels = self._store.fetch_spans(name, location.writer, [(number, number)], 1)
        if not parcels:
            return None
        body = decode(parcels[0].rows[0][0]).body or {}
        content = body.get("content")
        content = content if isinstance(content, bytes) else b""
        signer = self._verified_signer(name, location.position, body, content)
        claimed = body.get("by")
        author = signer
        if author is None and isinstance(claimed, str):
            author = claimed[:128]

        op_id = body.get("op_id")
        row: ChainRecord = {
            "at_ms": location.position.wall_ms,
            "node": self.name_of(location.position.node),
            "op_id": op_id if isinstance(op_id, str) else None,
            "text": None,
            "base64": None,
            "by": author,
            "verified": signer is not None,
        }
        try:
            row["text"] = content.decode()
        except UnicodeDecodeError:
            row["base64"] = base64.b64encode(content).decode()
        return row

    def _verified_signer(
        self, name: str, position: Position, body: Mapping[str, object], content: bytes
    ) -> str | None:
        """Returns the name of the operator who signed exactly this record, or None if that can't be proved."""
        message = body.get("message")
        signature = body.get("signature")
        if not isinstance(message, bytes) or not isinstance(signature, str):
            return None

        try:
            signer = sshsig.verify(message, signature, NAMESPACE)
            op = decode_op(message)
            signed_for = (op.message.mesh, op.message.target, op.op_id)
            expected = (self.mesh, id_text(position.node), body.get("op_id"))
            if not isinstance(op.args, Append) or signed_for != expected:
                return None
            if (op.args.chain, op.args.sha256) != (name, hashlib.sha256(content).hexdigest()):
                return None
            return self.identify_signer(signer, op, position)
        except QuarterdeckError as error:
            logger.debug("chain %s: record %s is unverified: %s", name, position.number, type(error).__name__)
            return None


def _position_of(record: Record, writer: bytes) -> Position:
    """Returns a record's sort position from its hybrid logical clock stamp, or else from its wall-clock time."""
    try:
        stamp = parse_stamp((record.body or {}).get("hlc"))
    except RemoteError:
        stamp = Stamp(record.emitted_at_ms, 0)
    return Position(stamp.wall_ms, stamp.counter, node_id(writer), record.id)
