"""Execution of the engine's actions on replicas, for artifacts and for chains.

    PullReplica       copies an item from the source or from any other holder, in the background
    DropReplica       deletes this node's copy, after `count` other holders have confirmed that they have the same version
    RequestPlacement  asks the best node to hold a copy; it accepts if it sees the same leader
    RequestEviction   asks a holder to drop its copy, under the same condition
    MigrateBlob       asks the receiver to pull from this node; complete when the receiver announces the item

`replica_drop` decides when a copy may be deleted. A draining node drops each item as soon as enough other nodes hold it
(`update_drain`), by the same DropReplica.

When an item has exactly its replica count, rebalancing first adds a copy on a better node, because an earlier drop
would be refused or leave too few copies. The reconciler then evicts the surplus copy.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from agent.programs.reconciler.actions import (
    Action,
    DispatchError,
    DropReplica,
    MigrateBlob,
    PullReplica,
    RequestEviction,
    RequestPlacement,
)
from agent.programs.reconciler.inputs import ActionOutcome, Id, LocalReplicaIntent
from agent.protocol.api.copies import CONFIRM, EVICT, MIGRATE, PLACE, ReplicaRequest, ReplicaResponse
from agent.storage.data_context import DataContext
from agent.storage.holder_score import is_eligible, rank_candidates, scores
from agent.storage.holdings import Item, Key, Kind
from agent.storage.replica_drop import ReplicaDrop, ReplicaStore
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.links import Handler, Link
from discovery.rpc import Empty

logger = logging.getLogger(__name__)

CALL_TIMEOUT_S = 5.0
PULL_START_TIMEOUT_S = 0.5
"""Time that `dispatch` waits for a pull to fail. A later failure reaches the engine as an `ActionOutcome`."""
CONCURRENT_PULLS_MAX = 4
PULLS_MAX = 1024
CANDIDATES_MAX = 3
"""Maximum number of nodes to try in turn before a placement is postponed."""
PLACEMENT_WAIT_S = 45.0
"""Time that a node gets to download an accepted copy before another node is tried.

Shorter than the engine's delay between placement requests.
"""
PENDING_PLACEMENTS_MAX = 1024
RETRY_SOON_MS = 2_000
RETRY_LATER_MS = 10_000
NO_NODE_RETRY_MS = 30_000
"""Delay before the first retry when no node is eligible. Later retries use the engine's backoff, and aren't reported."""


class NoSuitableNode(DispatchError):
    """Raised when no node can accept a copy, because the mesh is too small or its nodes are drained or full."""


class Pull(msgspec.Struct):
    """A download of a chain or artifact that is in progress. `done` and `total` are bytes."""

    kind: Kind
    name: str
    task: asyncio.Task[None]
    done: int = 0
    total: int = 0
    background: bool = False
    """True once `dispatch` has stopped waiting for the pull. A failure is then sent as an `ActionOutcome`."""


@dataclass(eq=False)
class ReplicaActions:
    """Executes the actions that download, delete or move replicas, and serves other nodes' requests for such actions."""

    context: DataContext
    stores: Mapping[Kind, ReplicaStore]
    request_holdings: Callable[[int], Awaitable[None]]
    """Refreshes the holdings of a member."""
    exempt: Collection[str] = ()
    """The chains that stay on a draining node: the admin chain and the node's own."""
    verify_holders: Callable[[Key, list[int]], Awaitable[None]] | None = None
    """Checks the nodes' signed puts of an item when a request comes from an unexpected leader."""
    check_space: Callable[[int], None] = lambda more: None
    """Raises Refused if the disk has no room for this many more bytes."""

    def __post_init__(self) -> None:
        self.counters: Counter[str] = Counter()
        """Actions and served calls by result: `pulled`, `pull_failed`, `dropped`, `drop_refused`, `placed`, `evicted`,
        `migrated`, `refused_CODE`.
        """
        self._pulls: dict[Key, Pull] = {}
        self._pull_slots = asyncio.Semaphore(CONCURRENT_PULLS_MAX)
        self._pending_placements: dict[Key, tuple[int, float]] = {}
        """Maps an item to (node, deadline): the node that accepted a copy, and when its download is overdue."""
        self._unplaceable: set[Key] = set()
        """Items for which the lack of an eligible node has already been reported."""
        self._accepted_placements: set[str] = set()
        """Names of the items that this node has agreed to store but hasn't finished downloading."""
        self._drops = ReplicaDrop(self.context, self.stores, self.counters)
        self._tasks = Tasks("copies", PEER_ERRORS)
        self._closing = False

    def methods(self) -> Mapping[str, Handler]:
        return {
            **PLACE.serve(self._serve_place),
            **EVICT.serve(self._serve_evict),
            **CONFIRM.serve(self._drops.serve_confirm),
            **MIGRATE.serve(self._serve_migrate),
        }

    async def close(self) -> None:
        """Stops all background tasks. Partially downloaded files stay on disk."""
        self._closing = True
        await self._tasks.close()

    def pulls(self) -> list[Pull]:
        """Returns the downloads in progress on this node."""
        return list(self._pulls.values())

    def scorer(self, chain: Id) -> dict[Id, float | None]:
        """Returns the placement score of each node that may hold the chain. This is the engine's default scorer."""
        key = self.context.holdings.key_of(str(chain))
        if key is None:
            return {}
        candidates = self.context.members().values()
        holders = self.context.holdings.holders(key)
        return dict(scores(candidates, holders, self.context.node_id).items())

    # --- actions

    async def dispatch(self, action: Action) -> bool:
        """Executes a replica action, or returns False for any other action.

        Raises DispatchError if the action fails or has to wait.
        """
        try:
            match action:
                case PullReplica():
                    await self._pull(str(action.chain), action.source)
                case DropReplica():
                    await self._drops.drop(self._key(str(action.chain)))
                case RequestPlacement():
                    await self._request_placement(action)
                case RequestEviction():
                    await self._evict(action)
                case MigrateBlob():
                    await self._migrate(action)
                case _:
                    return False
        except Unreachable as error:
            raise DispatchError(str(error), RETRY_SOON_MS) from error
        except DispatchError:
            raise
        except QuarterdeckError as error:
            raise DispatchError(str(error), RETRY_LATER_MS) from error
        return True

    def _key(self, name: str) -> Key:
        key = self.context.holdings.key_of(name)
        if key is None:
            raise DispatchError(f"{name}: no node has a copy")
        return key

    async def _pull(self, name: str, source: Id) -> None:
        key = self._key(name)
        pull = self._start_pull(key, [source] if isinstance(source, int) else [])
        await asyncio.wait([pull.task], timeout=PULL_START_TIMEOUT_S)
        pull.background = True
        if not pull.task.done() or pull.task.cancelled():
            return
        error = pull.task.exception()
        if error is not None:
            is_disk_full = isinstance(error, Refused) and error.code == "disk_full"
            raise DispatchError(str(error), RETRY_LATER_MS if is_disk_full else RETRY_SOON_MS)

    def _start_pull(self, key: Key, preferred_sources: list[int]) -> Pull:
        """Starts downloading a chain or artifact, or returns the download that is already in progress."""
        pull = self._pulls.get(key)
        if pull is None:
            if len(self._pulls) >= PULLS_MAX:
                raise DispatchError(f"{len(self._pulls)} copies are already being fetched", RETRY_LATER_MS)
            task = self._tasks.spawn(self._run_pull(key, preferred_sources))
            kind, name = key
            pull = self._pulls[key] = Pull(kind, name, task)
            task.add_done_callback(lambda ended: self._finish_pull(key, ended))
        return pull

    async def _run_pull(self, key: Key, preferred_sources: list[int]) -> None:
        """Downloads the latest version of an item.

        If a new version is uploaded meanwhile, the download restarts immediately. The engine wouldn't trigger that,
        because the set of holders hasn't changed.
        """
        kind, name = key
        holdings = self.context.holdings

        def on_progress(done: int, total: int) -> None:
            pull = self._pulls.get(key)
            if pull is not None:
                pull.done = done
                pull.total = total

        async with self._pull_slots:
            while True:
                others = [node for node in holdings.live_holders(key) if node not in preferred_sources]
                sources = [node for node in (*preferred_sources, *others) if node != self.context.node_id]
                initial = holdings.current(key)
                try:
                    await self.stores[kind].fetch(name, sources, on_progress)
                except QuarterdeckError:
                    # The source may have replaced the version during the download.
                    if sources:
                        with log_and_ignore(logger, "refreshing a source's holdings", QuarterdeckError):
                            await self.request_holdings(sources[0])
                    if not _is_later(holdings.current(key), initial):
                        raise
                else:
                    latest = holdings.current(key)
                    if latest is None or self._has_version(latest) or not _is_later(latest, initial):
                        return

    def _finish_pull(self, key: Key, task: asyncio.Task[None]) -> None:
        pull = self._pulls.pop(key, None)
        if task.cancelled():
            return
        _, name = key
        error = task.exception()
        if error is None:
            self.counters["pulled"] += 1
            self._accepted_placements.discard(name)
            return
        logger.debug("pulling %s failed: %s", name, type(error).__name__)
        self.counters["pull_failed"] += 1
        if pull is not None and pull.background and not self._closing:
            reason = str(error) or type(error).__name__
            self.context.send_event(ActionOutcome("pull_replica", name, "failed", reason))

    async def _request_placement(self, action: RequestPlacement) -> None:
        """Requests another node to store a replica, if the chain or artifact still has too few.

        Raises NoSuitableNode only the first time that no node is eligible, so that retries don't repeat the report.
        """
        key = self._key(str(action.chain))
        count = self.context.holdings.replica_count(key)
        holder_count = self._active_holder_count(key)
        if count is not None and holder_count >= count:
            self._unplaceable.discard(key)
            return

        try:
            is_accepted = await self._place_copy(action)
        except NoSuitableNode:
            if key in self._unplaceable:
                return
            self._unplaceable.add(key)
            raise

        if is_accepted:
            self._unplaceable.discard(key)
            wanted = "" if count is None else f", {count} wanted"
            self.context.report_placement(
                "placement.asked", key[1], f"asked another node for a copy: {holder_count} so far{wanted}"
            )

    def _active_holder_count(self, key: Key) -> int:
        """Returns the number of live nodes, including this one, that have a copy of the item and aren't draining."""
        return len(self._drops.other_holders(key)) + (not self.context.is_draining())

    async def _place_copy(self, action: RequestPlacement) -> bool:
        """Requests the best candidate nodes, one after another, to store a new replica. Returns True if one accepts.

        Returns False if another node manages the replicas, or a node that accepted earlier still has time to download.
        Raises NoSuitableNode or DispatchError if no node accepts.
        """
        name = str(action.chain)
        key = self._key(name)
        holders = self.context.holdings.holders(key)
        if self.context.holdings.leader(key) != self.context.node_id:
            return False

        now = self.context.clock()
        pending_placement = self._pending_placements.get(key)
        overdue = None
        if pending_placement is not None:
            pending_node, deadline = pending_placement
            if pending_node not in holders:
                if deadline > now:
                    return False  # The node still has time to finish its download.
                overdue = pending_node

        self._prune_pending_placements(now)
        last_error: QuarterdeckError | None = None
        no_room = ""
        for node in self._rank_targets(key, action.exclude, overdue, now)[:CANDIDATES_MAX]:
            try:
                await self.context.call(node, PLACE, self._request_for(key), CALL_TIMEOUT_S)
            except QuarterdeckError as error:
                logger.debug("placing %s on %016x failed: %s", name, node, type(error).__name__)
                if isinstance(error, Refused) and error.code == "disk_full":
                    no_room = f"; {self.context.node_name(node)} has no room ({error.sentence})"
                else:
                    last_error = error
                continue
            self._pending_placements[key] = (node, self.context.clock() + PLACEMENT_WAIT_S)
            self.counters["placed"] += 1
            return True
        if last_error is None:
            raise NoSuitableNode(f"{name}: no node can take a copy{no_room}", NO_NODE_RETRY_MS)
        raise DispatchError(f"{name}: {last_error}", RETRY_LATER_MS)

    def _prune_pending_placements(self, now: float) -> None:
        if len(self._pending_placements) > PENDING_PLACEMENTS_MAX:
            self._pending_placements = {
                key: (node, deadline)
                for key, (node, deadline) in self._pending_placements.items()
                if deadline > now
            }

    def _rank_targets(self, key: Key, exclude: Collection[Id], overdue: int | None, now: float) -> list[int]:
        """Returns the candidates for a new copy in the order in which to try them.

        Nodes with an outdated version come first, because they pull the latest anyway. The rest are ordered by score,
        except that `overdue`, which accepted a copy and didn't finish it in time, comes last.
        """
        context = self.context
        pending = Counter(node for node, deadline in self._pending_placements.values() if deadline > now)
        candidates = [
            replace(member, pending=member.pending + pending[member.id])
            for member in context.members().values()
        ]
        excluded = {node for node in exclude if isinstance(node, int)} | {context.node_id}
        ranked = rank_candidates(candidates, context.holdings.holders(key), excluded, context.node_id)
        ranked.sort(key=lambda node: node == overdue)
        outdated = [node for node in context.holdings.outdated_holders(key) if node in ranked]
        return outdated + [node for node in ranked if node not in outdated]

    async def _evict(self, action: RequestEviction) -> None:
        key = self._key(str(action.chain))
        if self.context.holdings.leader(key) != self.context.node_id or not isinstance(action.victim, int):
            return
        required = self.context.holdings.replica_count(key) or 1
        if action.by_score and self._active_holder_count(key) <= required:
            # There is no copy to spare, so rebalancing has to add the replacement first.
            ineligible = tuple(
                node for node, member in self.context.members().items() if not is_eligible(member)
            )
            await self._place_copy(RequestPlacement(action.chain, (action.victim, *ineligible)))
            return
        if action.victim == self.context.node_id:
            self._start_drop(key[1], self._drops.evicted)
        else:
            await self.context.call(action.victim, EVICT, self._request_for(key), CALL_TIMEOUT_S)
        self.counters["evicted"] += 1

    async def _migrate(self, action: MigrateBlob) -> None:
        key: Key = ("artifact", str(action.blob))
        if self.stores["artifact"].head(key[1]) is None or not isinstance(action.receiver, int):
            return
        await self.context.call(action.receiver, MIGRATE, self._request_for(key), CALL_TIMEOUT_S)
        self.counters["migrated"] += 1

    def _request_for(self, key: Key) -> ReplicaRequest:
        kind, name = key
        return {"kind": kind, "name": name, "version": list(self.context.own_holdings.version)}

    # --- requests of other nodes

    async def _serve_place(self, link: Link, request: ReplicaRequest) -> ReplicaResponse:
        """Handles a request to store a replica here, sent by the node that manages the item's replicas (its leader)."""
        leader, key = await self._read_request(link, request)
        await self._check_leader(leader, key)
        self._require_eligible()
        kind, name = key
        item = self.context.holdings.current(key)
        if item is not None and self.stores[kind].head(name) is not None and self._has_version(item):
            return {"held": True}
        self._check_space_for(item)
        self._drops.evicted.discard(name)
        self._drops.cancel(key)
        self._accepted_placements.add(name)
        self.context.send_event(LocalReplicaIntent(name, "hold"))
        return {"held": False}

    def _require_eligible(self) -> None:
        own = self.context.members().get(self.context.node_id)
        if self.context.is_draining() or (own is not None and (own.cordoned or own.workstation)):
            raise self._count_refusal("not_eligible", "this node accepts no new copies")

    async def _serve_evict(self, link: Link, request: ReplicaRequest) -> ReplicaResponse:
        """Handles a request to delete the local replica, sent by the node that manages the item's replicas."""
        leader, key = await self._read_request(link, request)
        await self._check_leader(leader, key)
        kind, name = key
        has_copy = self.stores[kind].head(name) is not None
        if name in self.exempt:
            raise self._count_refusal("exempt", f"{name} stays on every node")
        if has_copy:
            self._start_drop(name, self._drops.evicted)
        return {"held": has_copy}

    async def _serve_migrate(self, link: Link, request: ReplicaRequest) -> Empty:
        """Handles a request to take over an artifact from the calling node, by starting to download it.

        This moves artifacts that have no replica count, and so aren't replicated automatically, off a draining node.
        """
        holder, key = await self._read_request(link, request)
        if holder not in self.context.holdings.holders(key):
            raise self._count_refusal(
                "not_a_holder", "the calling node has no copy, as far as this node knows"
            )
        self._require_eligible()
        kind, name = key
        if self.stores[kind].head(name) is None:
            self._check_space_for(self.context.holdings.current(key))
            try:
                self._start_pull(key, [holder])
            except DispatchError as error:
                raise self._count_refusal("busy", error.reason) from error
        return {}

    async def _read_request(self, link: Link, request: ReplicaRequest) -> tuple[int, Key]:
        """Returns (id of the calling node, key of the chain or artifact) for a request about a replica.

        First fetches the caller's list of replicas, if the request shows that this node's copy of that list is
        outdated.
        """
        caller = link.login.node
        if link.login.kind != "member" or caller is None:
            raise self._count_refusal("login", "only members may place copies")
        key = (request["kind"], request["name"])
        if key[0] not in self.stores:
            raise self._count_refusal("unsupported", f"this node stores no {key[0]}s")
        version = request.get("version")
        stored_version = self.context.holdings.version(caller)
        if stored_version is None or list(stored_version) != version:
            with log_and_ignore(logger, "refreshing the caller's holdings", Unreachable, RemoteError):
                await self.request_holdings(caller)
        return caller, key

    async def _check_leader(self, caller: int, key: Key) -> None:
        """Raises Refused `not_leader` unless the calling node is the leader, which manages the item's replicas.

        The leader is the live node with the highest id that has a copy. If that seems to be a different node, the
        announced copies are verified before refusing, because a node with an unauthorised copy doesn't count.
        """
        leader = self.context.holdings.leader(key)
        if leader not in (None, caller) and self.verify_holders is not None:
            others = [
                node for node in self.context.holdings.live_holders(key) if node != self.context.node_id
            ]
            await self.verify_holders(key, others[:CANDIDATES_MAX])
            leader = self.context.holdings.leader(key)
        if leader != caller:
            raise self._count_refusal(
                "not_leader", f"{key[1]} is managed by another node, as far as this node knows"
            )

    def _check_space_for(self, item: Item | None) -> None:
        try:
            self.check_space(0 if item is None else item.size)
        except Refused as error:
            self.counters[f"refused_{error.code}"] += 1
            raise

    def _count_refusal(self, code: str, sentence: str) -> Refused:
        logger.debug("replica request refused: %s", code)
        self.counters[f"refused_{code}"] += 1
        return Refused(code, sentence)

    # --- draining

    def update_drain(self) -> None:
        """Deletes a draining node's replicas once enough exist elsewhere. Cancels pending deletions after the drain.

        Call this periodically, and after any node's replicas or the mesh's members change.
        """
        is_draining = self.context.is_draining()
        if not is_draining:
            self._cancel_drain_drops()
        for key in self._drops.due_drops():
            self._tasks.spawn(self._retry_drop(key))
        if is_draining:
            self._cancel_accepted_placements()
            self._start_drain_drops()

    def _cancel_drain_drops(self) -> None:
        for name in self._drops.released:
            self.context.send_event(LocalReplicaIntent(name, "hold"))
            key = self.context.holdings.key_of(name)
            if key is not None:
                self._drops.cancel(key)
        self._drops.released.clear()

    def _cancel_accepted_placements(self) -> None:
        for name in tuple(self._accepted_placements):
            self._accepted_placements.discard(name)
            self.context.send_event(LocalReplicaIntent(name, "none"))
            key = self.context.holdings.key_of(name)
            if key is not None:
                self._tasks.spawn(self._cancel_pull(key))

    def _start_drain_drops(self) -> None:
        """Starts to drop each local copy that has enough replicas on other nodes."""
        released = self._drops.released
        for item in self.context.holdings.items_of(self.context.node_id):
            count = self.context.holdings.replica_count(item.key)
            if item.name in self.exempt or len(self._drops.other_holders(item.key)) < (count or 1):
                continue
            if count is None and item.kind == "artifact":
                self._tasks.spawn(self._drop_uncounted(item.key))
            elif item.name not in released:
                self._start_drop(item.name, released)

    async def _cancel_pull(self, key: Key) -> None:
        """Cancels a download. Deletes an incomplete artifact's metadata, so that a restart doesn't resume it."""
        pull = self._pulls.get(key)
        if pull is not None:
            pull.task.cancel()
            await asyncio.wait([pull.task])
        kind, name = key
        if kind == "artifact" and self.stores["artifact"].head(name) is None:
            with log_and_ignore(logger, "deleting a cancelled download", QuarterdeckError):
                await self.stores["artifact"].drop(name)

    async def _retry_drop(self, key: Key) -> None:
        """Retries a postponed deletion of the local replica. Postpones it again if too few other nodes still have a copy."""
        with log_and_ignore(logger, "retrying a drop", QuarterdeckError):
            await self._drops.drop(key)

    async def _drop_uncounted(self, key: Key) -> None:
        """Tries once, during a drain, to delete the local copy of an artifact that has no replica count.

        The engine doesn't delete such artifacts itself. A failed attempt isn't queued for a retry, which could delete
        the copy after the drain has ended.
        """
        await self._retry_drop(key)
        self._drops.cancel(key)

    def _start_drop(self, name: str, names: set[str]) -> None:
        self._accepted_placements.discard(name)
        names.add(name)
        self.context.send_event(LocalReplicaIntent(name, "drop"))

    def _has_version(self, item: Item) -> bool:
        own = self.context.own_holdings.held.items.get(item.key)
        return own is not None and own.hash == item.hash


def _is_later(item: Item | None, before: Item | None) -> bool:
    return item is not None and before is not None and item.stamp > before.stamp
