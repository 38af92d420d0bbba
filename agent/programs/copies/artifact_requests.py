"""Artifact requests of people: put an artifact, get it from any holder, and list which node holds what."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from functools import partial

from agent.core.api.artifacts import (
    ARTIFACT,
    ARTIFACT_PUT,
    BLOB,
    BLOB_LIST,
    BLOB_SUSPECT,
    FETCH,
    FETCH_LIST,
    FETCH_SUSPECT,
    OFFER_METHODS,
    Artifact,
    ArtifactPutItem,
    ArtifactRequest,
    BlobRequest,
    ChunkListRequest,
    ChunkListResponse,
    SuspectChunkRequest,
)
from agent.core.api.copies import PULLS, CopyStatus, PullProgress
from agent.core.api.operations import SignedMessage
from agent.core.lists.list_spec import Row
from agent.mesh.network.happy_eyeballs import AllFailed, first_success
from agent.programs.copies.artifact_copies import ArtifactCopies
from agent.programs.copies.blob_fetch import LinkSource
from agent.programs.copies.blob_server import BlobServer
from agent.programs.copies.blobs import ArtifactEntry
from agent.programs.copies.data_context import DataContext
from agent.programs.copies.holder_score import HolderCandidate, placement_obstacle
from agent.programs.copies.holdings import Key
from agent.programs.copies.put_op import AuthorizedPut
from agent.programs.copies.replica_actions import ReplicaActions
from agent.programs.reconciler.inputs import LocalReplicaIntent
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.links import Handler, Link
from discovery.rpc import Empty, Method, Request, Response
from discovery.wording import some_names

CONCURRENT_PUTS_MAX = 4
PROGRESS_INTERVAL_S = 0.2
ASK_TIMEOUT_S = 1.0
HOLDER_HEAD_START_S = 0.3
MEMBERS_ASKED_MAX = 64
"""Most members that are asked for the copies on their way to them."""

AuthorizePut = Callable[[bytes, str, str | None], AuthorizedPut]
"""`(message, signature, address of the client)` → the authorised put; Refused otherwise."""


OnPut = Callable[[ArtifactEntry, AuthorizedPut], None]
"""Called with the entry and its authorised put after a successful put."""


class ArtifactRequests:
    """Serves `artifact`, `artifact_put`, `fetch`, `fetch_list`, `fetch_suspect`, `chains` and `pulls` of one node.

    `judge` authorises a put, and records the operation durably if necessary, before any byte of the file is read.
    `on_put` adds the completed put to the journal and the admin chain.
    """

    def __init__(
        self,
        context: DataContext,
        *,
        artifacts: ArtifactCopies,
        replica_actions: ReplicaActions,
        blob_server: BlobServer,
        authorize: AuthorizePut,
        on_put: OnPut = lambda entry, authorized: None,
        reserved: frozenset[str] = frozenset({"admin"}),
    ) -> None:
        self._context = context
        self._artifacts = artifacts
        self._replica_actions = replica_actions
        self._blob_server = blob_server
        self._authorize = authorize
        self._on_put = on_put
        self._stabilising_ms = context.stabilising_ms
        self._reserved = reserved
        self._running_puts = 0
        self.counters: Counter[str] = Counter()
        """`put`, `put_refused`, `passed_on`."""

    def methods(self) -> Mapping[str, Handler]:
        return {
            **ARTIFACT.serve(self.artifact),
            **ARTIFACT_PUT.serve(self.artifact_put),
            **FETCH.serve(self.fetch),
            **FETCH_LIST.serve(self.fetch_list),
            **FETCH_SUSPECT.serve(self.fetch_suspect),
            **PULLS.serve(self.pulls),
        }

    # --- put

    async def artifact_put(self, link: Link, request: SignedMessage) -> AsyncGenerator[ArtifactPutItem, None]:
        """Stores a file, which this node reads from the client with `offer` over the same link."""
        message = request["message"]
        signature = request["signature"]
        try:
            authorized = self._authorize(message, signature, link.addr[0])
            entry = ArtifactEntry.of(authorized.put, authorized.fingerprint, message, signature)
            self._check_put(entry)
        except Refused:
            self.counters["put_refused"] += 1
            raise
        self._running_puts += 1
        try:
            async for done in self._receive_file(entry, link):
                yield {"done": done, "total": entry.size}
        finally:
            self._running_puts -= 1
        self._on_put(entry, authorized)
        self._context.send_event(LocalReplicaIntent(entry.name, "hold"))
        self.counters["put"] += 1
        yield {
            "result": "done",
            "name": entry.name,
            "hash": entry.hash,
            "size": entry.size,
            "replicas": entry.replicas,
            "op_id": entry.op_id,
            "node": self._context.node_name(self._context.node_id),
        }

    def _check_put(self, entry: ArtifactEntry) -> None:
        key = self._context.holdings.key_of(entry.name)
        if entry.name in self._reserved or (key is not None and key[0] == "chain"):
            raise Refused("name_taken", f"{entry.name} is a chain; give the file another --name")
        if self._context.is_draining():
            raise Refused("draining", "this node is being drained; use another one with --via")
        if self._running_puts >= CONCURRENT_PUTS_MAX:
            raise Refused("busy", f"{self._running_puts} files are already being stored here; try again")
        current = self._context.holdings.current(("artifact", entry.name))
        if current is not None and (current.at_ms, current.op_id) > entry.stamp:
            raise Refused("older", f"a newer {entry.name} was stored in the meantime; put yours again")
        self._artifacts.store.check_space(0 if self._artifacts.store.has(entry.hash) else entry.size)

    async def _receive_file(self, entry: ArtifactEntry, link: Link) -> AsyncIterator[int]:
        """Receives the file and yields the number of received bytes from time to time."""
        state = {"done": 0}

        async def client_link() -> Link:
            return link

        source = LinkSource("the file", client_link, OFFER_METHODS)
        task = asyncio.get_running_loop().create_task(
            self._artifacts.fetch_entry(entry, [source], lambda done: state.update(done=done))
        )
        try:
            while not task.done():
                yield state["done"]
                await asyncio.wait([task], timeout=PROGRESS_INTERVAL_S)
            await task
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError, QuarterdeckError):
                await task

    # --- get

    async def artifact(self, link: Link, request: ArtifactRequest) -> Artifact:
        """Describes an artifact. Members get only artifacts that this node holds; clients get those of any node."""
        name = request["name"]
        key: Key = ("artifact", name)
        current = self._context.holdings.current(key)
        entry = self._artifacts.store.entry(name)
        is_stored = entry is not None and self._artifacts.head(name) == entry.hash
        if entry is not None and is_stored and (current is None or current.hash == entry.hash):
            return self._entry_row(entry)
        if link.login.kind != "member":
            for node in await self._responsive_first(self._other_holders(key)):
                with contextlib.suppress(QuarterdeckError):
                    holder_link = await self._context.link_to(node)
                    response = await holder_link.call(ARTIFACT, ArtifactRequest(name=name), ASK_TIMEOUT_S)
                    return self._entry_row(self._artifacts.decode_entry(name, response))
        if current is None and link.login.kind != "member":
            raise Refused("unknown", f"{name}: no stored file has this name; see `qd chains`")
        if link.login.kind != "member":
            raise Unreachable(f"{name}: no node with a copy responds")
        raise Refused("unknown", f"{name}: this node has no copy")

    def _entry_row(self, entry: ArtifactEntry) -> Artifact:
        return {
            "name": entry.name,
            "hash": entry.hash,
            "list": entry.list,
            "size": entry.size,
            "replicas": entry.replicas,
            "put_by": entry.put_by,
            "at_ms": entry.at_ms,
            "op_id": entry.op_id,
            "message": entry.message,
            "signature": entry.signature,
            "holders": [
                self._context.node_name(node)
                for node in self._context.holdings.live_holders(("artifact", entry.name))
            ],
            "node": self._context.node_name(self._context.node_id),
        }

    async def fetch_list(self, link: Link, request: ChunkListRequest) -> ChunkListResponse:
        """`blob_list` for people: answered from this node's copy, or else by another holder."""
        if self._artifacts.store.is_published(request["hash"]):
            return await self._blob_server.blob_list(link, request)
        return await self._forward_call(request["hash"], BLOB_LIST, request)

    async def fetch_suspect(self, link: Link, request: SuspectChunkRequest) -> Empty:
        """`blob_suspect` for people. Each holder checks its own copy, because the sender of the bad chunk is not known."""
        if self._artifacts.store.is_published(request["hash"]):
            return await self._blob_server.blob_suspect(link, request)
        return await self._forward_call(request["hash"], BLOB_SUSPECT, request)

    async def _forward_call(self, hash: str, method: Method[Request, Response], request: Request) -> Response:
        last_error: QuarterdeckError = Refused("unknown", "no node has this blob")
        for node in await self._responsive_first(self._holders_of_blob(hash)):
            try:
                holder_link = await self._context.link_to(node)
                return await holder_link.call(method, request, ASK_TIMEOUT_S * 5)
            except QuarterdeckError as error:
                last_error = error
        raise last_error

    async def fetch(self, link: Link, request: BlobRequest) -> AsyncGenerator[bytes, None]:
        """`blob` for people: sent from this node's copy, or else forwarded from another holder at the reader's speed."""
        if self._artifacts.store.is_published(request["hash"]):
            async for piece in self._blob_server.blob(link, request):
                yield piece
            return
        last_error: QuarterdeckError = Refused("unknown", "no node has this blob")
        for node in await self._responsive_first(self._holders_of_blob(request["hash"])):
            sent = False
            try:
                holder_link = await self._context.link_to(node)
                items = holder_link.stream(BLOB, request)
                async with contextlib.aclosing(items):
                    async for piece in items:
                        sent = True
                        yield piece
                self.counters["passed_on"] += 1
                return
            except QuarterdeckError as error:
                if sent:
                    raise
                last_error = error
        raise last_error

    async def _responsive_first(self, holders: list[int]) -> list[int]:
        """Returns `holders`, beginning with one that has just responded, so that a frozen holder or a cut link doesn't
        stall a download. Raises Unreachable if none responds."""

        async def probe(node: int) -> int:
            await self._context.probe(node)
            return node

        if not holders:
            return []
        probes = [partial(probe, node) for node in holders]
        try:
            first = await first_success(probes, head_start_s=HOLDER_HEAD_START_S, dispose=lambda node: None)
        except AllFailed as error:
            names = some_names([self._context.node_name(node) for node in holders])
            raise Unreachable(f"no node with a copy responds: {names}") from error
        return [first, *(node for node in holders if node != first)]

    def _holders_of_blob(self, hash: str) -> list[int]:
        """Live members that hold a blob, found by its hash."""
        found: list[int] = []
        for key in self._context.holdings.sorted_keys():
            item = self._context.holdings.current(key)
            if key[0] == "artifact" and item is not None and item.hash == hash:
                found += [node for node in self._other_holders(key) if node not in found]
        return found

    def _other_holders(self, key: Key) -> list[int]:
        return [node for node in self._context.holdings.live_holders(key) if node != self._context.node_id]

    # --- list of holders

    async def chains(self) -> list[Row]:
        """Returns rows for `qd chains`. `holders` lists live holders, `held` counts those that are not draining.

        Every live member is asked for its `pulls`, for one second at most.
        """
        members = self._context.members()
        others = [node for node, member in members.items() if node != self._context.node_id and member.live][
            :MEMBERS_ASKED_MAX
        ]
        status = {self._context.node_id: self._own_status()}
        for node, found in zip(others, await asyncio.gather(*map(self._request_status, others)), strict=True):
            status[node] = found
        return [self._row(key, members, status) for key in self._known_keys()]

    def _known_keys(self) -> list[Key]:
        known = set(self._context.holdings.sorted_keys())
        known |= {("artifact", entry.name) for entry in self._artifacts.store.entries()}
        return sorted(known, key=lambda key: (key[1], key[0]))

    def _row(self, key: Key, members: Mapping[int, HolderCandidate], status: Mapping[int, CopyStatus]) -> Row:
        kind, name = key
        item = self._context.holdings.current(key)
        entry = self._artifacts.store.entry(name) if kind == "artifact" else None
        holders = self._context.holdings.live_holders(key)
        counting = [n for n in holders if not ((seen := members.get(n)) and seen.draining)]
        desired = (
            self._context.holdings.replica_count(key)
            if item is not None
            else (entry.replicas if entry else None)
        )
        missing = desired is not None and len(counting) < desired
        leader = self._context.holdings.leader(key)
        refused = next(
            (copy_status.refused[name] for copy_status in status.values() if name in copy_status.refused),
            None,
        )
        held_back = (refused or placement_obstacle(members.values(), holders)) if missing else None
        pulls = [
            {"node": self._context.node_name(node), "done": pull.done, "total": pull.total}
            for node, copy_status in sorted(status.items())
            for pull in copy_status.pulls
            if (pull.kind, pull.name) == key
        ]
        return {
            "name": name,
            "kind": kind,
            "mesh": self._context.mesh,
            "held": len(counting),
            "desired": desired,
            "leader": None if leader is None else self._context.node_name(leader),
            "holders": [self._context.node_name(node) for node in holders],
            "size": item.size if item is not None else (entry.size if entry else None),
            "hash": (item.hash or None) if item is not None else (entry.hash if entry else None),
            "held_back": held_back,
            "stabilising_ms": max(
                self._next_copy_ms(key) if missing and not held_back and not pulls else 0,
                *(copy_status.settling.get(name, 0) for copy_status in status.values()),
            ),
            "pulls": pulls,
        }

    def _next_copy_ms(self, key: Key) -> int:
        """Time until another node is chosen for a missing copy: a holder that is out of reach counts for a while, in case
        it returns."""
        holdings, now_ms = self._context.holdings, int(self._context.clock() * 1000)
        waits = []
        for node in holdings.missing_holders(key):
            left_ms = self._context.uncounted_in_ms(node)
            waits.append(holdings.expires_in_ms(node, now_ms) if left_ms is None else left_ms)
        return min(waits, default=0)

    async def pulls(self, link: Link, request: Empty) -> CopyStatus:
        return self._own_status()

    def _own_status(self) -> CopyStatus:
        names = [name for _, name in self._known_keys()]
        return CopyStatus(
            tuple(
                PullProgress(pull.kind, pull.name, pull.done, pull.total)
                for pull in self._replica_actions.pulls()
            ),
            {name: left for name in names if (left := self._stabilising_ms(name))},
            {
                entry.name: why
                for entry in self._artifacts.store.entries()
                if self._needs_holders(("artifact", entry.name))
                and (why := self._artifacts.refusal_reason(entry))
            },
        )

    def _needs_holders(self, key: Key) -> bool:
        """Returns True if this node has the latest version and too few nodes hold it."""
        holders, count = self._context.holdings.live_holders(key), self._context.holdings.replica_count(key)
        return self._context.node_id in holders and len(holders) < (count or 0)

    async def _request_status(self, node: int) -> CopyStatus:
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                link = await self._context.link_to(node)
                return await link.call(PULLS, Empty(), ASK_TIMEOUT_S)
        except (QuarterdeckError, TimeoutError):
            return CopyStatus()
