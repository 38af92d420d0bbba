"""The client side of an artifact upload: serves a local file, which the receiving node downloads like a blob."""

import errno
import os
from collections.abc import AsyncGenerator, Callable, Mapping
from pathlib import Path

from agent.protocol.api.artifacts import (
    OFFER,
    OFFER_LIST,
    OFFER_SUSPECT,
    BlobRequest,
    ChunkListRequest,
    ChunkListResponse,
    SuspectChunkRequest,
)
from agent.protocol.ops.exec_args import SIZE_MAX_BYTES
from agent.storage.blob_server import LIST_PAGE_BYTES, PIECE_BYTES
from agent.storage.chunks import CHUNK_BYTES, HASH_BYTES, ChunkHasher, list_digest
from agent.system.files.disk_threads import run_on_disk
from discovery.errors import LocalError, Refused, RemoteError
from discovery.links import Handler, Link
from discovery.rpc import Empty


class UploadSource:
    """An open local file that is being uploaded. Call `compute_hash` before the upload, and `close` after it.

    If the file changes meanwhile, the receiving node detects that its chunks no longer match.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            if path.is_dir():
                raise IsADirectoryError(errno.EISDIR, "Is a directory")
            self._handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            self.size = os.fstat(self._handle).st_size
        except OSError as error:
            raise LocalError(f"{path}: {error.strerror}; specify a readable file") from error
        self._hasher = ChunkHasher()

    @property
    def hash(self) -> str:
        return self._hasher.hash

    @property
    def list_digest(self) -> str:
        return list_digest(self._hasher.list)

    def compute_hash(self, progress: Callable[[int], None] = lambda done: None) -> None:
        """Hashes the whole file, calling `progress(bytes)` along the way.

        Does blocking I/O. Raises LocalError if the file can't be read.
        """
        self._hasher = ChunkHasher()
        try:
            while chunk := self._read_chunk(self._hasher.size):
                self._hasher.add(chunk)
                progress(self._hasher.size)
        except OSError as error:
            raise LocalError(f"{self.path}: {error.strerror}; check the disk") from error
        self.size = self._hasher.size

    def methods(self) -> Mapping[str, Handler]:
        """Returns the RPC handlers through which the receiving node reads the file from this client."""
        return {
            **OFFER.serve(self._offer),
            **OFFER_LIST.serve(self._offer_list),
            **OFFER_SUSPECT.serve(self._offer_suspect),
        }

    def close(self) -> None:
        os.close(self._handle)

    def _read_chunk(self, offset: int) -> bytes:
        chunk = b""
        # A read may return fewer bytes than requested, but only the last chunk may be short.
        while len(chunk) < CHUNK_BYTES:
            more = os.pread(self._handle, CHUNK_BYTES - len(chunk), offset + len(chunk))
            if not more:
                break
            chunk += more
        return chunk

    async def _offer_list(self, link: Link, request: ChunkListRequest) -> ChunkListResponse:
        self._check_hash(request["hash"])
        start = _in_range("from", request.get("from", 0)) * HASH_BYTES
        return {"size": self.size, "list": self._hasher.list[start : start + LIST_PAGE_BYTES]}

    async def _offer(self, link: Link, request: BlobRequest) -> AsyncGenerator[bytes]:
        self._check_hash(request["hash"])
        offset = _in_range("offset", request.get("offset", 0))
        length = _in_range("length", request.get("length", 0))
        end = min(self.size, offset + length)
        while offset < end:
            try:
                data = await run_on_disk(os.pread, self._handle, min(CHUNK_BYTES, end - offset), offset)
            except OSError as error:
                raise Refused("disk", f"{self.path.name}: {error.strerror}") from error
            if not data:
                return
            for start in range(0, len(data), PIECE_BYTES):
                yield data[start : start + PIECE_BYTES]
            offset += len(data)

    async def _offer_suspect(self, link: Link, request: SuspectChunkRequest) -> Empty:
        return {}

    def _check_hash(self, hash: str) -> None:
        if hash != self.hash:
            raise Refused("unknown", "the file has changed; start again")


def _in_range(key: str, value: int) -> int:
    if not 0 <= value <= SIZE_MAX_BYTES:
        raise RemoteError(f"{key}: expected a number")
    return value
