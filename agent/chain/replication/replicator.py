"""Replicates chains between members: a commit is pushed at once, and two nodes whose checksums differ pull from
each other.

Every push/pull of the gossip layer carries eight bytes per chain (`note`). If they differ, the nodes compare
version vectors, and the node that lacks records pulls them (`FeedPuller`). `FeedStore` verifies each record
before it stores it.

A commit returns when the record is on disk here and, if other members are present, on one of them. Before the
first commit of a process the node asks others for the head of its own feed. So a node that was set back to an
old copy of its disk fetches its later records and does not write others with the same numbers. Its
journal can't wait for that, and is resumed above the records that its holders have.
"""

from __future__ import annotations

import asyncio
import contextlib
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
from agent.chain.verify import NODE_CHAIN, Head, RecordRef, RecordRun
from agent.process.event_log import wall_ms
from agent.process.tasks import PEER_ERRORS, report_failure
from agent.process.ticker import longer_when_idle, tick, tick_or_event
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.identity import id_text
from discovery.rpc import Call
from discovery.wording import counted

STATE_CHAINS_MAX = 512
SETTLE_TIMEOUT_S = 1.0
SETTLE_GRACE_S = 0.2
"""Time that other members get to answer after the first answer."""
SETTLE_MEMBERS = 3
SETTLE_RETRY_S = 5.0
REPLICATED_TIMEOUT_S = 2.0
"""Time that a commit waits for another node before it is reported as `local`."""
PARALLEL_CALLS = 16
TICK_S = 1.0
"""Time in which changes of the members are collected, and after which a failed push is tried again."""
IDLE_TICK_S = 5.0
JOURNAL_PUSH_S = 0.2
"""Time in which journal records are collected before they are sent together. The journal itself collects for
0.2 s. So everything that a node recorded more than half a second before its end is at the holders of its
journal."""
MEND_EVERY_S = 5.0
NEIGHBOURS_PER_SIDE = 3
"""Number of nodes on either side, in the order of ids, with which a new member compares its chains. They have a
link to it anyway. Push/pull reaches the others."""


class Committed(msgspec.Struct, frozen=True):
    """A committed record: its place, its stamp, and the nodes that had it when the commit returned."""

    link: RecordRef
    stamp: Stamp
    recorded: str
    """`local` or `replicated`."""
    by: tuple[int, ...] = ()
    """Nodes that have confirmed the record."""
    reason: str | None = None
    """Reason for `local` if other members were present."""


class Replicator(FeedServer):
    """The chains of one node within its mesh. `call` calls a member.
    `there()` returns the other present members, if the caller has that list already."""

    def __init__(
        self,
        store: FeedStore,
        *,
        me: int,
        members: Callable[[], Mapping[int, Peer]],
        there: Callable[[], Mapping[int, Peer]] | None = None,
        call: Call[Any],
        journal: JournalFeed | None = None,
        now_ms: Callable[[], int] = wall_ms,
    ) -> None:
        super().__init__(store, me=me, members=members, journal=journal, there=there)
        self.clock = HybridClock()
        self._call = call
        self._now_ms = now_ms
        self._acked: dict[tuple[int, str], RecordRef] = {}
        """Newest record of this node's feed that each member has confirmed, by member and chain."""
        self._failed_pushes: set[tuple[int, str]] = set()
        """Pushes that failed; the next tick repeats them."""
        self._has_work = asyncio.Event()
        """Set when the next tick is due within TICK_S."""
        self._waiting: list[tuple[str, int, asyncio.Future[int]]] = []
        self._own_head_fetched: set[str] = set()
        self._settled_at: dict[str, float] = {}
        self._settling: dict[str, asyncio.Task[None]] = {}
        self._pushing: dict[tuple[int, str], asyncio.Task[None]] = {}
        self._syncing: dict[tuple[int, str], asyncio.Task[Any]] = {}
        self._present: set[int] = set()
        self._last_announced: tuple[RecordRef, list[int]] | None = None
        self._journal_holders: list[Peer] | None = None
        """Holders of the journal. None: members came or left, so they must be computed again."""
        self._was_away = False
        """True if this node has only just met most of the present members. They may then lack what it wrote
        meanwhile."""
        self._journal_due: asyncio.TimerHandle | None = None
        self._mended_at = time.monotonic()
        self._mend_turn = 0
        self._puller = FeedPuller(store, call, self.holders, self._on_runs_taken)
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
    ) -> Committed:
        """Appends a record to this node's feed of a chain that all nodes merge, with the stamp of the hybrid
        clock as `hlc` in its body. Returns when the record is on disk here and on another present member, or
        after `timeout_s`. Refused as by `FeedStore.append`."""
        await self._settle(chain)
        stamp = self.clock.issue(self._now_ms())
        stamped = {**(body or {}), "hlc": list(stamp)}
        link = await self.store.append(chain, kind, stamped, disposition, at_ms=stamp.wall_ms)
        others = self.holders(chain)
        if not others:
            return Committed(link, stamp, "local")
        confirmed: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._waiting.append((chain, link.id, confirmed))
        self.push(chain)
        for node in self.confirmed_by(chain, link.id):
            self._confirm(chain, node, link.id)
        try:
            async with asyncio.timeout(timeout_s):
                await confirmed
        except TimeoutError:
            problem = f"none of {counted(len(others), 'other node')} confirmed it within {timeout_s:g} s"
            return Committed(link, stamp, "local", (), problem)
        finally:
            self._waiting = [each for each in self._waiting if each[2] is not confirmed]
        return Committed(link, stamp, "replicated", tuple(sorted(self.confirmed_by(chain, link.id))))

    def confirmed_by(self, chain: str, number: int) -> list[int]:
        """Returns the members that have confirmed a record of this node's feed."""
        return [node for (node, name), known in self._acked.items() if name == chain and known.id >= number]

    def push(self, chain: str) -> None:
        """Sends this node's feed of a chain to its holders, in the background."""
        for member in self.holders(chain):
            self._push_soon(member, chain)

    def _push_soon(self, member: Peer, chain: str) -> None:
        key = (member.id, chain)
        if not _is_running(self._pushing, key):
            self._failed_pushes.discard(key)
            self._spawn(self._pushing, key, self._push(member, chain))

    async def _push(self, member: Peer, chain: str) -> None:
        source = self._source(chain)
        pub = self.store.pub
        key = (member.id, chain)
        journal = self._journal if self._is_own(chain) else None
        try:
            if journal is not None and key not in self._acked:  # first, so that no record of a fork is sent
                for held in await self._fetch_heads(member, chain):
                    self._acked[key] = await self._journal_start(member, journal, held)
            while (head := source.heads(chain).get(pub)) is not None:
                known = self._acked.get(key)
                if known is not None and known.id >= head.link.id:
                    return
                # most likely only the new record is missing there; the member checks the link
                if known is None:
                    known = RecordRef(head.link.id - 1, bytes(32))
                given = source.fetch(chain, [FetchRequest(pub, known)], feed_server.PULL_BYTES)
                if not given.runs:
                    return
                async with self._slots:
                    response = await self._call(
                        member, CHAIN_PUSH, PushRequest(chain=chain, parcels=given.runs), CALL_TIMEOUT_S
                    )
                theirs = next((h for h in response.heads if h.writer == pub), None)
                if theirs is None:
                    return
                link = theirs.link if journal is None else await self._journal_start(member, journal, theirs)
                stuck = key in self._acked and link.id <= self._acked[key].id
                self._acked[key] = link
                self._confirm(chain, member.id, link.id)
                if stuck or (theirs.fork is not None and journal is None):
                    return
        except QuarterdeckError as error:
            self.counters["push_failed"] += 1
            self._acked.pop(key, None)
            if not isinstance(error, Refused):
                self._failed_pushes.add(key)
                self._has_work.set()

    async def _journal_start(self, member: Peer, journal: JournalFeed, theirs: Head) -> RecordRef:
        """Returns the link after which a holder needs the journal. If it has records of another branch, that is where
        the journal was resumed, now or before."""
        if theirs.fork is None and not journal.is_foreign(theirs.link):
            return theirs.link
        if max(number := theirs.link.id, theirs.fork or 0) >= journal.resumed_at():
            pub = self.store.pub
            request = PullRequest(
                chain=journal.chain, wants=[(pub, theirs.link)], spans=[(pub, [(number, number)])]
            )
            response = await self._call(member, CHAIN_PULL, request, CALL_TIMEOUT_S)
            await journal.end_fork(response.parcels)
        return (
            RecordRef(journal.resumed_at() - 1, bytes(32)) if journal.resumed_at() > number else theirs.link
        )

    def _confirm(self, chain: str, node: int, number: int) -> None:
        for name, wanted, future in self._waiting:
            if name == chain and wanted <= number and not future.done():
                future.set_result(node)

    async def _settle(self, chain: str) -> None:
        """Asks other members for the head of this node's own feed, once per process."""
        now = time.monotonic()
        if (
            chain in self._own_head_fetched
            or now - self._settled_at.get(chain, -SETTLE_RETRY_S) < SETTLE_RETRY_S
        ):
            return
        if not _is_running(self._settling, chain):
            self._spawn(self._settling, chain, self._fetch_own_head(chain))
        await asyncio.shield(self._settling[chain])

    async def _fetch_own_head(self, chain: str) -> None:
        # The next members in id order: this node keeps links to them, and not every node asks the same ones.
        keepers = sorted(self.holders(chain), key=lambda member: (member.id < self._me, member.id))
        others = keepers[:SETTLE_MEMBERS]
        if others and self.store.knows_own_head(chain):
            self._settled_at[chain] = time.monotonic()

        async def ask(member: Peer) -> bool:
            try:
                async with asyncio.timeout(SETTLE_TIMEOUT_S):
                    request = VectorsRequest(chain=chain, writers=[self.store.pub])
                    response = await self._call(member, CHAIN_VECTORS, request, SETTLE_TIMEOUT_S)
                    heads = response.heads
                    await self._puller.pull(member, chain, [h for h in heads if h.writer == self.store.pub])
            except (QuarterdeckError, TimeoutError):
                self.counters["settle_failed"] += 1
                return False
            return True

        asking = [asyncio.ensure_future(ask(member)) for member in others]
        answered: list[bool] = []
        try:
            for first in asyncio.as_completed(asking, timeout=SETTLE_TIMEOUT_S):
                answered.append(await first)
                if answered[-1]:
                    break
            if asking:  # members that answer as quickly count too, and a stopped one delays nobody
                await asyncio.wait(asking, timeout=SETTLE_GRACE_S)
        except TimeoutError:
            self.counters["settle_failed"] += 1
        finally:
            for task in asking:
                task.cancel()
        if any(answered) or not others:
            await self.store.confirm_own_head(chain)
        if any(answered):
            self._own_head_fetched.add(chain)
        for stored in self.store.tail(chain, self.store.pub, 1):
            self._observe_stamp(stored.record.body)

    # -- between members

    def note(self) -> list[list[str | bytes]]:
        """Returns the checksum of each chain that this node keeps, for a push/pull."""
        return [
            [chain, self._source(chain).checksum(chain)] for chain in self._kept_chains()[:STATE_CHAINS_MAX]
        ]

    def _kept_chains(self) -> list[str]:
        return [chain for chain in super()._kept_chains() if chain not in self.upkeep.expired]

    def heard(self, node: int, note: object, *, act: bool = False) -> None:
        """Handles the checksums of a member. With `act`, this node pulls the chains that differ and that it
        keeps."""
        member = self._members().get(node)
        if member is None or not isinstance(note, list | tuple):
            return
        for entry in note[:STATE_CHAINS_MAX]:
            match entry:
                case [str(chain), bytes(mark)] if act and not self._is_own(chain) and self.is_kept(chain):
                    if self.store.checksum(chain) != mark:
                        self.sync_soon(member, chain)

    def sync_soon(self, member: Peer, chain: str) -> None:
        """Pulls a chain from a member in the background."""
        key = (member.id, chain)
        if not _is_running(self._syncing, key):
            self._spawn(self._syncing, key, self._sync_quietly(member, chain))

    async def _sync_quietly(self, member: Peer, chain: str) -> None:
        try:
            async with self._slots:
                await self.sync(member, chain)
        except QuarterdeckError:
            self.counters["pull_failed"] += 1

    async def sync(self, member: Peer, chain: str) -> int:
        """Pulls all records of a chain that a member has and this node lacks, and returns how many. Raises the
        errors of the calls, and Refused `journal_full`; records stored before stay."""
        heads = await self._fetch_heads(member, chain)
        if self._was_away and self._has_unsent_records(chain, heads):
            self._was_away = False
            self.push(chain)
        added = await self._puller.pull(member, chain, heads)
        return added + await self._puller.repair(member, chain)

    def _has_unsent_records(self, chain: str, heads: Sequence[Head]) -> bool:
        """Returns True if a node with these feeds lacks records of this node."""
        mine = self.store.head_of(chain, self.store.pub).id
        return mine > max((head.link.id for head in heads if head.writer == self.store.pub), default=0)

    async def lacks_records(self, member: Peer, chain: str) -> bool:
        """Returns True if a member has records of a chain that are not here. Raises the errors of the call."""
        return any(self._puller.lacks(chain, head) for head in await self._fetch_heads(member, chain))

    async def forget(self, chain: str) -> None:
        """Ends all work on a chain that this node gives up. Other members are asked again before its next
        record."""
        running = [
            task
            for tasks in (self._pushing, self._syncing)
            for (_, name), task in tasks.items()
            if name == chain
        ]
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
            response = await self._call(
                member, CHAIN_VECTORS, VectorsRequest(chain=chain, after=after), CALL_TIMEOUT_S
            )
            page = response.heads
            heads += page
            if not (page and response.more):
                return heads
            after = page[-1].writer

    def _on_runs_taken(self, chain: str, parcels: Sequence[RecordRun]) -> None:
        """Advances the clock to the newest record of each stored run."""
        if not chain.startswith(NODE_CHAIN):
            for parcel in parcels:
                for stored in self.store.tail(chain, parcel.writer, 1) if parcel.rows else ():
                    self._observe_stamp(stored.record.body)

    def _observe_stamp(self, body: Mapping[str, Any] | None) -> None:
        with contextlib.suppress(RemoteError):
            self.clock.observe(parse_stamp((body or {}).get("hlc")), self._now_ms())

    # -- the last records of a node

    async def postmortem(self, node: int) -> FoundPostmortem:
        """Returns the summary of a node's action chain from this node or another holder: `{page, source,
        age_ms}`. `source` is the id of the node that has it. `age_ms` is the time since the newest record by
        this node's clock, or None without a record. Refused `unknown` if no node that can be asked has any
        record."""

        async def ask(member: Peer) -> tuple[Postmortem | None, int]:
            try:
                response = await self._call(member, CHAIN_LATEST, LatestRequest(node=node), SETTLE_TIMEOUT_S)
                return response.page, member.id
            except QuarterdeckError:
                return None, member.id

        keepers = self.holders(rendezvous.node_chain(node))
        responses = [(self.local_postmortem(node), self._me), *await asyncio.gather(*map(ask, keepers))]
        if all(page is None for page, _ in responses):  # former holders, from before members came or left
            others = (member for member in self.holders(ADMIN) if member not in keepers)
            responses = await asyncio.gather(*map(ask, others))
        found = [(page, source) for page, source in responses if page is not None]
        if not found:
            raise Refused("unknown", f"node {id_text(node)}: no node here has its action chain")
        page, source = max(found, key=lambda each: each[0].newest or 0)
        age_ms = None if page.last_at_ms is None else max(0, self._now_ms() - page.last_at_ms)
        return {"page": msgspec.to_builtins(page), "source": id_text(source), "age_ms": age_ms}

    # -- periodic work

    async def run(self) -> None:
        """Follows the members and the journal, and repairs gaps, until it is cancelled."""
        if self._journal is not None:
            self._journal.on_commit(self._journal_grew)
        try:
            while True:
                self._has_work.clear()
                with contextlib.suppress(Refused):
                    await self.tick()
                if await tick_or_event(longer_when_idle(IDLE_TICK_S), self._has_work):
                    await tick(TICK_S)
        finally:
            await self.stop()

    def members_changed(self) -> None:
        """Has the next tick compare the members with those of the last one."""
        self._has_work.set()

    async def tick(self) -> None:
        """Does the work that is due now."""
        if self._present_peers().keys() != self._present:
            self._on_members_changed(set(self._present_peers()))
        if self._present and ADMIN not in self._own_head_fetched and ADMIN not in self._settling:
            # the first commit would otherwise wait for this
            last = self._settled_at.get(ADMIN, -SETTLE_RETRY_S)
            if time.monotonic() - last >= SETTLE_RETRY_S:
                self._spawn(self._settling, ADMIN, self._fetch_own_head(ADMIN))
        for node, chain in list(self._failed_pushes):
            member = self._members().get(node)
            if member is not None and member.present:
                self._push_soon(member, chain)
            else:
                self._failed_pushes.discard((node, chain))
        self._push_journal()
        if (now := time.monotonic()) - self._mended_at >= MEND_EVERY_S:
            self._mended_at = now
            self._repair()
        await self.upkeep.run_due()

    def _on_members_changed(self, present: set[int]) -> None:
        """Compares chains with members that came, and forgets what members that left had confirmed."""
        if come := present - self._present:
            self._was_away = 2 * len(come) > len(present)
            chains = {ADMIN, *self._kept_chains()}
            for near in self._new_neighbours(come, present):
                for chain in chains:
                    if not self._is_own(chain):
                        self.sync_soon(near, chain)
        stay = present - come
        self._acked = {key: link for key, link in self._acked.items() if key[0] in stay}
        self._present = present
        self._journal_holders = None

    def _journal_grew(self) -> None:
        if self._journal_due is None:
            # the loop has ended, and with it this node's part in the mesh
            with contextlib.suppress(RuntimeError):
                loop = asyncio.get_running_loop()
                self._journal_due = loop.call_later(JOURNAL_PUSH_S, self._push_journal)

    def _push_journal(self) -> None:
        """Sends new journal records to their holders."""
        if self._journal_due is not None:
            self._journal_due.cancel()
            self._journal_due = None
        if self._journal is None:
            return
        if self._journal_holders is None:
            self._journal_holders = self.holders(self._journal.chain)
        holders = self._journal_holders
        announcement = (self._journal.head_of("", self.store.pub), [holder.id for holder in holders])
        if holders and announcement != self._last_announced:
            self._last_announced = announcement
            for holder in holders:
                self._push_soon(holder, self._journal.chain)

    def _new_neighbours(self, come: set[int], present: set[int]) -> list[Peer]:
        """Returns the new members with which this node has to compare chains. Each side pulls what the other
        wrote."""
        ring, members = sorted({*present, self._me}), self._members()
        at = ring.index(self._me)
        near = {
            ring[(at + step) % len(ring)] for step in range(-NEIGHBOURS_PER_SIDE, NEIGHBOURS_PER_SIDE + 1)
        }
        return [members[node] for node in near & come if node in members]

    def _repair(self) -> None:
        """Fetches missing records from one member after another, one per call."""
        lacking = {missing.chain for missing in self.store.missing()}
        lost = self._journal is not None and self._journal.missing()
        if not (lacking or lost) or not (live := sorted(self._present_peers())):
            return
        self._mend_turn += 1
        member = self._members().get(live[self._mend_turn % len(live)])
        for chain in lacking:
            if chain != ADMIN and not chain.startswith(NODE_CHAIN):
                if keepers := sorted(self.holders(chain), key=lambda keeper: keeper.id):
                    self.sync_soon(keepers[self._mend_turn % len(keepers)], chain)
            elif member is not None:
                self.sync_soon(member, chain)
        if member is not None and self._journal is not None and self._journal.missing():
            key = (member.id, self._journal.chain)
            if not _is_running(self._syncing, key):
                self._spawn(self._syncing, key, self._repair_journal(member, self._journal))

    async def _repair_journal(self, member: Peer, journal: JournalFeed) -> None:
        """Asks a member for the records that the journal lost."""
        spans = journal.missing()[:REQUESTS_PER_FRAME]
        request = PullRequest(chain=journal.chain, spans=[(self.store.pub, spans)])
        try:
            response = await self._call(member, CHAIN_PULL, request, CALL_TIMEOUT_S)
            runs = response.parcels
        except QuarterdeckError:
            self.counters["pull_failed"] += 1
            return
        restored = await journal.fill(runs)
        self.counters["journal_mended"] += restored

    async def stop(self) -> None:
        """Cancels all work in the background."""
        if self._journal is not None:
            self._journal.on_commit(lambda: None)
        if self._journal_due is not None:
            self._journal_due.cancel()
            self._journal_due = None
        tasks = [*self._pushing.values(), *self._syncing.values(), *self._settling.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _spawn(self, among: dict[Any, Any], key: Any, work: Any) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work)
        among[key] = task

        def done(ended: asyncio.Task[Any]) -> None:
            if among.get(key) is ended:
                del among[key]
            if not ended.cancelled() and (error := ended.exception()) is not None:
                self.counters["task_failed"] += 1
                if not isinstance(error, PEER_ERRORS):
                    report_failure("chains", error)

        task.add_done_callback(done)
        return task


def _is_running(among: Mapping[Any, asyncio.Task[Any]], key: Any) -> bool:
    """Returns True if a task is still active. A task that has ended stays in the table until its callbacks ran."""
    task = among.get(key)
    return task is not None and not task.done()
