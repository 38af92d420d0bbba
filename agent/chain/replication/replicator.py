"""Replicates chains between members, by pushing each commit and by pulling when checksums differ.

Every gossip push/pull carries an 8-byte checksum per chain. On a mismatch, the nodes compare version vectors, and the
node that lacks records pulls them (`FeedPuller`). `FeedStore` verifies each record before storing it.

A commit returns when the record is on disk locally and on one other member, if any is present. Before its first
commit, a process fetches the head of its own feed from other members ("settling"). This prevents a node that was
restored from an old disk image from reusing record numbers. If no member can be reached, the feed may fork, and
`forks` merges its branches. The journal never waits, and is resumed above the records of its replicas.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from agent.chain.hlc import HybridClock, Stamp, parse_stamp
from agent.chain.journal.postmortem import FoundPostmortem, Postmortem
from agent.chain.record import DISPATCHED, Disposition
from agent.chain.replication import feed_server, rendezvous
from agent.chain.replication.api import (
    CHAIN_LATEST,
    CHAIN_PULL,
    CHAIN_PUSH,
    CHAIN_VECTORS,
    LatestRequest,
    PullRequest,
    PushRequest,
    VectorsRequest,
)
from agent.chain.replication.feed_puller import CALL_TIMEOUT_S, FeedPuller
from agent.chain.replication.feed_reader import FetchRequest
from agent.chain.replication.feed_server import ADMIN, REQUESTS_PER_FRAME, FeedServer, Peer
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.journal_feed import JournalFeed
from agent.chain.replication.store_upkeep import StoreUpkeep
from agent.chain.verify import NODE_CHAIN, Feed, Head, RecordRef, RecordRun, in_spans
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import PEER_ERRORS, report_failure
from agent.system.runtime.ticker import fallback_tick, is_node_quiet, tick
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.identity import id_text
from discovery.rpc import Call
from discovery.wording import counted

logger = logging.getLogger(__name__)

STATE_CHAINS_MAX = 512
SETTLE_TIMEOUT_S = 1.0
SETTLE_GRACE_S = 0.2
"""Extra time to wait for more responses after the first member has returned the head of this node's feed."""
SETTLE_MEMBERS = 3
SETTLE_RETRY_S = 5.0
REPLICATED_TIMEOUT_S = 2.0
"""Time that a commit waits for another node before it is reported as `local`."""
PARALLEL_CALLS = 16
TICK_S = 1.0
"""Delay for batching membership changes, and before a failed push is retried."""
IDLE_TICK_S = 5.0
QUIET_JOURNAL_PUSH_S = 295.0
"""Interval at which a quiet node sends its journal, whose new records then only say that the load is steady."""
JOURNAL_PUSH_S = 0.2
"""Delay for batching journal records before a push.

The journal buffers for another 0.2 s, so the replicas have all records that a node wrote more than half a second
before it died.
"""
REPAIR_INTERVAL_S = 5.0
NEIGHBOURS_PER_SIDE = 3
"""Number of neighbours on each side of the id ring with which a new member syncs its chains.

They are connected to it anyway. The other members sync after a gossip push/pull.
"""


class CommitResult(msgspec.Struct, frozen=True):
    """The result of appending a record: its number, hash and timestamp, and whether it was replicated."""

    link: RecordRef
    stamp: Stamp
    recorded: str
    """`replicated` if another node has confirmed the record, and otherwise `local`."""
    by: tuple[int, ...] = ()
    """Nodes that have confirmed the record."""
    reason: str | None = None
    """The reason why the record wasn't replicated although other members were present."""


class Replicator(FeedServer):
    """Commits records, and keeps this node's chains in sync with the mesh.

    `call` sends an RPC request to a member. The optional `present_peers()` returns the other present members, which
    avoids filtering `members()`.
    """

    def __init__(
        self,
        store: FeedStore,
        *,
        me: int,
        members: Callable[[], Mapping[int, Peer]],
        present_peers: Callable[[], Mapping[int, Peer]] | None = None,
        call: Call[Any],
        journal: JournalFeed | None = None,
        now_ms: Callable[[], int] = wall_ms,
    ) -> None:
        super().__init__(store, me=me, members=members, journal=journal, present_peers=present_peers)
        self.clock = HybridClock()
        self._call = call
        self._now_ms = now_ms
        self._acked: dict[tuple[int, str], RecordRef] = {}
        """Newest record of this node's feed that each member has confirmed, by member and chain."""
        self._failed_pushes: set[tuple[int, str]] = set()
        """Pushes that failed; the next tick repeats them."""
        self._has_work = asyncio.Event()
        """Set when the next tick is due within TICK_S."""
        self._waiting: list[tuple[str, int, asyncio.Future[None]]] = []
        """The commits that await a confirmation, as (chain, record number, future)."""
        self._own_head_fetched: set[str] = set()
        self._settled_at: dict[str, float] = {}
        self._settling: dict[str, asyncio.Task[None]] = {}
        self._pushing: dict[tuple[int, str], asyncio.Task[None]] = {}
        self._syncing: dict[tuple[int, str], asyncio.Task[Any]] = {}
        self._merging: dict[tuple[int, str], asyncio.Task[None]] = {}
        self._present: set[int] = set()
        self._last_announced: tuple[RecordRef, list[int]] | None = None
        self._journal_holders: list[Peer] | None = None
        """The members that replicate this node's journal. Reset to None when the membership changes."""
        self._has_rejoined = False
        """True if most present members have just appeared, as after a partition, and so may lack this node's recent
        records.
        """
        self._journal_pushed_at = time.monotonic()
        self._journal_push_timer: asyncio.TimerHandle | None = None
        self._repaired_at = time.monotonic()
        self._repair_round = 0
        self._puller = FeedPuller(store, call, self.holders, self._on_runs_stored)
        self.upkeep = StoreUpkeep(store, members, now_ms)
        self._slots = asyncio.Semaphore(PARALLEL_CALLS)

    # -- committing

    async def commit(
        self,
        chain: str,
        kind: str,
        body: Mapping[str, Any] | None = None,
        disposition: Disposition = DISPATCHED,
        *,
        timeout_s: float = REPLICATED_TIMEOUT_S,
    ) -> CommitResult:
        """Appends a record to a shared chain and replicates it. Adds a hybrid logical clock timestamp to the body as `hlc`.

        Returns when the record is on disk locally and on another present member, or after `timeout_s`. Raises the errors
        of `FeedStore.append`.
        """
        await self._settle(chain)
        stamp = self.clock.issue(self._now_ms())
        stamped = {**(body or {}), "hlc": list(stamp)}
        link = await self.store.append(chain, kind, stamped, disposition, at_ms=stamp.wall_ms)
        others = self.holders(chain)
        if not others:
            return CommitResult(link, stamp, "local")

        confirmed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((chain, link.id, confirmed))
        self.push(chain)
        self._wake_confirmed(chain)
        try:
            async with asyncio.timeout(timeout_s):
                await confirmed
        except TimeoutError:
            logger.debug("chain %s: no member confirmed record %d in time", chain, link.id)
            problem = f"none of {counted(len(others), 'other node')} confirmed it within {timeout_s:g} s"
            return CommitResult(link, stamp, "local", (), problem)
        finally:
            self._waiting = [each for each in self._waiting if each[2] is not confirmed]
        return CommitResult(link, stamp, "replicated", tuple(sorted(self.confirmed_by(chain, link.id))))

    def confirmed_by(self, chain: str, number: int) -> list[int]:
        """Returns the ids of the members that have confirmed storing this node's record `number` of a chain."""
        feed = self.store.feeds_by_writer(chain).get(self.store.pub)
        abandoned = feed.abandoned if feed else ()
        return [
            node
            for (node, name), acked in self._acked.items()
            # A member whose newest record has an abandoned number may be on another branch.
            if name == chain and acked.id >= number and not in_spans(acked.id, abandoned)
        ]

    def push(self, chain: str) -> None:
        """Sends this node's new records of a chain to its replicas, in the background."""
        for member in self.holders(chain):
            self._push_soon(member, chain)

    def _push_soon(self, member: Peer, chain: str) -> None:
        key = (member.id, chain)
        if not _is_running(self._pushing, key):
            self._failed_pushes.discard(key)
            self._spawn(self._pushing, key, self._push(member, chain))

    async def _push(self, member: Peer, chain: str) -> None:
        """Sends this node's own records of a chain to one member. After an error other than a refusal, schedules a retry."""
        key = (member.id, chain)
        journal = self._journal if self._is_own(chain) else None
        try:
            if journal is not None and key not in self._acked:
                # Check the replica's head first, so that no record of a forked branch is sent.
                for remote in await self._fetch_heads(member, chain):
                    self._acked[key] = await self._journal_start(member, journal, remote)
            await self._push_batches(member, chain, journal)
        except QuarterdeckError as error:
            logger.debug("chain %s: push to node %016x failed: %s", chain, member.id, type(error).__name__)
            self.counters["push_failed"] += 1
            self._acked.pop(key, None)
            if not isinstance(error, Refused):
                self._failed_pushes.add(key)
                self._has_work.set()

    async def _push_batches(self, member: Peer, chain: str, journal: JournalFeed | None) -> None:
        """Sends this node's records of a chain to a member, until the member has them all or accepts no more.

        Each response names the newest of these records that the member has, and the next batch starts after it.
        `journal` is set only if the chain is this node's journal.
        """
        source = self._source(chain)
        pub = self.store.pub
        key = (member.id, chain)
        while (head := source.heads(chain).get(pub)) is not None:
            acked = self._acked.get(key)
            if acked is None:
                # Nothing is acknowledged yet, so assume that the member lacks only the newest record. The zero hash
                # is a placeholder: the member verifies for itself that the record follows its own copy.
                acked = RecordRef(head.link.id - 1, bytes(32))
            elif acked.id >= head.link.id:
                return
            batch = source.fetch(chain, [FetchRequest(pub, acked)], feed_server.PULL_BYTES)
            if not batch.runs:
                return

            request = PushRequest(chain=chain, parcels=batch.runs)
            async with self._slots:
                response = await self._call(member, CHAIN_PUSH, request, CALL_TIMEOUT_S)
            member_head = next((each for each in response.heads if each.writer == pub), None)
            if member_head is None:
                return

            newly_acked = member_head.link
            if journal is not None:
                newly_acked = await self._journal_start(member, journal, member_head)
            elif self._is_foreign(chain, newly_acked):
                # The member has records that this node has lost. The push is repeated once they have arrived.
                self._acked.pop(key, None)
                self.sync_soon(member, chain)
                return
            is_stuck = key in self._acked and newly_acked.id <= self._acked[key].id
            self._acked[key] = newly_acked
            self._wake_confirmed(chain)
            if is_stuck:
                logger.debug(
                    "chain %s: node %016x accepts no records after %d", chain, member.id, newly_acked.id
                )
                return

    def _is_foreign(self, chain: str, link: RecordRef) -> bool:
        """Returns True if `link` refers to a record that this node supposedly wrote, but that isn't in its local copy."""
        pub = self.store.pub
        is_ahead = link.id > self.store.head_of(chain, pub).id
        return is_ahead or not self.store.is_consistent_with(chain, pub, link)

    async def _journal_start(self, member: Peer, journal: JournalFeed, remote: Head) -> RecordRef:
        """Returns the record after which to continue sending the journal to a replica.

        Normally this is the replica's newest record, `remote`. If the replica's records conflict with the journal (a
        fork), the journal gets a record that resolves the fork unless it has one, and sending continues with that
        record.
        """
        if remote.fork is None and not journal.is_foreign(remote.link):
            return remote.link

        number = remote.link.id
        if max(number, remote.fork or 0) >= journal.resumed_at():
            pub = self.store.pub
            request = PullRequest(
                chain=journal.chain, wants=[(pub, remote.link)], spans=[(pub, [(number, number)])]
            )
            response = await self._call(member, CHAIN_PULL, request, CALL_TIMEOUT_S)
            await journal.end_fork(response.parcels)
        if journal.resumed_at() > number:
            return RecordRef(journal.resumed_at() - 1, bytes(32))
        return remote.link

    def _wake_confirmed(self, chain: str) -> None:
        for name, number, future in self._waiting:
            if name == chain and not future.done() and self.confirmed_by(chain, number):
                future.set_result(None)

    def _is_settle_due(self, chain: str) -> bool:
        """Returns True if other members must be queried now for the newest record that this node wrote to a chain.

        False if such a query has already succeeded, or was attempted recently.
        """
        if chain in self._own_head_fetched:
            return False
        return time.monotonic() - self._settled_at.get(chain, -SETTLE_RETRY_S) >= SETTLE_RETRY_S

    async def _settle(self, chain: str) -> None:
        """Fetches this node's newest record of a chain from other members, once per process.

        The local copy may be outdated, for example after a restore, and appending to it would reuse record numbers.
        """
        if not self._is_settle_due(chain):
            return
        if not _is_running(self._settling, chain):
            self._spawn(self._settling, chain, self._fetch_own_head(chain))
        await asyncio.shield(self._settling[chain])

    async def _fetch_own_head(self, chain: str) -> None:
        # Use the next members in id order: they are already connected, and the load spreads across the mesh.
        holders = sorted(self.holders(chain), key=lambda member: (member.id < self._me, member.id))
        others = holders[:SETTLE_MEMBERS]
        if others and self.store.knows_own_head(chain):
            self._settled_at[chain] = time.monotonic()

        has_response = await self._pull_own_feed_from_any(others, chain)
        if has_response or not others:
            await self.store.confirm_own_head(chain)
        if has_response:
            self._own_head_fetched.add(chain)
        for stored in self.store.tail(chain, self.store.pub, 1):
            self._observe_stamp(stored.record.body)

    async def _pull_own_feed_from_any(self, members: Sequence[Peer], chain: str) -> bool:
        """Fetches the records that this node wrote from several members in parallel. Returns True if any fetch succeeded."""
        requests = [asyncio.ensure_future(self._pull_own_feed(member, chain)) for member in members]
        has_response = False
        try:
            for request in asyncio.as_completed(requests, timeout=SETTLE_TIMEOUT_S):
                has_response = await request
                if has_response:
                    break
            if requests:
                # Include members that respond almost as quickly, without waiting long for an unresponsive one.
                await asyncio.wait(requests, timeout=SETTLE_GRACE_S)
        except TimeoutError:
            logger.debug("chain %s: fetching this node's own head timed out", chain)
            self.counters["settle_failed"] += 1
        finally:
            for task in requests:
                task.cancel()
        return has_response

    async def _pull_own_feed(self, member: Peer, chain: str) -> bool:
        """Pulls any of this node's own records that only the member has. Returns False on an error or a timeout."""
        try:
            async with asyncio.timeout(SETTLE_TIMEOUT_S):
                request = VectorsRequest(chain=chain, writers=[self.store.pub])
                response = await self._call(member, CHAIN_VECTORS, request, SETTLE_TIMEOUT_S)
                own_heads = [head for head in response.heads if head.writer == self.store.pub]
                await self._puller.pull(member, chain, own_heads)
        except (QuarterdeckError, TimeoutError) as error:
            logger.debug(
                "chain %s: settling with node %016x failed: %s", chain, member.id, type(error).__name__
            )
            self.counters["settle_failed"] += 1
            return False
        return True

    # -- between members

    def checksums(self) -> list[list[str | bytes]]:
        """Returns `[chain, checksum]` for each chain that this node replicates, to send with a gossip push/pull."""
        return [
            [chain, self._source(chain).checksum(chain)]
            for chain in self._replicated_chains()[:STATE_CHAINS_MAX]
        ]

    def _replicated_chains(self) -> list[str]:
        return [chain for chain in super()._replicated_chains() if chain not in self.upkeep.expired]

    def handle_checksums(self, node: int, checksums: object, *, act: bool = False) -> None:
        """Starts to pull each locally replicated chain for which the member `node` has gossiped a different checksum.

        Does nothing unless `act` is True.
        """
        member = self._members().get(node)
        if not act or member is None or not isinstance(checksums, list | tuple):
            return
        for entry in checksums[:STATE_CHAINS_MAX]:
            match entry:
                case [str(chain), bytes(checksum)] if not self._is_own(chain):
                    if self.is_replicated_here(chain) and self.store.checksum(chain) != checksum:
                        self.sync_soon(member, chain)

    def sync_soon(self, member: Peer, chain: str) -> None:
        """Pulls a chain from a member in the background."""
        key = (member.id, chain)
        if not _is_running(self._syncing, key):
            self._spawn(self._syncing, key, self._try_sync(member, chain))

    async def _try_sync(self, member: Peer, chain: str) -> None:
        try:
            async with self._slots:
                await self.sync(member, chain)
        except QuarterdeckError as error:
            logger.debug("pulling a chain from node %016x failed: %s", member.id, type(error).__name__)
            self.counters["pull_failed"] += 1

    async def sync(self, member: Peer, chain: str) -> int:
        """Pulls the records of a chain that this node lacks from a member, and returns their count.

        Raises RPC errors and Refused `journal_full`. Records stored before an error remain.
        """
        heads = await self._fetch_heads(member, chain)
        if self._has_rejoined and self._has_unsent_records(chain, heads):
            self._has_rejoined = False
            self.push(chain)
        added = await self._puller.pull(member, chain, heads)
        return added + await self._puller.repair(member, chain)

    def _has_unsent_records(self, chain: str, heads: Sequence[Head]) -> bool:
        """Returns True if a member lacks records that this node wrote. `heads` has its newest record from each writer."""
        own_head = self.store.head_of(chain, self.store.pub).id
        return own_head > max((head.link.id for head in heads if head.writer == self.store.pub), default=0)

    async def lacks_records(self, member: Peer, chain: str) -> bool:
        """Returns True if a member has records of a chain that this node lacks. Raises RPC errors."""
        return any(self._puller.lacks(chain, head) for head in await self._fetch_heads(member, chain))

    async def forget(self, chain: str) -> None:
        """Cancels all transfers of a chain that this node no longer replicates.

        Before a later append to the chain, this node fetches its own newest record from other members again.
        """
        transfers = [*self._pushing.items(), *self._syncing.items(), *self._merging.items()]
        running = [task for (_, name), task in transfers if name == chain]
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        self._acked = {key: link for key, link in self._acked.items() if key[1] != chain}
        self._failed_pushes = {key for key in self._failed_pushes if key[1] != chain}
        self._puller.forget(chain)
        self._own_head_fetched.discard(chain)
        self._settled_at.pop(chain, None)

    async def _fetch_heads(self, member: Peer, chain: str) -> list[Head]:
        heads: list[Head] = []
        after = b""
        while True:
            request = VectorsRequest(chain=chain, after=after)
            response = await self._call(member, CHAIN_VECTORS, request, CALL_TIMEOUT_S)
            page = response.heads
            heads += page
            if not (page and response.more):
                return heads
            after = page[-1].writer

    def _on_runs_stored(self, chain: str, runs: Sequence[RecordRun]) -> None:
        """Advances the hybrid logical clock to the newest timestamp of received records, and follows up on forks."""
        if chain.startswith(NODE_CHAIN):
            return
        if any(run.writer == self.store.pub for run in runs):
            self.push(chain)  # the store may have merged a fork
        if self.store.unmerged_feeds():
            self._has_work.set()
        for run in runs:
            if run.rows:
                for stored in self.store.tail(chain, run.writer, 1):
                    self._observe_stamp(stored.record.body)

    def _observe_stamp(self, body: Mapping[str, Any] | None) -> None:
        with contextlib.suppress(RemoteError):
            self.clock.observe(parse_stamp((body or {}).get("hlc")), self._now_ms())

    # -- the last records of a node

    async def postmortem(self, node: int) -> FoundPostmortem:
        """Returns the summary of a node's last journal records, from the most up-to-date replica.

        In the result, `source` is the id of the node with that replica, and `age_ms` is the age of the newest record
        by the local clock, or None without records. Raises Refused `unknown` if no reachable node has a replica.
        """

        async def query(member: Peer) -> tuple[Postmortem | None, int]:
            try:
                response = await self._call(member, CHAIN_LATEST, LatestRequest(node=node), SETTLE_TIMEOUT_S)
                return response.page, member.id
            except QuarterdeckError as error:
                logger.debug(
                    "requesting a postmortem from node %016x failed: %s", member.id, type(error).__name__
                )
                return None, member.id

        holders = self.holders(rendezvous.node_chain(node))
        responses = [(self.local_postmortem(node), self._me), *await asyncio.gather(*map(query, holders))]
        if all(page is None for page, _ in responses):
            # The placement may have changed with the membership, so any member may have an older replica.
            logger.debug("node %016x: no current holder has its journal, trying all members", node)
            others = (member for member in self.holders(ADMIN) if member not in holders)
            responses = await asyncio.gather(*map(query, others))
        candidates = [(page, source) for page, source in responses if page is not None]
        if not candidates:
            raise Refused("unknown", f"node {id_text(node)}: no node here has its action chain")
        page, source = max(candidates, key=lambda each: each[0].newest or 0)
        age_ms = None if page.last_at_ms is None else max(0, self._now_ms() - page.last_at_ms)
        return {"page": msgspec.to_builtins(page), "source": id_text(source), "age_ms": age_ms}

    # -- periodic work

    async def run(self) -> None:
        """Runs the replication loop until cancelled: handles membership changes, pushes the journal and repairs gaps."""
        if self._journal is not None:
            self._journal.on_commit(self._schedule_journal_push)
        try:
            while True:
                self._has_work.clear()
                with log_and_ignore(logger, "maintaining the chains", Refused):
                    await self.tick()
                if await fallback_tick(IDLE_TICK_S, self._has_work):
                    await tick(TICK_S)
        finally:
            await self.stop()

    def members_changed(self) -> None:
        """Wakes the replication loop to handle a membership change."""
        self._has_work.set()

    async def tick(self) -> None:
        """Runs one iteration of the replication loop: membership changes, pushes, repairs and store maintenance."""
        if self._present_peers().keys() != self._present:
            self._on_members_changed(set(self._present_peers()))
        if self._present and ADMIN not in self._settling and self._is_settle_due(ADMIN):
            # Fetch the head in advance, so that the first commit needn't wait for it.
            self._spawn(self._settling, ADMIN, self._fetch_own_head(ADMIN))

        for node, chain in list(self._failed_pushes):
            member = self._members().get(node)
            if member is not None and member.present:
                self._push_soon(member, chain)
            else:
                self._failed_pushes.discard((node, chain))
        self._push_journal()
        for feed in self.store.unmerged_feeds():
            key = (feed.node, feed.chain)
            if not _is_running(self._merging, key):
                self._spawn(self._merging, key, self._return_to_writer(feed))

        now = time.monotonic()
        if now - self._repaired_at >= REPAIR_INTERVAL_S:
            self._repaired_at = now
            self._repair()
        await self.upkeep.run_due()

    async def _return_to_writer(self, feed: Feed) -> None:
        """Sends the conflicting records of a fork to the node that wrote them, and then fetches that node's merged log."""
        writer = self._present_peers().get(feed.node)
        runs = self.store.unmerged_runs(feed, feed_server.PULL_BYTES)
        # This merges a fork of the node's own feed, and otherwise deletes the records whose copies are already here.
        await self.store.merge(feed.chain, runs[:1], durable=True)
        if feed.node == self._me:
            self.push(feed.chain)
        elif writer is not None:
            await self._call(writer, CHAIN_PUSH, PushRequest(chain=feed.chain, parcels=runs), CALL_TIMEOUT_S)
            await self.sync(writer, feed.chain)

    def _on_members_changed(self, present: set[int]) -> None:
        """Syncs chains with neighbours that have joined, and discards the acknowledgements of departed members."""
        joined = present - self._present
        if joined:
            self._has_rejoined = 2 * len(joined) > len(present)
            if self._has_rejoined:
                self._own_head_fetched.clear()  # a snapshot of a running machine restores this process too
            chains = {ADMIN, *self._replicated_chains()}
            for neighbour in self._new_neighbours(joined, present):
                for chain in chains:
                    if not self._is_own(chain):
                        self.sync_soon(neighbour, chain)
        remaining = present - joined
        self._acked = {key: link for key, link in self._acked.items() if key[0] in remaining}
        self._present = present
        self._journal_holders = None

    def _schedule_journal_push(self) -> None:
        if self._journal_push_timer is None:
            # Without a running loop, the node has already left the mesh.
            with contextlib.suppress(RuntimeError):
                loop = asyncio.get_running_loop()
                self._journal_push_timer = loop.call_later(JOURNAL_PUSH_S, self._push_journal)

    def _push_journal(self) -> None:
        """Sends this node's new journal records to the members that replicate the journal."""
        if self._journal_push_timer is not None:
            self._journal_push_timer.cancel()
            self._journal_push_timer = None
        now = time.monotonic()
        may_wait = is_node_quiet() and now < self._journal_pushed_at + QUIET_JOURNAL_PUSH_S
        if self._journal is None or may_wait:
            return
        self._journal_pushed_at = now
        if self._journal_holders is None:
            self._journal_holders = self.holders(self._journal.chain)
        holders = self._journal_holders
        announcement = (self._journal.head_of("", self.store.pub), [holder.id for holder in holders])
        if holders and announcement != self._last_announced:
            self._last_announced = announcement
            for holder in holders:
                self._push_soon(holder, self._journal.chain)

    def _new_neighbours(self, joined: set[int], present: set[int]) -> list[Peer]:
        """Returns the newly joined members with which this node exchanges records: its neighbours by node id.

        The present nodes are arranged in a circle by id, and the nearest NEIGHBOURS_PER_SIDE on each side count. The
        relation is symmetric, so each of two neighbours pulls the other's records.
        """
        ring = sorted({*present, self._me})
        members = self._members()
        own_index = ring.index(self._me)
        neighbours = {
            ring[(own_index + step) % len(ring)]
            for step in range(-NEIGHBOURS_PER_SIDE, NEIGHBOURS_PER_SIDE + 1)
        }
        return [members[node] for node in neighbours & joined if node in members]

    def _repair(self) -> None:
        """Starts to fetch missing records. Successive calls try the members in round-robin order."""
        incomplete_chains = {missing.chain for missing in self.store.missing()}
        has_journal_gaps = self._journal is not None and bool(self._journal.missing())
        if not incomplete_chains and not has_journal_gaps:
            return
        live = sorted(self._present_peers())
        if not live:
            return

        self._repair_round += 1
        member = self._members().get(live[self._repair_round % len(live)])
        for chain in incomplete_chains:
            source = self._repair_source(chain, member)
            if source is not None:
                self.sync_soon(source, chain)

        if member is not None and self._journal is not None and self._journal.missing():
            key = (member.id, self._journal.chain)
            if not _is_running(self._syncing, key):
                self._spawn(self._syncing, key, self._repair_journal(member, self._journal))

    def _repair_source(self, chain: str, next_member: Peer | None) -> Peer | None:
        """Returns the peer from which this round fetches a chain's missing records, or None if there is none."""
        # Any member may have the admin chain or an old replica of a journal. Other chains have known holders.
        if chain == ADMIN or chain.startswith(NODE_CHAIN):
            return next_member
        holders = sorted(self.holders(chain), key=lambda holder: holder.id)
        return holders[self._repair_round % len(holders)] if holders else None

    async def _repair_journal(self, member: Peer, journal: JournalFeed) -> None:
        """Restores the journal's lost records from a member's replica."""
        spans = journal.missing()[:REQUESTS_PER_FRAME]
        request = PullRequest(chain=journal.chain, spans=[(self.store.pub, spans)])
        try:
            response = await self._call(member, CHAIN_PULL, request, CALL_TIMEOUT_S)
            runs = response.parcels
        except QuarterdeckError as error:
            logger.debug("repairing the journal from node %016x failed: %s", member.id, type(error).__name__)
            self.counters["pull_failed"] += 1
            return
        restored = await journal.fill(runs)
        self.counters["journal_mended"] += restored

    async def stop(self) -> None:
        """Cancels all work in the background."""
        if self._journal is not None:
            self._journal.on_commit(lambda: None)
        if self._journal_push_timer is not None:
            self._journal_push_timer.cancel()
            self._journal_push_timer = None
        tables = (self._pushing, self._syncing, self._merging, self._settling)
        tasks = [task for table in tables for task in table.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _spawn(self, tasks: dict[Any, Any], key: Any, work: Any) -> asyncio.Task[Any]:
        """Runs the coroutine `work` in the background, and registers it as `tasks[key]` until it finishes."""
        task = asyncio.get_running_loop().create_task(work)
        tasks[key] = task

        def done(finished: asyncio.Task[Any]) -> None:
            if tasks.get(key) is finished:
                del tasks[key]
            error = None if finished.cancelled() else finished.exception()
            if error is not None:
                self.counters["task_failed"] += 1
                if not isinstance(error, PEER_ERRORS):
                    report_failure("chains", error)

        task.add_done_callback(done)
        return task


def _is_running(tasks: Mapping[Any, asyncio.Task[Any]], key: Any) -> bool:
    """Returns True if a task is still active. A task that has ended stays in the table until its callbacks ran."""
    task = tasks.get(key)
    return task is not None and not task.done()
