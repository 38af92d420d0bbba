"""Serves ranges of this node's blobs by hash, to other nodes and to clients.

A hash is 64 hex digits and names a complete blob that belongs to a named artifact. Every other request is refused as
`unknown`, so no path can be reached and nothing can be listed. The server writes nothing. Each reader costs the memory
of one chunk and of its link's window.
"""

import contextlib
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping

import msgspec

from agent.protocol.api.artifacts import (
    BLOB,
    BLOB_LIST,
    BLOB_SUSPECT,
    BlobRequest,
    ChunkListRequest,
    ChunkListResponse,
    SuspectChunkRequest,
)
from agent.protocol.ops.exec_args import SIZE_MAX_BYTES
from agent.storage.blobs import BlobStore
from agent.storage.chunks import CHUNK_BYTES, HASH_BYTES, is_hash
from agent.system.files.disk_threads import run_on_disk
from discovery.errors import Refused, RemoteError
from discovery.links import Handler, Link, Login
from discovery.rpc import Empty

logger = logging.getLogger(__name__)

PIECE_BYTES = 32 * 2**10
"""Bytes per frame. Another call on the same link waits for one frame at most."""
LIST_PAGE_BYTES = 8192 * HASH_BYTES


class ServingLimits(msgspec.Struct, frozen=True):
    """Limits on concurrent readers of this node's blobs."""

    max_streams: int = 32
    max_streams_per_login: int = 4


class BlobServer:
    """Serves the methods `blob`, `blob_list` and `blob_suspect`.

    `suspect(hash, chunk)` is called to verify the local copy when a reader reports a damaged chunk.
    """

    def __init__(
        self,
        store: BlobStore,
        *,
        suspect: Callable[[str, int], None] = lambda hash, chunk: None,
        limits: ServingLimits | None = None,
    ) -> None:
        self._store = store
        self._suspect = suspect
        self._limits = limits or ServingLimits()
        self._readers: Counter[str] = Counter()
        self.counters: Counter[str] = Counter()
        """Refusals by code as `blob_CODE` (`login`, `unknown`, `malformed`, `busy`), and `blob_bytes` that were sent."""

    def methods(self) -> Mapping[str, Handler]:
        return {
            **BLOB.serve(self.blob),
            **BLOB_LIST.serve(self.blob_list),
            **BLOB_SUSPECT.serve(self.blob_suspect),
        }

    async def blob_list(self, link: Link, request: ChunkListRequest) -> ChunkListResponse:
        """Returns the chunk hashes from the requested chunk on, as many as fit into one response."""
        hash = self._published_hash(request["hash"])
        first = self._in_range("from", request.get("from", 0))
        hashes = await run_on_disk(self._store.chunk_list, hash)
        start = first * HASH_BYTES
        return {"size": self._store.size(hash), "list": hashes[start : start + LIST_PAGE_BYTES]}

    async def blob(self, link: Link, request: BlobRequest) -> AsyncGenerator[bytes]:
        """Streams the requested byte range of a blob, in pieces of at most PIECE_BYTES."""
        hash = self._published_hash(request["hash"])
        offset = self._in_range("offset", request.get("offset", 0))
        end = offset + self._in_range("length", request.get("length", SIZE_MAX_BYTES))
        with self._reader_slot(link.login):
            while offset < end:
                data = await run_on_disk(self._store.read, hash, offset, min(CHUNK_BYTES, end - offset))
                if not data:
                    return
                for start in range(0, len(data), PIECE_BYTES):
                    piece = data[start : start + PIECE_BYTES]
                    yield piece
                    self.counters["blob_bytes"] += len(piece)
                offset += len(data)

    async def blob_suspect(self, link: Link, request: SuspectChunkRequest) -> Empty:
        """Checks this node's copy of a chunk that a reader received damaged."""
        hash = self._published_hash(request["hash"])
        self._suspect(hash, self._in_range("chunk", request.get("chunk", 0)))
        return {}

    def _published_hash(self, hash: str) -> str:
        if not is_hash(hash) or not self._store.is_published(hash):
            raise self._count_refusal("unknown", "this node doesn't have this blob")
        return hash

    def _in_range(self, key: str, value: int) -> int:
        if not 0 <= value <= SIZE_MAX_BYTES:
            self.counters["blob_malformed"] += 1
            raise RemoteError(f"{key}: expected a number of at most {SIZE_MAX_BYTES}")
        return value

    @contextlib.contextmanager
    def _reader_slot(self, login: Login) -> Iterator[None]:
        """Counts a download against the limits on concurrent readers, in total and per login, during the `with` block.

        Raises Refused `busy` if a limit has been reached.
        """
        fingerprint = login.fingerprint
        limits = self._limits
        if (
            self._readers.total() >= limits.max_streams
            or self._readers[fingerprint] >= limits.max_streams_per_login
        ):
            raise self._count_refusal(
                "busy", f"{self._readers.total()} blobs are already being read here; try again"
            )

        self._readers[fingerprint] += 1
        try:
            yield
        finally:
            self._readers[fingerprint] -= 1
            if not self._readers[fingerprint]:
                del self._readers[fingerprint]

    def _count_refusal(self, code: str, sentence: str) -> Refused:
        logger.debug("blob request refused: %s", code)
        self.counters[f"blob_{code}"] += 1
        return Refused(code, sentence)
