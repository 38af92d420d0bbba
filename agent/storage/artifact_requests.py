"""Serves client requests to upload an artifact, download it from any holder, and list the holders."""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from functools import partial

from agent.mesh.network.happy_eyeballs import AllFailed, first_success
from agent.programs.reconciler.inputs import LocalReplicaIntent
from agent.protocol.api.artifacts import (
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
from agent.protocol.api.copies import PULLS, CopyStatus, PullProgress
from agent.protocol.api.operations import SignedMessage
from agent.protocol.lists.list_spec import Row
from agent.storage.artifact_copies import ArtifactCopies
from agent.storage.blob_fetch import LinkSource
from agent.storage.blob_server import BlobServer
from agent.storage.blobs import ArtifactEntry
from agent.storage.data_context import DataContext
from agent.storage.holder_score import HolderCandidate, placement_obstacle
from agent.storage.holdings import Key
from agent.storage.put_op import AuthorizedPut
from agent.storage.replica_actions import ReplicaActions
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.links import Handler, Link
from discovery.rpc import Empty, Method
from discovery.wording import some_names

logger = logging.getLogger(__name__)

CONCURRENT_PUTS_MAX = 4
PROGRESS_INTERVAL_S = 0.2
REQUEST_TIMEOUT_S = 1.0
FORWARD_TIMEOUT_S = 5.0
HOLDER_HEAD_START_S = 0.3
MEMBERS_POLLED_MAX = 64
"""Maximum number of members that `qd chains` polls for downloads in progress."""

type AuthorizePut = Callable[[bytes, str, str | None], AuthorizedPut]
"""Takes (message, signature, client address) and returns the authorised put, or raises Refused."""


type OnPut = Callable[[ArtifactEntry, AuthorizedPut], None]
"""Called with the entry and its authorised put after a successful put."""


@dataclass(eq=False)
class ArtifactRequests:
    """Handles the requests to upload, download and list artifacts on one node.

    `authorize` checks a signed upload op, and records it durably if necessary, before any byte of the file is read.
    `on_put` records a completed upload in the journal and the admin chain.
    """

    context: DataContext
    _: KW_ONLY
    artifacts: ArtifactCopies
    replica_actions: ReplicaActions
    blob_server: BlobServer
    authorize: AuthorizePut
    on_put: OnPut
    reserved: frozenset[str]

    def __post_init__(self) -> None:
        self._running_puts = 0
        self.counters: Counter[str] = Counter()
        """Counts completed uploads (`put`), refused uploads (`put_refused`) and forwarded downloads (`passed_on`)."""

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

    async def artifact_put(self, link: Link, request: SignedMessage) -> AsyncGenerator[ArtifactPutItem]:
        """Handles an artifact upload. Yields progress updates, and finally the result.

        The request contains only the signed op. This node then downloads the file from the client over the same
        connection.
        """
        message = request["message"]
        signature = request["signature"]
        try:
            authorized = self.authorize(message, signature, link.addr[0])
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

        self.on_put(entry, authorized)
        self.context.send_event(LocalReplicaIntent(entry.name, "hold"))
        self.counters["put"] += 1
        yield {
            "result": "done",
            "name": entry.name,
            "hash": entry.hash,
            "size": entry.size,
            "replicas": entry.replicas,
            "op_id": entry.op_id,
            "node": self.context.node_name(self.context.node_id),
        }

    def _check_put(self, entry: ArtifactEntry) -> None:
        key = self.context.holdings.key_of(entry.name)
        if entry.name in self.reserved or (key is not None and key[0] == "chain"):
            raise Refused("name_taken", f"{entry.name} is a chain; give the file another --name")
        if self.context.is_draining():
            raise Refused("draining", "this node is being drained; use another one with --via")
        if self._running_puts >= CONCURRENT_PUTS_MAX:
            raise Refused("busy", f"{self._running_puts} files are already being stored here; try again")
        current = self.context.holdings.current(("artifact", entry.name))
        if current is not None and (current.at_ms, current.op_id) > entry.stamp:
            raise Refused("older", f"a newer {entry.name} was stored in the meantime; put yours again")
        self.artifacts.store.check_space(0 if self.artifacts.store.has(entry.hash) else entry.size)

    async def _receive_file(self, entry: ArtifactEntry, link: Link) -> AsyncIterator[int]:
        """Receives the file and yields the number of received bytes from time to time."""
        received = 0

        def on_progress(done: int) -> None:
            nonlocal received
            received = done

        async def client_link() -> Link:
            return link

        source = LinkSource("the file", client_link, OFFER_METHODS)
        task = asyncio.get_running_loop().create_task(
            self.artifacts.fetch_entry(entry, [source], on_progress)
        )
        try:
            while not task.done():
                yield received
                await asyncio.wait([task], timeout=PROGRESS_INTERVAL_S)
            await task
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError, QuarterdeckError):
                await task

    # --- get

    async def artifact(self, link: Link, request: ArtifactRequest) -> Artifact:
        """Returns an artifact's metadata.

        If this node has no current copy, a client's request is forwarded to a node that has one. A request from another
        node is refused instead.
        """
        name = request["name"]
        key: Key = ("artifact", name)
        current = self.context.holdings.current(key)
        entry = self.artifacts.store.entry(name)
        is_stored = entry is not None and self.artifacts.head(name) == entry.hash
        if entry is not None and is_stored and (current is None or current.hash == entry.hash):
            return self._entry_row(entry)
        if link.login.kind == "member":
            raise Refused("unknown", f"{name}: this node has no copy")

        for node in await self._responsive_first(self._other_holders(key)):
            with log_and_ignore(logger, "requesting an artifact from a holder", QuarterdeckError):
                holder_link = await self.context.link_to(node)
                response = await holder_link.call(ARTIFACT, ArtifactRequest(name=name), REQUEST_TIMEOUT_S)
                return self._entry_row(self.artifacts.decode_entry(name, response))
        if current is None:
            raise Refused("unknown", f"{name}: no stored file has this name; see `qd chains`")
        raise Unreachable(f"{name}: no node with a copy responds")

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
                self.context.node_name(node)
                for node in self.context.holdings.live_holders(("artifact", entry.name))
            ],
            "node": self.context.node_name(self.context.node_id),
        }

    async def fetch_list(self, link: Link, request: ChunkListRequest) -> ChunkListResponse:
        """Returns a blob's chunk hashes to a client, from the local copy or else from another holder."""
        if self.artifacts.store.is_published(request["hash"]):
            return await self.blob_server.blob_list(link, request)
        return await self._forward_call(request["hash"], BLOB_LIST, request)

    async def fetch_suspect(self, link: Link, request: SuspectChunkRequest) -> Empty:
        """Handles a client's report of a damaged chunk: checks the local copy, or else forwards the report to a holder."""
        if self.artifacts.store.is_published(request["hash"]):
            return await self.blob_server.blob_suspect(link, request)
        return await self._forward_call(request["hash"], BLOB_SUSPECT, request)

    async def _forward_call[Request, Response](
        self, hash: str, method: Method[Request, Response], request: Request
    ) -> Response:
        last_error: QuarterdeckError = Refused("unknown", "no node has this blob")
        for node in await self._responsive_first(self._holders_of_blob(hash)):
            try:
                holder_link = await self.context.link_to(node)
                return await holder_link.call(method, request, FORWARD_TIMEOUT_S)
            except QuarterdeckError as error:
                logger.debug("forwarding a call to %016x failed: %s", node, type(error).__name__)
                last_error = error
        raise last_error

    async def fetch(self, link: Link, request: BlobRequest) -> AsyncGenerator[bytes]:
        """Streams a file's content to a client, from the local copy or else by relaying it from another node.

        A relayed download runs at the client's speed.
        """
        if self.artifacts.store.is_published(request["hash"]):
            async for piece in self.blob_server.blob(link, request):
                yield piece
            return

        last_error: QuarterdeckError = Refused("unknown", "no node has this blob")
        for node in await self._responsive_first(self._holders_of_blob(request["hash"])):
            has_sent_data = False
            try:
                holder_link = await self.context.link_to(node)
                items = holder_link.stream(BLOB, request)
                async with contextlib.aclosing(items):
                    async for piece in items:
                        has_sent_data = True
                        yield piece
                self.counters["passed_on"] += 1
                return
            except QuarterdeckError as error:
                logger.debug("forwarding a blob from %016x failed: %s", node, type(error).__name__)
                # The next holder would repeat the bytes that the client already has.
                if has_sent_data:
                    raise
                last_error = error
        raise last_error

    async def _responsive_first(self, holders: list[int]) -> list[int]:
        """Returns `holders` with the first to respond to a probe moved to the front.

        This keeps a frozen holder or a broken link from stalling a download. Raises Unreachable if none responds.
        """

        async def probe(node: int) -> int:
            await self.context.probe(node)
            return node

        if not holders:
            return []
        probes = [partial(probe, node) for node in holders]
        try:
            first = await first_success(probes, head_start_s=HOLDER_HEAD_START_S, dispose=lambda node: None)
        except AllFailed as error:
            names = some_names([self.context.node_name(node) for node in holders])
            raise Unreachable(f"no node with a copy responds: {names}") from error
        return [first, *(node for node in holders if node != first)]

    def _holders_of_blob(self, hash: str) -> list[int]:
        """Returns the ids of the other live members that hold the blob with this hash."""
        holders: list[int] = []
        for key in self.context.holdings.sorted_keys():
            item = self.context.holdings.current(key)
            if key[0] == "artifact" and item is not None and item.hash == hash:
                holders += [node for node in self._other_holders(key) if node not in holders]
        return holders

    def _other_holders(self, key: Key) -> list[int]:
        return [node for node in self.context.holdings.live_holders(key) if node != self.context.node_id]

    # --- list of holders

    async def chains(self) -> list[Row]:
        """Returns the rows of `qd chains`, one for each chain or artifact.

        In each row, `holders` lists the live nodes with a copy, and `held` counts those that aren't draining. Polls the
        live nodes for their downloads in progress, with a timeout of one second.
        """
        members = self.context.members()
        others = [node for node, member in members.items() if node != self.context.node_id and member.live]
        others = others[:MEMBERS_POLLED_MAX]
        status = {self.context.node_id: self._own_status()}
        responses = await asyncio.gather(*map(self._request_status, others))
        status.update(zip(others, responses, strict=True))
        return [self._row(key, members, status) for key in self._known_keys()]

    def _known_keys(self) -> list[Key]:
        keys = set(self.context.holdings.sorted_keys())
        keys |= {("artifact", entry.name) for entry in self.artifacts.store.entries()}
        return sorted(keys, key=lambda key: (key[1], key[0]))

    def _row(self, key: Key, members: Mapping[int, HolderCandidate], status: Mapping[int, CopyStatus]) -> Row:
        """Returns the `qd chains` row of one chain or artifact.

        `status` has each node's downloads (pulls), cooldowns and refused copies. In the row, `held` counts the replicas
        on live nodes that aren't draining. If there are too few, `held_back` is the reason why none can be added, if
        any. `stabilising_ms` is the time until the engine may next add or delete a replica.
        """
        kind, name = key
        desired, size, hash = self._item_details(key)
        holders = self.context.holdings.live_holders(key)
        active_holders = [node for node in holders if node not in members or not members[node].draining]
        leader = self.context.holdings.leader(key)
        pulls = self._pull_rows(key, status)

        held_back = None
        next_copy_ms = 0
        if desired is not None and len(active_holders) < desired:
            refusals = (each.refused[name] for each in status.values() if name in each.refused)
            held_back = next(refusals, None) or placement_obstacle(members.values(), holders)
            if not held_back and not pulls:
                # Nothing prevents a new replica, so the engine may be waiting for an unreachable node to return.
                next_copy_ms = self._next_copy_ms(key)

        return {
            "name": name,
            "kind": kind,
            "mesh": self.context.mesh,
            "held": len(active_holders),
            "desired": desired,
            "leader": None if leader is None else self.context.node_name(leader),
            "holders": [self.context.node_name(node) for node in holders],
            "size": size,
            "hash": hash,
            "held_back": held_back,
            "stabilising_ms": max(next_copy_ms, *(each.settling.get(name, 0) for each in status.values())),
            "pulls": pulls,
        }

    def _item_details(self, key: Key) -> tuple[int | None, int | None, str | None]:
        """Returns (replica count, size, hash) of a chain or artifact, with None for unknown values."""
        item = self.context.holdings.current(key)
        if item is not None:
            return self.context.holdings.replica_count(key), item.size, item.hash or None

        # No node has a complete copy, but an unfinished or damaged local copy still has its entry.
        kind, name = key
        entry = self.artifacts.store.entry(name) if kind == "artifact" else None
        if entry is None:
            return None, None, None
        return entry.replicas, entry.size, entry.hash

    def _pull_rows(self, key: Key, status: Mapping[int, CopyStatus]) -> list[Row]:
        """Returns the progress of each node that is downloading the item."""
        rows: list[Row] = []
        for node, copy_status in sorted(status.items()):
            for pull in copy_status.pulls:
                if (pull.kind, pull.name) == key:
                    rows.append(
                        {"node": self.context.node_name(node), "done": pull.done, "total": pull.total}
                    )
        return rows

    def _next_copy_ms(self, key: Key) -> int:
        """Returns the time until a replica on an unreachable node is replaced by a new one; 0 if there is none.

        The delay gives the node a chance to return.
        """
        holdings = self.context.holdings
        now_ms = int(self.context.clock() * 1000)
        waits = []
        for node in holdings.missing_holders(key):
            left_ms = self.context.uncounted_in_ms(node)
            waits.append(holdings.expires_in_ms(node, now_ms) if left_ms is None else left_ms)
        return min(waits, default=0)

    async def pulls(self, link: Link, request: Empty) -> CopyStatus:
        return self._own_status()

    def _own_status(self) -> CopyStatus:
        """Returns this node's downloads in progress, delayed replica actions, and artifacts that can't be copied."""
        pulls = tuple(
            PullProgress(pull.kind, pull.name, pull.done, pull.total) for pull in self.replica_actions.pulls()
        )

        delays_ms = {}
        for _, name in self._known_keys():
            delay_ms = self.context.stabilising_ms(name)
            if delay_ms:
                delays_ms[name] = delay_ms

        refusals = {}
        for entry in self.artifacts.store.entries():
            key: Key = ("artifact", entry.name)
            holders = self.context.holdings.live_holders(key)
            wanted = self.context.holdings.replica_count(key) or 0
            if self.context.node_id in holders and len(holders) < wanted:
                reason = self.artifacts.refusal_reason(entry)
                if reason:
                    refusals[entry.name] = reason
        return CopyStatus(pulls, delays_ms, refusals)

    async def _request_status(self, node: int) -> CopyStatus:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                link = await self.context.link_to(node)
                return await link.call(PULLS, Empty(), REQUEST_TIMEOUT_S)
        except (QuarterdeckError, TimeoutError) as error:
            logger.debug("no download status from %016x: %s", node, type(error).__name__)
            return CopyStatus()
