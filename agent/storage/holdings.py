"""Tracks which node stores which chains and artifacts, and turns changes into events for the engine.

An *item* is a chain or an artifact. A node's *holdings* are the items of which it has a complete copy. Each node
announces its own holdings. An *arm* is one of the numbered steps of the reconciler.

**How the engine sees an artifact.** An artifact with a known replica count is a *chain* of the same name. Its count
comes from its put or from a spec. The engine gets PlacementIntent and ReplicaUpdate for it, so arms 2, 3 and 6 pull,
place, evict and rebalance its copies; a draining holder stops counting, and the leader replaces it. Such an artifact is
never a Blob at the same time: MigrateBlob of arm 2 and RequestPlacement of arm 3 would both react to the same drain and
make two copies on two nodes. An artifact with an unknown count (0) is only a *Blob*: no arm counts its copies, and
MigrateBlob keeps the last copy from leaving with a draining node. When its count becomes known, the Blob with all its
holders turns into a chain.

**Versions of a name.** A later put replaces an earlier put of the same name, and only nodes with the latest version are
its holders. A node with an earlier version is reported as removed. It still has to hold the name, so it pulls the new
bytes and then deletes the old ones.

**Leader.** The live holder with the highest id leads; without a live holder there is no leader. A holder that vanished
still counts until the engine times it out. A holder that left gracefully counts for the same time, because it may
return after a restart.

Pure: plain values in, events out. Data from other nodes is typed and bounded; anything else raises RemoteError.
"""

import hashlib
import logging
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from agent.programs.reconciler.inputs import Blob, Event, PlacementIntent, ReplicaLeader, ReplicaUpdate
from agent.protocol.ops.exec_args import SIZE_MAX_BYTES
from discovery.bounded_dict import BoundedDict
from discovery.errors import RemoteError
from discovery.time_units import DAY_MS

logger = logging.getLogger(__name__)

ITEMS_MAX = 20_000
"""Maximum number of items per node. A longer announcement is rejected."""
DELTA_CHANGES_MAX = 256
"""Maximum number of changes in a delta. A node that is further behind gets the full list."""
DEPARTED_EXPIRY_MS = 60_000
"""Time for which a node's copies still count after it leaves gracefully. The same as for a node that vanished."""
REJECTED_MAX = 4_096
"""Maximum number of remembered item versions that were rejected as unauthorised."""
MISSING_EXPIRY_MS = DAY_MS
"""Time for which the holdings of a missing node are remembered, in case it returns."""

type Kind = Literal["chain", "artifact"]
type Key = tuple[Kind, str]
"""Identifies a chain or artifact as (kind, name)."""
type Version = tuple[int, int]
"""Version of a node's holdings, as (incarnation, change counter)."""
_UNKNOWN_VERSION: Version = (-1, -1)


class Item(msgspec.Struct, frozen=True, array_like=True):
    """A chain or artifact of which a node has a complete copy.

    `hash` is the hash of an artifact's content, and empty for a chain, which grows. `count` is the desired number of
    replicas, or 0 if unknown. `at_ms` and `op_id` identify the version.
    """

    kind: Kind
    name: Annotated[str, Meta(max_length=128, pattern=r"^[^\x00-\x1f\x7f\ud800-\udfff]+\Z")]
    hash: Annotated[str, Meta(max_length=64, pattern=r"^[0-9a-f]*\Z")] = ""
    size: Annotated[int, Meta(ge=0, le=SIZE_MAX_BYTES)] = 0
    count: Annotated[int, Meta(ge=0, le=10_000)] = 0
    at_ms: Annotated[int, Meta(ge=0, le=2**53)] = 0
    op_id: Annotated[str, Meta(max_length=32, pattern=r"^[0-9A-Z]*\Z")] = ""

    @property
    def key(self) -> Key:
        return self.kind, self.name

    @property
    def stamp(self) -> tuple[int, str, str]:
        """The sort key for versions. Of two items with the same name, the one with the greater key is newer."""
        return self.at_ms, self.op_id, self.hash


class Change(msgspec.Struct, frozen=True, array_like=True):
    """One change to a node's list of replicas: `item` was deleted if `removed`, and otherwise added or updated."""

    item: Item
    removed: bool = False


class HoldingsAnnouncement(msgspec.Struct, frozen=True, array_like=True):
    """A message that lists the chains and artifacts that its sender stores.

    `changes` is the full list if `since` is None, and otherwise a delta from that version of the same incarnation.
    `digest` covers all items at `version`.
    """

    version: Annotated[tuple[int, int], Meta()]
    digest: Annotated[str, Meta(max_length=32)]
    since: int | None
    changes: Annotated[list[Change], Meta(max_length=ITEMS_MAX)]


class HoldingsSummary(msgspec.Struct, frozen=True, array_like=True):
    """The version and digest of a node's list of replicas. Sent by gossip, so that peers can detect changes."""

    incarnation: Annotated[int, Meta(ge=0, le=2**53)]
    number: Annotated[int, Meta(ge=0, le=2**53)]
    digest: Annotated[str, Meta(max_length=32)]

    @property
    def version(self) -> Version:
        return self.incarnation, self.number


_encoder = msgspec.msgpack.Encoder()


def keys_of(name: str) -> tuple[Key, Key]:
    """Returns the two index keys that a name can have: `("chain", name)` and `("artifact", name)`."""
    return ("chain", name), ("artifact", name)


def decode_announcement(body: object) -> HoldingsAnnouncement:
    """Decodes an announcement from the network. Raises RemoteError if it is invalid."""
    try:
        return msgspec.convert(body, HoldingsAnnouncement, strict=True)
    except msgspec.ValidationError as error:
        raise RemoteError(f"invalid announcement of holdings: {error}") from error


def decode_summary(body: object) -> HoldingsSummary | None:
    """Decodes the version and digest of another node's list of replicas. Returns None if the data is invalid."""
    try:
        return msgspec.convert(body, HoldingsSummary)
    except msgspec.ValidationError:
        return None


class ItemSet:
    """The chains and artifacts that one node stores, with a digest that is independent of insertion order."""

    def __init__(self) -> None:
        self.items: dict[Key, Item] = {}
        self._sum = 0

    @property
    def digest(self) -> str:
        return f"{self._sum:032x}"

    def add(self, item: Item) -> bool:
        """Adds an item or replaces its earlier version. Returns True if anything changed."""
        before = self.items.get(item.key)
        if before == item:
            return False
        if before is not None:
            self._sum ^= _item_hash(before)
        self.items[item.key] = item
        self._sum ^= _item_hash(item)
        return True

    def remove(self, key: Key) -> Item | None:
        """Removes and returns an item, or None if there was none."""
        before = self.items.pop(key, None)
        if before is not None:
            self._sum ^= _item_hash(before)
        return before


def _item_hash(item: Item) -> int:
    return int.from_bytes(hashlib.sha256(_encoder.encode(item)).digest()[:16], "big")


class OwnHoldings:
    """The chains and artifacts that this node stores, with a log of recent changes for delta announcements."""

    def __init__(self, incarnation: int) -> None:
        self.held = ItemSet()
        self.incarnation = incarnation
        self.number = 0
        self._changes: deque[tuple[int, Change]] = deque(maxlen=DELTA_CHANGES_MAX)

    @property
    def version(self) -> Version:
        return self.incarnation, self.number

    def add(self, item: Item) -> bool:
        """Adds an item that this node now holds. Returns True if anything changed."""
        if not self.held.add(item):
            return False
        self._record_change(Change(item))
        return True

    def remove(self, kind: Kind, name: str) -> bool:
        """Removes an item that this node no longer holds. Returns True if anything changed."""
        item = self.held.remove((kind, name))
        if item is None:
            return False
        self._record_change(Change(item, removed=True))
        return True

    def _record_change(self, change: Change) -> None:
        self.number += 1
        self._changes.append((self.number, change))

    def summary(self) -> HoldingsSummary:
        return HoldingsSummary(self.incarnation, self.number, self.held.digest)

    def announcement(self, since: Version | None = None) -> HoldingsAnnouncement:
        """Returns the changes after version `since`, or the full list if the change log doesn't reach back that far."""
        if since is not None:
            incarnation, since_number = since
            if incarnation == self.incarnation and 0 <= self.number - since_number <= len(self._changes):
                changes = [change for number, change in self._changes if number > since_number]
                return HoldingsAnnouncement(self.version, self.held.digest, since_number, changes)
        changes = [Change(item) for item in self.held.items.values()]
        return HoldingsAnnouncement(self.version, self.held.digest, None, changes)


class _NodeHoldings(msgspec.Struct):
    """The chains and artifacts that one node has announced as stored, and whether that node is live."""

    held: ItemSet = msgspec.field(default_factory=ItemSet)
    version: Version = _UNKNOWN_VERSION
    live: bool = True
    expires_at_ms: int | None = None
    """Time at which the holdings of an absent node stop counting, unless it returns earlier."""


class _ReportedState(msgspec.Struct):
    """An item's holders, leader and replica count as last reported to the engine."""

    as_blob: bool = False
    holders: set[int] = set()
    leader: int | None = None
    count: int | None = None


class Holdings:
    """Index of which nodes store each chain and artifact. `take_events` returns its changes for the engine."""

    def __init__(self, node_id: int) -> None:
        self.node_id = node_id
        self.counters: Counter[str] = Counter()
        """Counts anomalies: `stale` and `bad_digest` announcements, `name_conflict`, and rejected versions (`void`)."""
        self._nodes: dict[int, _NodeHoldings] = {node_id: _NodeHoldings()}
        self._by_key: dict[Key, dict[int, Item]] = {}
        self._spec: dict[Key, int] = {}
        self._rejected = BoundedDict[tuple[Key, tuple[int, str, str]], None](REJECTED_MAX)
        """Item versions that are ignored because a holder couldn't provide an authorised put for them."""
        self._reported: dict[str, _ReportedState] = {}
        self._dirty: set[str] = set()

    @property
    def in_use(self) -> bool:
        """True if any node stores a chain or artifact, or the spec sets a replica count for one."""
        return bool(self._by_key or self._spec)

    # --- input

    def apply_announcement(self, node: int, announcement: HoldingsAnnouncement) -> bool:
        """Updates the index from a node's announcement of its replicas, which is either a full list or a delta.

        Returns False if the caller must request the full list: the delta doesn't start at the stored version, or the
        result has a wrong digest or too many items. Otherwise returns True, also for an outdated announcement, which is
        ignored.
        """
        state = self._nodes.setdefault(node, _NodeHoldings())
        version = tuple(announcement.version)  # (incarnation of the node, number of its last change)
        if version < state.version or (version == state.version and announcement.digest == state.held.digest):
            self.counters["stale"] += version < state.version
            return True
        if announcement.since is None:
            # A full list replaces all stored items.
            announced = {
                change.item.key: change.item for change in announcement.changes if not change.removed
            }
            for key in state.held.items.keys() - announced.keys():
                self._remove_item(node, state, key)
            for item in announced.values():
                self._add_item(node, state, item)
        else:
            # A delta has the changes after number `since`, within the same incarnation.
            if (version[0], announcement.since) != state.version:
                logger.debug("holdings of %016x: the delta doesn't start at the stored version", node)
                return False
            for change in announcement.changes:
                if change.removed:
                    self._remove_item(node, state, change.item.key)
                else:
                    self._add_item(node, state, change.item)
        if len(state.held.items) > ITEMS_MAX or state.held.digest != announcement.digest:
            self.counters["bad_digest"] += 1
            logger.debug("holdings of %016x: wrong digest or too many items", node)
            # The stored list is now unreliable, so later deltas must not build on it.
            state.version = _UNKNOWN_VERSION
            return False
        state.version = (version[0], version[1])
        return True

    def update_own(self, own: OwnHoldings) -> None:
        """Updates this node's entry in the mesh-wide index from `own`, its current list of replicas."""
        self.apply_announcement(self.node_id, own.announcement(self._nodes[self.node_id].version))

    def is_current(self, node: int, summary: HoldingsSummary) -> bool:
        """Returns True if the stored list of a node's replicas matches the version and digest that the node has sent."""
        state = self._nodes.get(node)
        return state is not None and state.version == summary.version and state.held.digest == summary.digest

    def version(self, node: int) -> Version | None:
        """Returns the version of the last list of replicas received from a node, or None if none was received."""
        state = self._nodes.get(node)
        return None if state is None or state.version[0] < 0 else state.version

    def has_missing_nodes(self, live: Collection[int]) -> bool:
        """Returns True if the replica index still has an entry for a peer that is not in `live`."""
        return any(node not in live and node != self.node_id for node in self._nodes)

    def update_liveness(self, nodes: Collection[int], left: Iterable[int], now_ms: int) -> None:
        """Marks `nodes` as live, and removes the replicas of absent nodes from the index after a timeout.

        `left` lists the nodes that left gracefully, which have a shorter timeout.
        """
        departed = set(left)
        for node, state in list(self._nodes.items()):
            is_live = node in nodes or node == self.node_id
            if is_live is not state.live:
                state.live = is_live
                self._dirty.update(name for _, name in state.held.items)
            if is_live:
                state.expires_at_ms = None
                continue
            expires_at_ms = now_ms + (DEPARTED_EXPIRY_MS if node in departed else MISSING_EXPIRY_MS)
            if state.expires_at_ms is None or expires_at_ms < state.expires_at_ms:
                state.expires_at_ms = expires_at_ms
            if state.expires_at_ms <= now_ms:
                logger.debug("holdings of %016x expired", node)
                for key in list(state.held.items):
                    self._remove_item(node, state, key)
                del self._nodes[node]

    def set_replica_counts(self, counts: Mapping[Key, int]) -> None:
        """Sets the replica counts that the spec declares. They override the counts given when uploading artifacts."""
        changed = {key for key in counts.keys() | self._spec.keys() if counts.get(key) != self._spec.get(key)}
        self._dirty.update(name for _, name in changed)
        self._spec = dict(counts)

    def reject(self, key: Key, node: int) -> None:
        """Marks the artifact version that `node` announced as invalid, because it has no authorised upload op.

        That version is then ignored on every node that announces it.
        """
        item = self._by_key.get(key, {}).get(node)
        if item is None or (key, item.stamp) in self._rejected:
            return
        self.counters["void"] += 1
        self._rejected[key, item.stamp] = None
        self._dirty.add(key[1])

    def _accepted_items(self, key: Key) -> dict[int, Item]:
        items = self._by_key.get(key, {})
        if not self._rejected:
            return items
        return {node: item for node, item in items.items() if (key, item.stamp) not in self._rejected}

    def _add_item(self, node: int, state: _NodeHoldings, item: Item) -> None:
        if state.held.add(item):
            self._by_key.setdefault(item.key, {})[node] = item
            self._dirty.add(item.name)

    def _remove_item(self, node: int, state: _NodeHoldings, key: Key) -> None:
        if state.held.remove(key) is not None:
            holders = self._by_key[key]
            del holders[node]
            if not holders:
                del self._by_key[key]
            self._dirty.add(key[1])

    # --- queries

    def key_of(self, name: str) -> Key | None:
        """Returns the key of the chain with this name, or else of the artifact, or None if no node holds either."""
        return next((key for key in keys_of(name) if self._accepted_items(key)), None)

    def current(self, key: Key) -> Item | None:
        """Returns the latest version of a chain or artifact in the mesh, or None if no node has a copy.

        Copies on unreachable nodes are considered only if no live node has one.
        """
        items = self._accepted_items(key)
        if not items:
            return None
        live = [item for node, item in items.items() if self._nodes[node].live]
        return max(live or items.values(), key=lambda item: item.stamp)

    def holders(self, key: Key) -> list[int]:
        """Returns the sorted ids of the nodes that have the latest version of a chain or artifact, even if unreachable."""
        item = self.current(key)
        if item is None:
            return []
        return sorted(node for node, held in self._accepted_items(key).items() if held.hash == item.hash)

    def live_holders(self, key: Key) -> list[int]:
        return [node for node in self.holders(key) if self._nodes[node].live]

    def missing_holders(self, key: Key) -> list[int]:
        """Returns the ids of the unreachable nodes that hold the latest version."""
        return [node for node in self.holders(key) if not self._nodes[node].live]

    def expires_in_ms(self, node: int, now_ms: int) -> int:
        """Returns the time until an unreachable node's replicas are removed from this index.

        The engine has its own timeout, and may treat the replicas as lost earlier.
        """
        expires_at_ms = self._nodes[node].expires_at_ms
        return 0 if expires_at_ms is None else max(0, expires_at_ms - now_ms)

    def outdated_holders(self, key: Key) -> list[int]:
        """Returns the ids of the live nodes that have an outdated version, and so will pull the latest."""
        items = self._accepted_items(key)
        return sorted(node for node in items.keys() - set(self.holders(key)) if self._nodes[node].live)

    def leader(self, key: Key) -> int | None:
        """Returns the node that manages an item's replicas: the live node with the highest id that has a copy."""
        return max(self.live_holders(key), default=None)

    def replica_count(self, key: Key) -> int | None:
        """Returns the desired number of replicas from the spec, or else from the item, or None if neither sets it."""
        if key in self._spec:
            return self._spec[key]
        item = self.current(key)
        if item is None:
            return None
        return item.count or None

    def sorted_keys(self) -> list[Key]:
        """Returns the keys of all items that any node holds, sorted by name."""
        keys = (key for key in self._by_key if self._accepted_items(key))
        return sorted(keys, key=lambda key: (key[1], key[0]))

    def items_of(self, node: int) -> list[Item]:
        state = self._nodes.get(node)
        return [] if state is None else sorted(state.held.items.values(), key=lambda item: item.key)

    # --- events for the engine

    def changed_names(self) -> frozenset[str]:
        """Returns the names whose items or holders changed since the last call of `take_events`."""
        return frozenset(self._dirty)

    def take_events(self) -> list[Event]:
        """Returns the changes since the last call as events for the engine, in an order that is the same on every node."""
        events: list[Event] = []
        for name in sorted(self._dirty):
            events += self._events_of(name)
        self._dirty.clear()
        return events

    def _events_of(self, name: str) -> Iterator[Event]:
        """Yields the events that update the engine's view of one chain or artifact, and records them as reported.

        The events are the difference from the last report in three values: the wanted replica count, the nodes with a
        copy (holders), and the holder that manages the replicas (leader).
        """
        key = self.key_of(name)  # None if no node has a copy.
        kind = None if key is None else key[0]
        if kind == "chain" and ("artifact", name) in self._by_key:
            self.counters["name_conflict"] += 1
        reported = self._reported.setdefault(name, _ReportedState())
        if key is None:
            count = self._spec.get(("chain", name), self._spec.get(("artifact", name)))
        else:
            count = self.replica_count(key)
        # The engine tracks an artifact without a replica count as a "blob", which has no leader. It tracks every
        # other item as a "chain", even an artifact.
        as_blob = kind == "artifact" and count is None
        holders = set() if key is None else set(self.holders(key))
        leader = None if key is None or as_blob else self.leader(key)

        # The engine must never track an item as both a blob and a chain, so the old form is removed first.
        if as_blob != reported.as_blob:
            yield from _withdraw_replicas(name, reported)
        if count != reported.count:
            yield PlacementIntent(name, count)
        if as_blob:
            yield from _blob_events(name, reported, holders)
        else:
            yield from _chain_events(name, reported, holders, leader)

        reported.as_blob = as_blob
        reported.count = count
        reported.holders = holders
        reported.leader = leader
        if not holders and count is None:
            del self._reported[name]


def _withdraw_replicas(name: str, reported: _ReportedState) -> Iterator[Event]:
    """Yields events that remove all replicas of an item from the engine's state, and clears them in `reported`."""
    if reported.as_blob:
        yield from _blob_events(name, reported, set())
    else:
        yield from _chain_events(name, reported, set(), None)
        reported.leader = None
    reported.holders = set()


def _blob_events(name: str, reported: _ReportedState, holders: set[int]) -> Iterator[Event]:
    """Yields an event for each node that has added or lost a copy of a blob since the last report to the engine."""
    for node in sorted(holders - reported.holders):
        yield Blob(name, "added", node)
    for node in sorted(reported.holders - holders):
        yield Blob(name, "removed", node)


def _chain_events(
    name: str, reported: _ReportedState, holders: set[int], leader: int | None
) -> Iterator[Event]:
    """Yields events for the changes in a chain's replica nodes and leader since the last report to the engine.

    A new leader is included in the last `ReplicaUpdate`, if there is one. A leader that deletes its replica thus causes
    one event instead of two.
    """
    added = sorted(holders - reported.holders)
    removed = sorted(reported.holders - holders)
    changes: list[tuple[Literal["added", "removed"], int]] = [("added", node) for node in added]
    changes += [("removed", node) for node in removed]
    for index, (change, node) in enumerate(changes):
        if index == len(changes) - 1 and leader != reported.leader:
            yield ReplicaUpdate(name, change, node, leader)
        else:
            yield ReplicaUpdate(name, change, node)
    if not changes and leader != reported.leader:
        yield ReplicaLeader(name, leader)
