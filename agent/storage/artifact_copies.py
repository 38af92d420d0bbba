"""Fetches artifacts from other holders, and announces the copies that this node adds or removes.

Each copy comes with its put, the signed op that uploaded it. A holder without an authorised put is skipped.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from agent.protocol.api.artifacts import ARTIFACT, Artifact, ArtifactRequest
from agent.protocol.ops.message import NAMESPACE
from agent.storage.blob_fetch import BlobSource, LinkSource, WantedBlob, fetch
from agent.storage.blobs import ArtifactEntry, BlobStore
from agent.storage.data_context import DataContext
from agent.storage.holdings import Item
from agent.storage.put_op import Put, decode_put
from agent.system.files.disk_threads import run_on_disk
from discovery import sshsig
from discovery.error_log import log_and_continue, log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.sshsig import SignerKey

logger = logging.getLogger(__name__)

CALL_TIMEOUT_S = 10.0

type CheckPut = Callable[[SignerKey, Put], None]
"""Takes (signer, put). Raises Refused unless the key may upload artifacts, or could when it signed the put."""


@dataclass(eq=False)
class ArtifactCopies:
    """Downloads, announces and deletes this node's copies of artifacts (uploaded files). Implements `ReplicaStore`."""

    store: BlobStore
    context: DataContext
    changed: Callable[[], None]
    """Called when this node's holdings change."""
    check_put: CheckPut
    reject_holding: Callable[[str, int], None]
    """Called with (name, node) when a holder can't provide an authorised put."""

    def __post_init__(self) -> None:
        self._fetch_locks: dict[str, asyncio.Lock] = {}
        self.counters: Counter[str] = Counter()
        """Counts invalid puts from holders (`bad_put`), damaged chunks (`bad_chunk`) and fetched artifacts
        (`taken_in`).
        """

    # --- ReplicaStore

    def head(self, name: str) -> str | None:
        entry = self.store.entry(name)
        return entry.hash if entry is not None and self.store.has(entry.hash) else None

    def covers(self, name: str, head: str) -> bool:
        return self.head(name) == head

    async def fetch(self, name: str, sources: Sequence[int], progress: Callable[[int, int], None]) -> None:
        """Downloads an artifact from one of the nodes in `sources`.

        Raises Refused `disk_full` or `corrupt`, or Unreachable if no node responds. For a new artifact with a replica
        count, the metadata is saved before the content, so that the next process can resume an interrupted download.
        """
        entry, nodes = await self._latest_put(name, sources)
        if entry.replicas and self.store.entry(name) is None:
            await run_on_disk(self.store.save_entry, entry)
        blob_sources = [self._source(node) for node in nodes]
        await self.fetch_entry(entry, blob_sources, lambda done: progress(done, entry.size))

    async def drop(self, name: str) -> None:
        """Deletes this node's copy of an artifact, after removing it from the list announced to other nodes."""
        if self.context.own_holdings.remove("artifact", name):
            self.changed()
        await run_on_disk(self.store.delete_entry, name)

    # --- fetching

    async def fetch_entry(
        self,
        entry: ArtifactEntry,
        sources: Sequence[BlobSource],
        progress: Callable[[int], None] = lambda done: None,
    ) -> None:
        """Downloads an artifact's content, saves its metadata (`entry`), and announces the copy to other nodes.

        Downloads of the same content hash run one at a time.
        """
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
        """Announces that this node has added, replaced or lost its copy of an artifact.

        Does nothing if it is unchanged.
        """
        entry = self.store.entry(name)
        if entry is not None and self.store.has(entry.hash):
            item = Item(
                "artifact", entry.name, entry.hash, entry.size, entry.replicas, entry.at_ms, entry.op_id
            )
            changed = self.context.own_holdings.add(item)
        else:
            changed = self.context.own_holdings.remove("artifact", name)
        if changed:
            self.changed()

    async def _latest_put(self, name: str, sources: Iterable[int]) -> tuple[ArtifactEntry, list[int]]:
        """Returns the metadata of an artifact's newest validly signed version, and the nodes in `sources` that have it."""
        puts: list[tuple[ArtifactEntry, int]] = []
        last_error: QuarterdeckError = Unreachable(f"{name}: no node has it")
        for node in sources:
            try:
                link = await self.context.link_to(node)
                response = await link.call(ARTIFACT, ArtifactRequest(name=name), CALL_TIMEOUT_S)
            except QuarterdeckError as error:
                logger.debug("artifact %s: skipping holder %016x: %s", name, node, type(error).__name__)
                last_error = error
                continue
            try:
                puts.append((self.decode_entry(name, response), node))
            except QuarterdeckError as error:
                logger.debug("artifact %s: invalid put from %016x: %s", name, node, type(error).__name__)
                last_error = error
                self.reject_holding(name, node)

        if not puts:
            raise last_error
        latest = max((entry for entry, _ in puts), key=lambda entry: entry.stamp)
        local = self.store.entry(name)
        if local is not None and local.stamp > latest.stamp:
            latest = local
        return latest, [node for entry, node in puts if entry.hash == latest.hash]

    async def check_holders(self, name: str, sources: Iterable[int]) -> None:
        """Fetches an artifact's signed upload op from each node in `sources`, and rejects unauthorised versions."""
        with log_and_ignore(logger, "checking the holders of an artifact", QuarterdeckError):
            await self._latest_put(name, sources)

    def decode_entry(self, name: str, response: Artifact) -> ArtifactEntry:
        """Decodes the artifact metadata in another node's response, and verifies the uploader's signature.

        Raises RemoteError or Refused if the metadata or the signature is invalid.
        """
        try:
            message = response.get("message")
            signature = response.get("signature")
            if not isinstance(message, bytes) or not isinstance(signature, str):
                raise RemoteError(f"{name}: the signed put is missing")
            signer = sshsig.verify(message, signature, NAMESPACE)
            put = decode_put(message)
            if put.args.name != name or put.message.mesh != self.context.mesh:
                raise RemoteError(f"{name}: the signed put is for another artifact")
            self.check_put(signer, put)
            return ArtifactEntry.of(put, signer.fingerprint, message, signature)
        except QuarterdeckError:
            self.counters["bad_put"] += 1
            raise

    def refusal_reason(self, entry: ArtifactEntry) -> str | None:
        """Returns why other nodes would refuse to copy this entry, such as a revoked signer, or None if it is valid."""
        try:
            signer = sshsig.verify(entry.message, entry.signature, NAMESPACE)
            self.check_put(signer, decode_put(entry.message))
        except QuarterdeckError as error:
            return f"no other node can take it: {error}"
        return None

    def _source(self, node: int) -> BlobSource:
        return LinkSource(self.context.node_name(node), lambda: self.context.link_to(node))

    def _report_bad_chunk(self, source: str, name: str, chunk: int) -> None:
        self.counters["bad_chunk"] += 1
        with log_and_continue(logger, "reporting a bad chunk"):
            self.context.emit(
                "artifact.bad_chunk", source=source, reason=f"{name}: chunk {chunk} arrived damaged"
            )
