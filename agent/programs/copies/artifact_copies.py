"""Artifact copies of one node: fetches them from other holders, and announces them as they come and go.

Each copy comes with its signed put. A holder that can't show an authorised put is skipped.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from agent.core.api.artifacts import ARTIFACT, Artifact, ArtifactRequest
from agent.core.ops.message import NAMESPACE
from agent.process.system.disk_threads import run_on_disk
from agent.programs.copies.blob_fetch import BlobSource, LinkSource, WantedBlob, fetch
from agent.programs.copies.blobs import ArtifactEntry, BlobStore
from agent.programs.copies.data_context import DataContext
from agent.programs.copies.holdings import Item
from agent.programs.copies.put_op import Put, decode_put
from discovery import sshsig
from discovery.error_log import log_and_continue
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.sshsig import SignerKey

logger = logging.getLogger(__name__)

CALL_TIMEOUT_S = 10.0

CheckPut = Callable[[SignerKey, Put], None]
"""`(signer, put)`: Refused unless the signer's key may put artifacts, or was allowed to at the time of the put."""

Verify = Callable[[bytes, str, str], SignerKey]
"""`(message, signature, namespace)` → the signer, with a `fingerprint`. Refused or RemoteError for an invalid
signature.
"""


class ArtifactCopies:
    """Stores artifacts: the `ReplicaStore` for this kind.

    `changed()` is called when this node's holdings change, `damaged(source, name, chunk)` when a holder sent a damaged
    chunk. `vouch` decides whose puts are accepted. `disbelieve(name, node)` is called when a node shows no authorised
    put.
    """

    def __init__(
        self,
        store: BlobStore,
        context: DataContext,
        *,
        changed: Callable[[], None],
        on_bad_chunk: Callable[[str, str, int], None] = lambda source, name, chunk: None,
        check_put: CheckPut = lambda signer, put: None,
        reject_holding: Callable[[str, int], None] = lambda name, node: None,
        verify: Verify = sshsig.verify,
    ) -> None:
        self.store = store
        self._context = context
        self._changed = changed
        self._on_bad_chunk = on_bad_chunk
        self._check_put = check_put
        self._reject_holding = reject_holding
        self._verify = verify
        self._fetch_locks: dict[str, asyncio.Lock] = {}
        self.counters: Counter[str] = Counter()
        """`bad_put`: a holder showed no valid put; `bad_chunk`: it sent a damaged chunk; `taken_in`: artifacts fetched."""

    # --- ReplicaStore

    def head(self, name: str) -> str | None:
        entry = self.store.entry(name)
        return entry.hash if entry is not None and self.store.has(entry.hash) else None

    def covers(self, name: str, head: str) -> bool:
        return self.head(name) == head

    async def fetch(self, name: str, sources: Sequence[int], progress: Callable[[int, int], None]) -> None:
        """Fetches an artifact from these holders. Refused `disk_full` or `corrupt`; Unreachable if no holder answers.

        The entry of a new artifact with a replica count is saved before its bytes. If this process ends before the
        download does, the next process finds the entry and resumes.
        """
        entry, nodes = await self._latest_put(name, sources)
        if entry.replicas and self.store.entry(name) is None:
            await run_on_disk(self.store.save_entry, entry)
        found = [self._source(node) for node in nodes]
        await self.fetch_entry(entry, found, lambda done: progress(done, entry.size))

    async def drop(self, name: str) -> None:
        """Deletes a copy. Its removal is announced before its bytes are deleted."""
        if self._context.own_holdings.remove("artifact", name):
            self._changed()
        await run_on_disk(self.store.delete_entry, name)

    # --- fetching

    async def fetch_entry(
        self,
        entry: ArtifactEntry,
        sources: Sequence[BlobSource],
        progress: Callable[[int], None] = lambda done: None,
    ) -> None:
        """Fetches the bytes of an entry and holds the artifact from then on. Only one download per hash runs at a time."""
        lock = self._fetch_locks.setdefault(entry.hash, asyncio.Lock())
        store = self.store
        try:
            async with lock:
                if not store.has(entry.hash):
                    part = await fetch(
                        WantedBlob(entry.hash, entry.size, entry.list),
                        sources,
                        lambda hashes: store.partial_file(entry.hash, entry.size, hashes),
                        progress=progress,
                        on_bad=lambda source, chunk: self._report_bad_chunk(source, entry.name, chunk),
                    )
                    try:
                        await run_on_disk(store.add_blob, part)
                    except RemoteError as error:
                        await run_on_disk(part.discard)
                        raise Refused("corrupt", f"{entry.name}: {error}") from error
                    finally:
                        part.close()
                await run_on_disk(store.save_entry, entry)
        finally:
            if not lock.locked():
                self._fetch_locks.pop(entry.hash, None)
        progress(entry.size)
        self.counters["taken_in"] += 1
        self.update_holding(entry.name)

    def update_holding(self, name: str) -> None:
        """Announces the present state of an artifact to the other nodes, if it changed."""
        entry = self.store.entry(name)
        if entry is not None and self.store.has(entry.hash):
            changed = self._context.own_holdings.add(holding_of(entry))
        else:
            changed = self._context.own_holdings.remove("artifact", name)
        if changed:
            self._changed()

    def refresh_entries(self, hash: str) -> None:
        """Withdraws the holdings of all artifacts with this hash, because their bytes are damaged and out of use."""
        for entry in self.store.entries():
            if entry.hash == hash:
                self.update_holding(entry.name)

    async def _latest_put(self, name: str, sources: Iterable[int]) -> tuple[ArtifactEntry, list[int]]:
        """Latest put of an artifact that these holders show, and the holders that have its bytes."""
        puts: list[tuple[ArtifactEntry, int]] = []
        last_error: QuarterdeckError = Unreachable(f"{name}: no node has it")
        for node in sources:
            try:
                link = await self._context.link_to(node)
                response = await link.call(ARTIFACT, ArtifactRequest(name=name), CALL_TIMEOUT_S)
            except QuarterdeckError as error:
                last_error = error
                continue
            try:
                puts.append((self.decode_entry(name, response), node))
            except QuarterdeckError as error:
                last_error = error
                self._reject_holding(name, node)
        if not puts:
            raise last_error
        best = max((entry for entry, _ in puts), key=lambda entry: entry.stamp)
        known = self.store.entry(name)
        if known is not None and known.stamp > best.stamp:
            best = known
        return best, [node for entry, node in puts if entry.hash == best.hash]

    async def check_holders(self, name: str, sources: Iterable[int]) -> None:
        """Has these holders show their puts of an artifact. Holdings without an authorised put are rejected from now
        on.
        """
        with contextlib.suppress(QuarterdeckError):
            await self._latest_put(name, sources)

    def decode_entry(self, name: str, response: Artifact) -> ArtifactEntry:
        """Decodes the entry in a holder's response and checks its signature. RemoteError or Refused if it is invalid."""
        try:
            message = response.get("message")
            signature = response.get("signature")
            if not isinstance(message, bytes) or not isinstance(signature, str):
                raise RemoteError(f"{name}: the signed put is missing")
            signer = self._verify(message, signature, NAMESPACE)
            put = decode_put(message)
            if put.args.name != name or put.message.mesh != self._context.mesh:
                raise RemoteError(f"{name}: the signed put is for another artifact")
            self._check_put(signer, put)
            return ArtifactEntry.of(put, signer.fingerprint, message, signature)
        except QuarterdeckError:
            self.counters["bad_put"] += 1
            raise

    def refusal_reason(self, entry: ArtifactEntry) -> str | None:
        """Reason why no other node copies this entry: its signer is no longer authorised. None if nothing is wrong."""
        try:
            self._check_put(
                self._verify(entry.message, entry.signature, NAMESPACE), decode_put(entry.message)
            )
        except QuarterdeckError as error:
            return f"no other node can take it: {error}"
        return None

    def _source(self, node: int) -> BlobSource:
        return LinkSource(self._context.node_name(node), lambda: self._context.link_to(node))

    def _report_bad_chunk(self, source: str, name: str, chunk: int) -> None:
        self.counters["bad_chunk"] += 1
        with log_and_continue(logger, "reporting a bad chunk"):
            self._on_bad_chunk(source, name, chunk)


def holding_of(entry: ArtifactEntry) -> Item:
    """Item to announce for a stored entry."""
    return Item("artifact", entry.name, entry.hash, entry.size, entry.replicas, entry.at_ms, entry.op_id)
