"""Creates and connects the components that store and replicate artifacts and chains on one node.

The node calls `DataService.start`, serves the RPC handlers from `methods()`, includes `sync_note()` in each gossip
push/pull exchange, and passes the engine's replica actions to `dispatch`.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Protocol

from agent.programs.reconciler.actions import Action
from agent.programs.reconciler.inputs import Id, LocalFailure, LocalReplicaIntent
from agent.programs.reconciler.maintenance import exempt_chains
from agent.storage.artifact_copies import ArtifactCopies
from agent.storage.artifact_requests import ArtifactRequests
from agent.storage.blob_server import BlobServer
from agent.storage.blobs import ArtifactEntry, BlobStore
from agent.storage.data_context import DataContext
from agent.storage.holder_score import HolderCandidate
from agent.storage.holdings import Item, Key, Kind, keys_of
from agent.storage.holdings_sync import HoldingsSync
from agent.storage.put_op import AuthorizedPut, Put
from agent.storage.replica_actions import ReplicaActions
from agent.storage.replica_drop import ReplicaStore
from agent.storage.scrub import BYTES_PER_S, Scrub
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import fallback_tick, tick
from discovery.error_log import log_and_continue, log_error
from discovery.links import Handler
from discovery.sshsig import SignerKey

logger = logging.getLogger(__name__)

UPDATE_INTERVAL_S = 1.0
"""Interval of the periodic update, which expires the holdings of departed members and advances a drain."""
IDLE_INTERVAL_S = 5.0
"""Replaces UPDATE_INTERVAL_S while the mesh has no chains or artifacts."""
REPORTED_AFTER_S = 15.0
"""Delay before reporting that only one copy is left. It allows a new file to replicate, or a node to restart."""


class SingleCopies:
    """Reports chains and artifacts that should have several replicas but exist only on this node."""

    def __init__(self, context: DataContext) -> None:
        self._context = context
        self._since_s: dict[str, float] = {}
        """Monotonic time at which this node became the only holder, by item name."""
        self._reported: set[str] = set()

    def update(self, changed: Collection[str]) -> None:
        """Re-evaluates the `changed` items, and reports each item that has had a single copy for REPORTED_AFTER_S."""
        now_s = self._context.clock()
        for name in changed:
            if self._has_only_copy(name):
                self._since_s.setdefault(name, now_s)
            elif self._since_s.pop(name, None) is not None:
                self._reported.discard(name)
        for name, since_s in self._since_s.items():
            if name not in self._reported and now_s - since_s >= REPORTED_AFTER_S:
                self._reported.add(name)
                self._context.send_event(LocalFailure("copies", name, self._reason(name)))

    def _has_only_copy(self, name: str) -> bool:
        holdings = self._context.holdings
        own = self._context.own_holdings.held.items
        return any(
            (holdings.replica_count(key) or 0) > 1 and holdings.live_holders(key) == [self._context.node_id]
            for key in keys_of(name)
            if key in own
        )

    def _reason(self, name: str) -> str:
        holdings = self._context.holdings
        own = self._context.own_holdings.held.items
        key = next(key for key in keys_of(name) if key in own)
        missing_names = [self._context.node_name(node) for node in holdings.missing_holders(key)]
        suffix = f"; {', '.join(missing_names)} had one, too" if missing_names else ""
        return f"only one copy is left, {holdings.replica_count(key)} are wanted{suffix}"


class PutPolicy(Protocol):
    """Authorises and records artifact uploads (puts), whether from a client or replicated from another node."""

    def authorize(self, message: bytes, signature: str, peer_addr: str | None) -> AuthorizedPut:
        """Verifies a signed upload op and returns it decoded. Raises Refused if the signer may not upload."""

    def record(self, entry: ArtifactEntry, authorized: AuthorizedPut) -> None:
        """Records an accepted artifact upload in the journal and the event log."""

    def check_signer(self, signer: SignerKey, put: Put) -> None:
        """Raises Refused unless the key that signed a replicated artifact has a role that allows uploads.

        Expiry is checked as of the time when `put` was signed, but a key that was revoked since then is refused.
        """


class HoldingsFlags(Protocol):
    """Access to the flag in each member's gossip record that shows whether it stores any chain or artifact."""

    changed: set[int] | None
    """Ids of the members that changed since this set was cleared; None if they aren't tracked and all are checked."""

    def departed(self) -> Iterable[int]:
        """Returns the ids of the members that left the mesh gracefully."""

    def get(self, node: int) -> bool | None:
        """Returns True if a node stores any replicated log or file, False if it stores none, and None if unknown."""

    def set_own(self, holds_anything: bool) -> None:
        """Advertises by gossip whether this node stores any chain or artifact."""


class DataService:
    """Stores artifacts, tracks which nodes have each artifact or chain, and copies and deletes replicas.

    Chains (replicated logs) are kept in a separate store, which is passed as `chains`.
    """

    def __init__(
        self,
        folder: Path,
        context: DataContext,
        puts: PutPolicy,
        flags: HoldingsFlags,
        *,
        chains: ReplicaStore | None = None,
        scrub_bytes_per_s: float = BYTES_PER_S,
    ) -> None:
        self._context = context
        self._flags = flags
        self.own_holdings = context.own_holdings
        self.holdings = context.holdings
        self._published_flag: bool | None = None

        self._live_members: set[int] = set()
        self._single_copies = SingleCopies(context)
        self._changed_names: set[str] = set()
        """Names of the items whose holders changed since the last `SingleCopies.update`."""
        self._tasks = Tasks("copies")
        self._update_scheduled = False
        self.service_counters: Counter[str] = Counter()
        """Counts the periodic updates that raised an exception, as `beat_failed`."""
        self.store = BlobStore(folder)
        self.holdings_sync = HoldingsSync(
            context,
            live=lambda: self._live_members,
            changed=self._schedule_update,
            announces_holdings=flags.get,
        )
        self.artifacts = ArtifactCopies(
            self.store,
            context,
            changed=self._own_holdings_changed,
            check_put=puts.check_signer,
            reject_holding=self._reject_holding,
        )
        exempt = exempt_chains(context.node_id)
        stores: dict[Kind, ReplicaStore] = {"artifact": self.artifacts}
        if chains is not None:
            stores["chain"] = chains

        self.replica_actions = ReplicaActions(
            context,
            stores=stores,
            request_holdings=self.holdings_sync.request,
            exempt=exempt,
            verify_holders=self._verify_holders,
            check_space=self.store.check_space,
        )
        self.scrub = Scrub(self.store, self._replace_damaged_blob, bytes_per_s=scrub_bytes_per_s)
        self.blob_server = BlobServer(self.store, suspect=self.scrub.suspect)
        self.requests = ArtifactRequests(
            context,
            artifacts=self.artifacts,
            replica_actions=self.replica_actions,
            blob_server=self.blob_server,
            authorize=puts.authorize,
            on_put=puts.record,
            reserved=frozenset(exempt),
        )

    def methods(self) -> Mapping[str, Handler]:
        """Returns the handlers of all RPC methods of this package."""
        servers = (self.holdings_sync, self.replica_actions, self.blob_server, self.requests)
        return {name: method for server in servers for name, method in server.methods().items()}

    @property
    def scorer(self) -> Callable[[Id], Mapping[Id, float | None]]:
        return self.replica_actions.scorer

    def start(self) -> None:
        """Reports the stored artifacts to the engine and starts the background tasks.

        Interrupted downloads aren't resumed here: the engine detects the missing replica and issues a PullReplica
        action.
        """
        for entry in self.store.load().entries():
            self.artifacts.update_holding(entry.name)
            if entry.replicas:
                self._context.send_event(LocalReplicaIntent(entry.name, "hold"))
        self._own_holdings_changed()
        self._tasks.keep_running(self._update_periodically)
        self._tasks.keep_running(self.scrub.run)

    async def close(self) -> None:
        """Stops all background tasks. Partially downloaded files stay on disk."""
        await self._tasks.close()
        await self.replica_actions.close()
        await self.holdings_sync.close()

    # --- membership and holdings

    def sync_note(self) -> object:
        """Returns the version and digest of this node's list of replicas, to send in a gossip push/pull exchange."""
        return self.holdings_sync.summary()

    def handle_sync_note(self, node: int, note: object, *, act: bool = False) -> None:
        """Requests a node's list of replicas if `note`, the summary that it sent by gossip, shows a change.

        `note` is None if the node sent no summary.
        """
        self.holdings_sync.apply_summary(node, note)

    def members_changed(self) -> None:
        """Updates which nodes with replicas are live, after a membership change."""
        changed = self._flags.changed
        nodes = {*self._context.members(), *self._live_members} if changed is None else changed
        for node in nodes:
            self._update_member(node)
        if changed is not None:
            changed.clear()
        self._update_liveness()
        self._schedule_update()

    def _update_liveness(self) -> None:
        """Updates which of the nodes that have announced replicas are live."""
        has_missing_nodes = self.holdings.has_missing_nodes(self._live_members)
        departed = self._flags.departed() if has_missing_nodes else ()
        self.holdings.update_liveness(self._live_members, departed, int(self._context.clock() * 1000))

    def _update_member(self, node: int) -> None:
        """Records whether a node is live, and requests its list of replicas if it is new or has stored its first one."""
        member = self._context.members().get(node)
        is_live = member is not None and member.live and node != self._context.node_id
        if not is_live:
            self._live_members.discard(node)
        elif node in self._live_members:
            self.holdings_sync.request_if_new_holder(node)
        else:
            self._live_members.add(node)
            self.holdings_sync.greet_member(node)

    def set_replica_counts(self, counts: Mapping[Key, int]) -> None:
        """Sets the replica counts from the current spec: `{("artifact", NAME): 3, ("chain", NAME): 3}`."""
        self.holdings.set_replica_counts(counts)
        self._schedule_update()

    def add_holding(self, item: Item) -> None:
        """Records that this node stores a chain or artifact, or that its replica count or version has changed."""
        if self.own_holdings.add(item):
            self._own_holdings_changed()

    def add_wanted_holding(self, item: Item) -> None:
        """Records that this node stores a chain or artifact, and instructs the engine to keep a replica here."""
        self._context.send_event(LocalReplicaIntent(item.name, "hold"))
        self.add_holding(item)

    def candidates(self) -> Mapping[int, HolderCandidate]:
        """Returns the candidates for placement: every node of the mesh by id, this one included."""
        return self._context.members()

    def remove_holding(self, kind: Kind, name: str) -> None:
        """Records that this node no longer stores a chain or artifact."""
        if self.own_holdings.remove(kind, name):
            self._own_holdings_changed()

    async def dispatch(self, action: Action) -> bool:
        """Executes a replica action, or returns False for any other action.

        Raises DispatchError if the action fails or has to wait.
        """
        return await self.replica_actions.dispatch(action)

    def lost_files(self) -> set[str]:
        """Returns the names of the stored files that this node should have, and of which no intact copy is known."""
        without_content = {entry.name for entry in self.store.entries() if not self.store.has(entry.hash)}
        own = {self._context.node_id}
        names = without_content | self.store.unreadable_names
        # Without its name, a file can't be looked up among other nodes' copies.
        if not names and self._live_members <= own:
            return {f"artifacts/quarantine/{hash}" for hash in self.store.unnamed_blobs}
        return {name for name in names if own.issuperset(self.holdings.holders(("artifact", name)))}

    def counters(self) -> dict[str, int]:
        """Returns the counters of all components, with keys of the form `data.COMPONENT.NAME`."""
        by_component: dict[str, Counter[str]] = {
            "store": self.store.counters,
            "announcer": self.holdings_sync.counters,
            "artifacts": self.artifacts.counters,
            "placing": self.replica_actions.counters,
            "serving": self.blob_server.counters,
            "desk": self.requests.counters,
            "holdings": self.holdings.counters,
            "room": self.service_counters,
        }
        return {
            f"data.{component}.{name}": number
            for component, counts in by_component.items()
            for name, number in counts.items()
        }

    # --- internal

    def _own_holdings_changed(self) -> None:
        holds_anything = bool(self.own_holdings.held.items)
        if holds_anything is not self._published_flag:
            self._published_flag = holds_anything
            self._flags.set_own(holds_anything)
        self.holdings_sync.schedule_push()
        self._schedule_update()

    def _schedule_update(self) -> None:
        """Schedules a single update of the engine that covers all changes in this iteration of the event loop."""
        if not self._update_scheduled:
            self._update_scheduled = True
            asyncio.get_running_loop().call_soon(self._send_events)

    def _send_events(self) -> None:
        self._update_scheduled = False
        self._update_liveness()
        self.holdings.update_own(self.own_holdings)
        self._changed_names |= self.holdings.changed_names()
        for event in self.holdings.take_events():
            self._context.send_event(event)
        self.replica_actions.update_drain()

    async def _update_periodically(self) -> None:
        while True:
            await (tick(UPDATE_INTERVAL_S) if self.holdings.in_use else fallback_tick(IDLE_INTERVAL_S))
            try:
                changed = self._changed_names
                self._changed_names = set()
                self._single_copies.update(changed)
                self._schedule_update()
            except Exception as error:
                log_error(logger, "updating copies", error)
                self.service_counters["beat_failed"] += 1

    async def _verify_holders(self, key: Key, nodes: list[int]) -> None:
        kind, name = key
        if kind == "artifact":
            await self.artifacts.check_holders(name, nodes)

    def _reject_holding(self, name: str, node: int) -> None:
        self.holdings.reject(("artifact", name), node)
        self._schedule_update()

    def _replace_damaged_blob(self, entry: ArtifactEntry, chunk: int | None) -> None:
        """Reports a blob that the background integrity check found damaged, and stops announcing it to other nodes.

        The engine then finds that this node lacks a replica that it should have, and downloads the blob again.
        """
        damaged = "the list of its chunks" if chunk is None else f"chunk {chunk}"
        for other in self.store.entries():
            if other.hash == entry.hash:  # Several names can share one blob.
                self.artifacts.update_holding(other.name)
        with log_and_continue(logger, "reporting a damaged file"):
            self._context.emit(
                "artifact.damaged", reason=f"{entry.name}: {damaged} is damaged; fetched again"
            )
