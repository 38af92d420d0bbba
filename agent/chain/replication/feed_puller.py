"""Pulls the records that this node lacks from another member, in batches of limited size.

Each batch is stored at once, so an interrupted pull resumes where it stopped.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from agent.chain.replication import feed_server
from agent.chain.replication.api import (
    CHAIN_PULL,
    CHAIN_TRACE,
    PullRequest,
    PullResponse,
    TraceRequest,
)
from agent.chain.replication.feed_server import ADMIN, ALERTS, JOBS, REQUESTS_PER_FRAME, Peer
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.feed_writer import MergeResult
from agent.chain.verify import NODE_CHAIN, Head, RecordRun
from discovery.rpc import Call

logger = logging.getLogger(__name__)

CALL_TIMEOUT_S = 10.0


@dataclass(eq=False)
class FeedPuller:
    """Pulls records from other members into a store, and calls `on_stored` with each stored batch."""

    store: FeedStore
    call: Call[Any]
    holders: Callable[[str], Sequence[Peer]]
    on_stored: Callable[[str, Sequence[RecordRun]], None]

    def __post_init__(self) -> None:
        self._pruned_by_member: dict[tuple[str, bytes], dict[int, int]] = {}
        """The number up to which each member has pruned a feed that has holes here, by (chain, writer) and member id."""

    async def pull(self, member: Peer, chain: str, heads: Sequence[Head]) -> int:
        """Fetches the records of a chain that a member has and this node lacks, and returns how many were stored.

        `heads` identifies the member's newest record from each writer.
        """
        added = 0
        remote = {head.writer: head for head in heads}
        for head in heads:
            if not self.store.is_consistent_with(chain, head.writer, head.link):
                await self._locate_fork(member, chain, head)
        outdated = [head.writer for head in heads if self.lacks(chain, head)]
        while outdated:
            batch = outdated[:REQUESTS_PER_FRAME]
            outdated = outdated[REQUESTS_PER_FRAME:]
            while batch:
                before = [(writer, self.store.head_of(chain, writer)) for writer in batch]
                pull = PullRequest(chain=chain, wants=before)
                result, response = await self._fetch(member, pull)
                added += result.added
                for writer in {*result.diverged, *response.diverged} & set(batch):
                    await self._locate_fork(member, chain, remote[writer])
                has_progressed = any(self.store.head_of(chain, writer) != link for writer, link in before)
                batch = [writer for writer in batch if has_progressed and self.lacks(chain, remote[writer])]
        return added

    def lacks(self, chain: str, remote: Head) -> bool:
        """Returns True if `remote`, another node's newest record from one writer, reveals records or a fork unknown here."""
        local = self.store.heads(chain).get(remote.writer)
        if local is None:
            return True
        is_new_fork = remote.fork is not None and (local.fork is None or remote.fork < local.fork)
        return is_new_fork or remote.link.id > local.link.id

    async def _fetch(self, member: Peer, request: PullRequest) -> tuple[MergeResult, PullResponse]:
        """Sends one pull request and stores the records. Returns (the store's result, the member's response)."""
        chain = request["chain"]
        response = await self.call(member, CHAIN_PULL, request, CALL_TIMEOUT_S)
        runs = response.parcels
        result = await self.store.merge(chain, runs, durable=False)
        self.on_stored(chain, runs)
        return result, response

    async def _locate_fork(self, member: Peer, chain: str, remote_head: Head) -> None:
        """Finds the first record at which a member's copy of one writer's log differs from ours, and fetches it as proof."""
        logger.debug("chain %s: differs at node %016x, locating the fork", chain, member.id)
        writer = remote_head.writer
        fork = None
        last = min(self.store.head_of(chain, writer).id, remote_head.link.id)
        while last := self.store.newest_number(chain, writer, upto=last):
            first = max(1, last - feed_server.TRACE_RECORDS + 1)
            trace = TraceRequest(chain=chain, writer=writer, first=first, last=last)
            response = await self.call(member, CHAIN_TRACE, trace, CALL_TIMEOUT_S)
            local = dict(self.store.hashes(chain, writer, first, last))
            shared = [link for link in response.hashes if link.id in local]
            differing = [link.id for link in shared if not self.store.is_consistent_with(chain, writer, link)]
            fork = min(differing, default=fork)
            # Equal records have equal predecessors, so the fork isn't in an earlier range.
            if any(local[link.id] == link.hash for link in shared):
                break
            last = first - 1
        if fork is not None:
            await self._fetch(member, PullRequest(chain=chain, spans=[(writer, [(fork, fork)])]))

    async def repair(self, member: Peer, chain: str) -> int:
        """Fetches missing records from a member and returns how many it had."""
        added = 0
        for missing in self.store.missing(chain):
            spans = list(missing.spans[:REQUESTS_PER_FRAME])
            while spans:
                pull = PullRequest(chain=chain, spans=[(missing.writer, spans)])
                result, response = await self._fetch(member, pull)
                added += result.added
                self._track_pruning(member, chain, missing.writer, response.parcels)
                remaining = [
                    feed.spans for feed in self.store.missing(chain) if feed.writer == missing.writer
                ]
                if not remaining or not result.added:
                    break
                spans = list(remaining[0][:REQUESTS_PER_FRAME])
        return added

    def _track_pruning(self, member: Peer, chain: str, writer: bytes, runs: Sequence[RecordRun]) -> None:
        """Notes which old records a member has deleted, and stops requesting those that all replicas have deleted.

        For the logs of alerts and jobs, the requests stop as soon as one member has deleted the records.
        """
        pruned_numbers = [run.start.id for run in runs if run.cut and run.writer == writer]
        if not pruned_numbers or chain == ADMIN or chain.startswith(NODE_CHAIN):
            return
        pruned_upto = self._pruned_by_member.setdefault((chain, writer), {})
        pruned_upto[member.id] = max(pruned_numbers)
        holder_ids = [holder.id for holder in self.holders(chain)]
        if chain in (ALERTS, JOBS):
            self.store.give_up(chain, writer, pruned_upto[member.id])
        elif all(node in pruned_upto for node in holder_ids):
            self.store.give_up(chain, writer, min(pruned_upto[node] for node in [*holder_ids, member.id]))

    def forget(self, chain: str) -> None:
        """Discards the pull state of a chain that this node no longer replicates."""
        self._pruned_by_member = {
            key: cuts for key, cuts in self._pruned_by_member.items() if key[0] != chain
        }
