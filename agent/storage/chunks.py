"""Splits an artifact into chunks and hashes them, so that each chunk can be verified separately.

A chunk is 1 MiB, except that the last one may be shorter. The *chunk list* is the concatenation of the chunks' SHA-256
hashes, and the uploader signs the hash of that list. A downloader can therefore verify a list from any node before
fetching content, and then check each chunk as it arrives.
"""

import hashlib
import re
from collections.abc import Iterable

from discovery.errors import RemoteError

type Bytes = bytes | bytearray | memoryview
CHUNK_BYTES = 2**20
HASH_BYTES = 32

_HASH = re.compile(r"[0-9a-f]{64}")


def is_hash(text: object) -> bool:
    """Returns True if `text` is a SHA-256 as 64 lower-case hex digits, which is also safe as a file name."""
    return isinstance(text, str) and _HASH.fullmatch(text) is not None


def chunk_count(size: int) -> int:
    """Returns the number of chunks of an artifact with `size` bytes."""
    return -(-size // CHUNK_BYTES)


def chunk_length(size: int, index: int) -> int:
    """Returns the length of one chunk of an artifact with `size` bytes."""
    return min(CHUNK_BYTES, size - index * CHUNK_BYTES)


def list_digest(hashes: bytes) -> str:
    """Returns the SHA-256 of a file's list of chunk hashes. The uploader signs this digest."""
    return hashlib.sha256(hashes).hexdigest()


def check_list(hashes: bytes, size: int, digest: str | None) -> None:
    """Raises RemoteError unless a list of chunk hashes matches the artifact's size, and also the signed digest if known."""
    if len(hashes) != HASH_BYTES * chunk_count(size):
        raise RemoteError(f"a list of {len(hashes)} bytes for {chunk_count(size)} chunks")
    if digest is not None and list_digest(hashes) != digest:
        raise RemoteError("not the list of chunks that was signed")


def chunk_matches(hashes: bytes, index: int, data: Bytes) -> bool:
    """Returns True if `data` is the chunk with this index."""
    start = index * HASH_BYTES
    return hashlib.sha256(data).digest() == hashes[start : start + HASH_BYTES]


class ChunkHasher:
    """Computes the hash and the chunk list of an artifact from its chunks."""

    def __init__(self) -> None:
        self._hasher = hashlib.sha256()
        self._list = bytearray()
        self.size = 0

    def add(self, chunk: bytes | memoryview) -> None:
        """Adds the next chunk. Only the last one may be shorter than CHUNK_BYTES."""
        self._hasher.update(chunk)
        self._list += hashlib.sha256(chunk).digest()
        self.size += len(chunk)

    @property
    def hash(self) -> str:
        return self._hasher.hexdigest()

    @property
    def list(self) -> bytes:
        return bytes(self._list)


def hash_chunks(chunks: Iterable[bytes]) -> ChunkHasher:
    """Returns the hash and the chunk list of an artifact."""
    hasher = ChunkHasher()
    for chunk in chunks:
        hasher.add(chunk)
    return hasher
