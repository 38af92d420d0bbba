"""Answers the calls of other members about chains, and decides which chains this node keeps.

Frames are limited in size. A longer answer is cut, and the caller asks for the rest.
"""

from __future__ import annotations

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
from agent.chain.replication.feed_reader import FetchRequest, FetchResult
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.journal_feed import JournalFeed
from agent.chain.verify import NODE_CHAIN, Feed, Head, RecordRef, RecordRun, Span
from discovery.bounded_dict import BoundedDict
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text, node_id
from discovery.rpc import Method, Request, Response, to_wire

ADMIN = "admin"
ALERTS = "mesh/alerts"
"""The chain of sent notifications and their receivers (`agent.alerts`). Builds that don't know it keep nothing
of it."""
JOBS = "mesh/jobs"
"""The chain with the steps of jobs (`agent.jobs`). 0.1.0 and 0.2.0 keep nothing of it."""
REPLICATED_EVERYWHERE = frozenset({ADMIN, ALERTS, JOBS})
"""Chains that every node replicates."""
ALERT_PUSH_ALL_MAX, ALERT_PUSH_MEMBERS = 48, 16
"""Up to ALERT_PUSH_ALL_MAX members get an alert record at once. In a larger mesh only ALERT_PUSH_MEMBERS get it
at once and the others by push/pull, because an alert is no reason to open a thousand connections."""
PULL_BYTES = 64 * 1024
"""Maximum size of the records in one frame (a single larger record also fits). Reading them takes a few
milliseconds. A frame may have 1 MiB."""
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
    """The link over which a request arrived."""

    @property
    def login(self) -> _Login: ...


_MethodTable = dict[str, Callable[[_Caller, object], Awaitable[object]]]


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
    """Serves the chains of one node to its mesh."""

    def __init__(
        self,
        store: FeedStore,
        *,
        me: int,
        members: Callable[[], Mapping[int, Peer]],
        journal: JournalFeed | None = None,
        there: Callable[[], Mapping[int, Peer]] | None = None,
    ) -> None:
        self.store = store
        self.counters: Counter[str] = Counter()
        self.held_chains: set[str] = set()
        """User chains of which this node has to keep a replica."""
        self.holders_of: Callable[[str], Collection[int]] | None = None
        """Returns the nodes that hold a user chain, if that is known. Without it every member is asked, and one
        that does not keep the chain refuses."""
        self.non_hosts: Callable[[], Set[int]] = frozenset
        """Returns the nodes that keep no chains of other nodes."""
        self._me = me
        self._members = members
        self._present_peers = there or self._present_members
        """Returns the other members that are present."""
        self._journal = journal
        self._postmortems = BoundedDict[int, tuple[RecordRef, Postmortem]](CACHED_POSTMORTEMS_MAX)
        self._placement = rendezvous.ReplicaPlacement()

    # -- calls of members

    def methods(self) -> _MethodTable:
        """Returns the methods that members may call. They refuse with `malformed`, `not_held`, or the store's code."""
        return {
            **self._for_members(CHAIN_VECTORS, self._serve_vectors),
            **self._for_members(CHAIN_PULL, self._serve_pull),
            **self._for_members(CHAIN_PUSH, self._serve_push),
            **self._for_members(CHAIN_TRACE, self._serve_trace),
            **self._for_members(CHAIN_LATEST, self._serve_latest),
        }

    def _for_members(
        self, method: Method[Request, Response], handler: Callable[[Request], Awaitable[Response]]
    ) -> _MethodTable:
        """Like `method.serve`, but an invalid request is refused, because members retry a push after any other error."""

        async def respond(link: _Caller, params: object) -> object:
            if link.login.node is None:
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
        self.counters["malformed"] += 1
        return Refused("malformed", f"{method_name}: invalid request")

    async def _serve_vectors(self, request: VectorsRequest) -> VectorsResponse:
        chain = request["chain"]
        heads = self._source(chain).heads(chain)
        writers = request.get("writers")
        if writers is not None:
            return VectorsResponse([heads[writer] for writer in writers if writer in heads])
        after = request.get("after", b"")
        found = [heads[writer] for writer in sorted(heads) if writer > after]
        return VectorsResponse(found[:HEADS_PER_FRAME], more=len(found) > HEADS_PER_FRAME)

    async def _serve_pull(self, request: PullRequest) -> PullResponse:
        chain = request["chain"]
        source = self._source(chain)
        wants = [FetchRequest(writer, link) for writer, link in request.get("wants", [])[:REQUESTS_PER_FRAME]]
        fetched = source.fetch(chain, wants, PULL_BYTES)
        runs = list(fetched.runs)
        bytes_left = PULL_BYTES
        for writer, spans in request.get("spans", []):
            found = source.fetch_spans(chain, writer, spans[:REQUESTS_PER_FRAME], bytes_left)
            runs += found
            bytes_left -= sum(len(blob) + len(sig) + 16 for run in found for blob, sig in run.rows)
            if bytes_left <= 0:
                break
        return PullResponse(runs, fetched.diverged, fetched.more)

    async def _serve_push(self, request: PushRequest) -> PushResponse:
        chain = request["chain"]
        runs = request["parcels"]
        if not self.is_kept(chain) or self._is_own(chain):
            raise Refused("not_held", f"chain {chain}: this node keeps no copy")
        taken = await self.store.take(chain, runs, durable=not is_only_load(runs))
        self._on_runs_taken(chain, runs)
        return PushResponse(list(taken.heads.values()))

    async def _serve_trace(self, request: TraceRequest) -> TraceResponse:
        chain = request["chain"]
        first = request["first"]
        last = min(request["last"], first + TRACE_RECORDS - 1)
        return TraceResponse(self._source(chain).hashes(chain, request["writer"], first, last))

    async def _serve_latest(self, request: LatestRequest) -> LatestResponse:
        return LatestResponse(self.local_postmortem(request["node"]))

    # -- overview

    def rows(self) -> list[ReplicaRow]:
        """Returns the rows of `qd chains`: each chain of which this node has a feed, and its newest records."""
        found = [self._row(chain, self.store.feeds(chain)) for chain in self.store.chains()]
        if (journal := self._journal) is not None:
            found.append(self._row(journal.chain, [journal.feed()]))
        return sorted(found, key=lambda row: row["chain"])

    def _row(self, chain: str, feeds: Sequence[Feed]) -> ReplicaRow:
        listed: list[_FeedRow] = [
            {
                "node": id_text(feed.node),
                "records": self._count(chain, feed),
                "newest": feed.head.id,
                "missing": self._missing(chain, feed),
                "frozen_at": feed.fork,
            }
            for feed in feeds
        ]
        return {
            "chain": chain,
            "own": self._is_own(chain),
            "kept": self.is_kept(chain),
            "records": sum(each["records"] for each in listed),
            "bytes": sum(feed.bytes for feed in feeds) if not self._is_own(chain) else None,
            "missing": sum(each["missing"] for each in listed),
            "unsupported": [
                problem for (name, _), problem in self.store.unsupported.items() if name == chain
            ],
            "feeds": listed,
        }

    def _count(self, chain: str, feed: Feed) -> int:
        return feed.records if self._is_own(chain) else self.store.count(feed)

    def _missing(self, chain: str, feed: Feed) -> int:
        return feed.missing if self._is_own(chain) else self.store.missing_count(feed)

    # -- placement

    def is_kept(self, chain: str, live: set[int] | None = None) -> bool:
        """Returns True if this node has to keep a replica of a chain. `live`: the present hosts, if known."""
        if chain in REPLICATED_EVERYWHERE or chain in self.held_chains or self._is_own(chain):
            return True
        if chain.startswith(NODE_CHAIN):
            return self._me in self._placement.holders(chain, self._hosts() if live is None else live)
        return False

    def holders(self, chain: str) -> list[Peer]:
        """Returns the other present members that have to get new records of a chain at once, and so most likely have the
        newest ones."""
        members = self._present_peers()
        if chain.startswith(NODE_CHAIN):
            return [members[n] for n in self._placement.holders(chain, self._hosts()) if n in members]
        if chain not in REPLICATED_EVERYWHERE and self.holders_of is not None:
            return [members[n] for n in self.holders_of(chain) if n in members]
        if chain == ALERTS and len(members) > ALERT_PUSH_ALL_MAX:
            return [members[n] for n in rendezvous.holders(chain, members, ALERT_PUSH_MEMBERS)]
        return list(members.values())

    def _hosts(self) -> set[int]:
        return {self._me, *self._present_peers()} - self.non_hosts()

    def _present_members(self) -> Mapping[int, Peer]:
        return {m.id: m for m in self._members().values() if m.present and m.id != self._me}

    def _is_own(self, chain: str) -> bool:
        return self._journal is not None and chain == self._journal.chain

    def _source(self, chain: str) -> _Source:
        return self._journal if self._journal is not None and self._is_own(chain) else self.store

    def _kept_chains(self) -> list[str]:
        own = [self._journal.chain] if self._journal is not None else []
        live = self._hosts()
        return [*own, *(chain for chain in self.store.chains() if self.is_kept(chain, live))]

    def local_postmortem(self, node: int) -> Postmortem | None:
        """Returns the summary of a node's last records as far as they are held here, or None."""
        chain = rendezvous.node_chain(node)
        feeds = [f for f in self.store.feeds(chain) if node_id(f.writer) == node]
        if not feeds:
            return None
        head = feeds[0].head
        cached = self._postmortems.get(node)
        if cached is None or cached[0] != head:
            records = self.store.records(chain, feeds[0].writer, max(0, head.id - POSTMORTEM_RECORDS))
            cached = self._postmortems[node] = (head, fold_postmortem(stored.record for stored in records))
        return cached[1]

    def _on_runs_taken(self, chain: str, parcels: Sequence[RecordRun]) -> None:
        """Does nothing here. Subclasses override it to react to runs that were stored."""


def is_only_load(runs: Sequence[RecordRun]) -> bool:
    """Returns True if these runs have records of a host's load, and nothing else. Those come every minute, and get no
    fsync: a copy that loses them in a power cut fetches them again."""
    blobs = [blob for run in runs for blob, _ in run.rows]
    try:
        return bool(blobs) and all(decode(blob).kind == VITALS_KIND for blob in blobs)
    except RemoteError:
        return False
