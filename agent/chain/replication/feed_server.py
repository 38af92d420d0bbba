"""Serves other members' replication requests, and decides which chains this node replicates.

A response that exceeds the frame size is truncated, and the caller requests the rest.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence, Set
from typing import Protocol, TypedDict

import msgspec

from agent.chain.journal.postmortem import VITALS_KIND, Postmortem, fold_postmortem
from agent.chain.record import decode
from agent.chain.replication import rendezvous
from agent.chain.replication.api import (
    CHAIN_LATEST,
    CHAIN_PULL,
    CHAIN_PUSH,
    CHAIN_TRACE,
    CHAIN_VECTORS,
    LatestRequest,
    LatestResponse,
    PullRequest,
    PullResponse,
    PushRequest,
    PushResponse,
    TraceRequest,
    TraceResponse,
    VectorsRequest,
    VectorsResponse,
)
from agent.chain.replication.feed_reader import FetchRequest, FetchResult, wire_size
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.journal_feed import JournalFeed
from agent.chain.verify import NODE_CHAIN, Feed, Head, RecordRef, RecordRun, Span
from discovery.bounded_dict import BoundedDict
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text, node_id
from discovery.rpc import Method, to_wire

logger = logging.getLogger(__name__)

ADMIN = "admin"
ALERTS = "mesh/alerts"
"""The chain of sent notifications and their receivers (`agent.alerts`)."""
JOBS = "mesh/jobs"
"""The chain with the steps of jobs (`agent.jobs`)."""
REPLICATED_EVERYWHERE = frozenset({ADMIN, ALERTS, JOBS})
"""Chains that every node replicates."""
ALERT_PUSH_ALL_MAX = 48
ALERT_PUSH_MEMBERS = 16
"""Number of members to which an alert record is pushed if more than ALERT_PUSH_ALL_MAX are present.

The others fetch it after a gossip push/pull, so that an alert doesn't open a thousand connections.
"""
PULL_BYTES = 64 * 1024
"""Maximum size of the records in one frame (a single larger record also fits).

Reading them takes a few milliseconds. A frame may have 1 MiB.
"""
HEADS_PER_FRAME = 5000
REQUESTS_PER_FRAME = 1000
TRACE_RECORDS = 1024
POSTMORTEM_RECORDS = 4096
CACHED_POSTMORTEMS_MAX = 64


class Peer(Protocol):
    """The attributes of a mesh member that this package uses."""

    @property
    def id(self) -> int: ...
    @property
    def present(self) -> bool: ...


class _Login(Protocol):
    @property
    def node(self) -> int | None: ...


class _Caller(Protocol):
    """The RPC connection over which a request arrived. Its `login` identifies the caller."""

    @property
    def login(self) -> _Login: ...


type _MethodTable = dict[str, Callable[[_Caller, object], Awaitable[object]]]


class _FeedRow(TypedDict):
    node: str
    records: int
    newest: int
    missing: int
    frozen_at: int | None


class ReplicaRow(TypedDict):
    """The size and state of one chain on this node."""

    chain: str
    own: bool
    kept: bool
    records: int
    bytes: int | None
    missing: int
    unsupported: list[str]
    feeds: list[_FeedRow]


class _Source(Protocol):
    def heads(self, chain: str) -> dict[bytes, Head]: ...
    def checksum(self, chain: str) -> bytes: ...
    def fetch(self, chain: str, wants: Sequence[FetchRequest], limit_bytes: int) -> FetchResult: ...
    def fetch_spans(
        self, chain: str, writer: bytes, spans: Sequence[Span], limit_bytes: int
    ) -> list[RecordRun]: ...
    def hashes(self, chain: str, writer: bytes, first: int, last: int) -> list[RecordRef]: ...
    def head_of(self, chain: str, writer: bytes) -> RecordRef: ...


class FeedServer:
    """Serves other members' RPC requests for the replicated logs (chains) on this node."""

    def __init__(
        self,
        store: FeedStore,
        *,
        me: int,
        members: Callable[[], Mapping[int, Peer]],
        journal: JournalFeed | None = None,
        present_peers: Callable[[], Mapping[int, Peer]] | None = None,
    ) -> None:
        self.store = store
        self.counters: Counter[str] = Counter()
        self.held_chains: set[str] = set()
        """User chains of which this node has to keep a replica."""
        self.holders_of: Callable[[str], Collection[int]] | None = None
        """Returns the ids of the nodes that replicate a user chain.

        If unset, all members are contacted, and those without a replica refuse.
        """
        self.non_hosts: Callable[[], Set[int]] = frozenset
        """Returns the ids of the members that aren't hosts, and so don't replicate other nodes' journals."""
        self._me = me
        self._members = members
        self._present_peers = present_peers or self._present_members
        """Returns the other members that are present."""
        self._journal = journal
        self._postmortems = BoundedDict[int, tuple[RecordRef, Postmortem]](CACHED_POSTMORTEMS_MAX)
        self._placement = rendezvous.ReplicaPlacement()

    # -- calls of members

    def methods(self) -> _MethodTable:
        """Returns the RPC handlers for members. They raise Refused with `malformed`, `not_held` or the store's code."""
        return {
            **self._for_members(CHAIN_VECTORS, self._serve_vectors),
            **self._for_members(CHAIN_PULL, self._serve_pull),
            **self._for_members(CHAIN_PUSH, self._serve_push),
            **self._for_members(CHAIN_TRACE, self._serve_trace),
            **self._for_members(CHAIN_LATEST, self._serve_latest),
        }

    def _for_members[Request, Response](
        self, method: Method[Request, Response], handler: Callable[[Request], Awaitable[Response]]
    ) -> _MethodTable:
        """Wraps `handler` as an RPC method that only mesh members may call.

        Unlike `method.serve`, it responds to an invalid request with Refused. After any other type of error, the sender
        of a push would keep retrying.
        """

        async def respond(link: _Caller, params: object) -> object:
            if link.login.node is None:
                logger.debug("%s: refused, the caller is not a member", method.name)
                raise Refused("login", "not a member")
            try:
                request = method.decode_request(params)
            except RemoteError as error:
                raise self._malformed(method.name) from error
            try:
                return to_wire(await handler(request))
            except (msgspec.ValidationError, OverflowError) as error:
                # For example, a record number that is too large for SQLite.
                raise self._malformed(method.name) from error

        return {method.name: respond}

    def _malformed(self, method_name: str) -> Refused:
        logger.debug("%s: refused a malformed request", method_name)
        self.counters["malformed"] += 1
        return Refused("malformed", f"{method_name}: invalid request")

    async def _serve_vectors(self, request: VectorsRequest) -> VectorsResponse:
        chain = request["chain"]
        heads = self._source(chain).heads(chain)
        writers = request.get("writers")
        if writers is not None:
            return VectorsResponse([heads[writer] for writer in writers if writer in heads])
        after = request.get("after", b"")
        remaining = [heads[writer] for writer in sorted(heads) if writer > after]
        return VectorsResponse(remaining[:HEADS_PER_FRAME], more=len(remaining) > HEADS_PER_FRAME)

    async def _serve_pull(self, request: PullRequest) -> PullResponse:
        chain = request["chain"]
        source = self._source(chain)
        wants = [FetchRequest(writer, link) for writer, link in request.get("wants", [])[:REQUESTS_PER_FRAME]]
        fetched = source.fetch(chain, wants, PULL_BYTES)
        runs = list(fetched.runs)
        bytes_left = PULL_BYTES
        for writer, spans in request.get("spans", []):
            span_runs = source.fetch_spans(chain, writer, spans[:REQUESTS_PER_FRAME], bytes_left)
            runs += span_runs
            bytes_left -= sum(wire_size(run.rows) for run in span_runs)
            if bytes_left <= 0:
                break
        return PullResponse(runs, fetched.diverged, fetched.more)

    async def _serve_push(self, request: PushRequest) -> PushResponse:
        chain = request["chain"]
        runs = request["parcels"]
        if not self.is_replicated_here(chain) or self._is_own(chain):
            logger.debug("refused a push for a chain that this node doesn't replicate")
            raise Refused("not_held", f"chain {chain}: this node keeps no copy")
        result = await self.store.merge(chain, runs, durable=not is_only_load(runs))
        self._on_runs_stored(chain, runs)
        return PushResponse(list(result.heads.values()))

    async def _serve_trace(self, request: TraceRequest) -> TraceResponse:
        chain = request["chain"]
        first = request["first"]
        last = min(request["last"], first + TRACE_RECORDS - 1)
        return TraceResponse(self._source(chain).hashes(chain, request["writer"], first, last))

    async def _serve_latest(self, request: LatestRequest) -> LatestResponse:
        return LatestResponse(self.local_postmortem(request["node"]))

    # -- overview

    def rows(self) -> list[ReplicaRow]:
        """Returns the rows of `qd chains`: the size and state of each chain on this node, including its journal."""
        rows = [self._row(chain, self.store.feeds(chain)) for chain in self.store.chains()]
        if self._journal is not None:
            rows.append(self._row(self._journal.chain, [self._journal.feed()]))
        return sorted(rows, key=lambda row: row["chain"])

    def _row(self, chain: str, feeds: Sequence[Feed]) -> ReplicaRow:
        is_own = self._is_own(chain)
        feed_rows: list[_FeedRow] = [
            {
                "node": id_text(feed.node),
                "records": feed.records if is_own else self.store.count(feed),
                "newest": feed.head.id,
                "missing": feed.missing if is_own else self.store.missing_count(feed),
                "frozen_at": feed.fork,
            }
            for feed in feeds
        ]
        return {
            "chain": chain,
            "own": is_own,
            "kept": self.is_replicated_here(chain),
            "records": sum(each["records"] for each in feed_rows),
            "bytes": None if is_own else sum(feed.bytes for feed in feeds),
            "missing": sum(each["missing"] for each in feed_rows),
            "unsupported": [
                problem for (name, _), problem in self.store.unsupported.items() if name == chain
            ],
            "feeds": feed_rows,
        }

    # -- placement

    def is_replicated_here(self, chain: str, live: set[int] | None = None) -> bool:
        """Returns True if this node must replicate a chain. `live` optionally supplies the ids of the present hosts."""
        if chain in REPLICATED_EVERYWHERE or chain in self.held_chains or self._is_own(chain):
            return True
        if chain.startswith(NODE_CHAIN):
            return self._me in self._placement.holders(chain, self._hosts() if live is None else live)
        return False

    def holders(self, chain: str) -> list[Peer]:
        """Returns the other present members to which new records of a chain are pushed.

        They are the most likely to be up to date.
        """
        members = self._present_peers()
        if chain.startswith(NODE_CHAIN):
            return [
                members[node] for node in self._placement.holders(chain, self._hosts()) if node in members
            ]
        if chain not in REPLICATED_EVERYWHERE and self.holders_of is not None:
            return [members[node] for node in self.holders_of(chain) if node in members]
        if chain == ALERTS and len(members) > ALERT_PUSH_ALL_MAX:
            return [members[node] for node in rendezvous.holders(chain, members, ALERT_PUSH_MEMBERS)]
        return list(members.values())

    def _hosts(self) -> set[int]:
        return {self._me, *self._present_peers()} - self.non_hosts()

    def _present_members(self) -> Mapping[int, Peer]:
        return {
            member.id: member
            for member in self._members().values()
            if member.present and member.id != self._me
        }

    def _is_own(self, chain: str) -> bool:
        return self._journal is not None and chain == self._journal.chain

    def _source(self, chain: str) -> _Source:
        return self._journal if self._journal is not None and self._is_own(chain) else self.store

    def _replicated_chains(self) -> list[str]:
        own = [self._journal.chain] if self._journal is not None else []
        live = self._hosts()
        return [*own, *(chain for chain in self.store.chains() if self.is_replicated_here(chain, live))]

    def local_postmortem(self, node: int) -> Postmortem | None:
        """Returns a summary of a node's last journal records from the local replica, or None without a replica."""
        chain = rendezvous.node_chain(node)
        feeds = [feed for feed in self.store.feeds(chain) if node_id(feed.writer) == node]
        if not feeds:
            return None
        head = feeds[0].head
        cached = self._postmortems.get(node)
        if cached is None or cached[0] != head:
            records = self.store.records(chain, feeds[0].writer, max(0, head.id - POSTMORTEM_RECORDS))
            cached = self._postmortems[node] = (head, fold_postmortem(stored.record for stored in records))
        return cached[1]

    def _on_runs_stored(self, chain: str, runs: Sequence[RecordRun]) -> None:
        """A hook for subclasses, called after received records have been stored."""


def is_only_load(runs: Sequence[RecordRun]) -> bool:
    """Returns True if these batches of records contain only samples of host load.

    Such samples arrive every minute and are stored without an fsync, because a replica can fetch them again after a
    power cut.
    """
    blobs = [blob for run in runs for blob, _ in run.rows]
    try:
        return bool(blobs) and all(decode(blob).kind == VITALS_KIND for blob in blobs)
    except RemoteError:
        return False
