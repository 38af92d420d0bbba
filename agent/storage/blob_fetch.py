"""Blob download: fetches ranges from any holder, verifies each chunk, and resumes wherever it stopped.

It uses a stream of the link instead of a separate SFTP session, for three reasons. Either end may have dialled a link,
but SSH lets only the dialling end open a session, so nothing could be pulled from a holder that can't be dialled. The
link does not notice an SFTP session: it would close as idle in the middle of a transfer, and none of its limits would
apply. And SFTP is slower: for 128 MiB over loopback (asyncssh 2.24, same ciphers) it took 1.2 to 2 times as long as
this stream. The useful features of SFTP exist here too: reads by range that can resume, read-only, and only of
published blobs by their hash.

A download needs the memory of one chunk and one window of the link, whatever its size.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

import msgspec

from agent.protocol.api.artifacts import (
    BLOB_METHODS,
    BlobMethods,
    BlobRequest,
    ChunkListRequest,
    SuspectChunkRequest,
)
from agent.protocol.ops.exec_args import SIZE_MAX_BYTES
from agent.storage.chunks import HASH_BYTES, check_list, chunk_count, chunk_length
from agent.storage.partial_file import BadChunk, PartialFile
from agent.system.files.disk_threads import run_on_disk
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.links import Link

logger = logging.getLogger(__name__)

LIST_TIMEOUT_S = 10.0
SUSPECT_TIMEOUT_S = 1.0
STALL_TIMEOUT_S = 15.0
"""Time without data after which another source is tried."""
BUSY_RETRY_S = 0.5
BUSY_RETRIES_MAX = 40
"""Maximum number of retries after a source refuses because it has too many readers."""
FAILED_ROUNDS_MAX = 2
"""Rounds through all sources without a new chunk before the download fails."""


class BlobSource(Protocol):
    """A peer from which a blob can be downloaded: another holder, or an uploading client."""

    @property
    def name(self) -> str: ...

    async def chunk_list(self, hash: str, size: int) -> bytes:
        """Returns the hashes of the blob's chunks, not yet verified."""

    def read(self, hash: str, offset: int, length: int) -> AsyncGenerator[bytes]:
        """Yields a range of the blob in pieces of any size. The caller verifies them."""

    async def suspect(self, hash: str, index: int) -> None:
        """Reports to the source that a chunk of its copy arrived damaged."""


@dataclass
class LinkSource:
    """A source from which a file's content is downloaded over an RPC connection."""

    name: str
    link: Callable[[], Awaitable[Link]]
    """Returns the link, and dials if necessary."""
    methods: BlobMethods = BLOB_METHODS

    async def chunk_list(self, hash: str, size: int) -> bytes:
        link = await self.link()
        hashes = bytearray()
        while len(hashes) < chunk_count(size) * HASH_BYTES:
            request: ChunkListRequest = {"hash": hash, "from": len(hashes) // HASH_BYTES}
            response = await link.call(self.methods.list_chunks, request, LIST_TIMEOUT_S)
            part = response.get("list")
            if not isinstance(part, bytes) or not part or len(part) % HASH_BYTES:
                raise RemoteError(f"{self.name}: its list of chunks is invalid")
            hashes += part
        return bytes(hashes)

    async def read(self, hash: str, offset: int, length: int) -> AsyncGenerator[bytes]:
        link = await self.link()
        items = link.stream(self.methods.read, BlobRequest(hash=hash, offset=offset, length=length))
        async with contextlib.aclosing(items):
            async for item in items:
                yield item

    async def suspect(self, hash: str, index: int) -> None:
        link = await self.link()
        await link.call(self.methods.suspect, SuspectChunkRequest(hash=hash, chunk=index), LIST_TIMEOUT_S)


class WantedBlob(msgspec.Struct, frozen=True):
    """Identifies a blob to download. `list` is the digest of its chunk hashes that the uploader signed, if any."""

    hash: str
    size: int
    list: str | None


class SourceStalled(Unreachable):
    """Raised when a source stops sending in the middle of a download."""


class LocalDiskRefusal(Refused):
    """Raised when the local disk can't store a chunk, so trying another source would not help."""


type OnBadChunk = Callable[[str, int], None]
"""Called with (source name, chunk index) when a source sends a damaged chunk."""


async def fetch(
    blob: WantedBlob,
    sources: Sequence[BlobSource],
    open_part: Callable[[bytes], PartialFile],
    *,
    progress: Callable[[int], None] = lambda done: None,
    on_bad: OnBadChunk = lambda source, chunk: None,
    stall_s: float = STALL_TIMEOUT_S,
) -> PartialFile:
    """Downloads a blob from the first source that can send it, and returns the open file, which the caller closes.

    `open_part(hashes)` creates the partial file. `progress(bytes)` is called with the verified size. After an error,
    the verified chunks stay on disk.

    Raises Refused `disk_full` or `disk` for a local disk error, `corrupt` if no source has an intact copy, and
    otherwise the last source's error.
    """
    if not sources:
        raise Unreachable("no node has it")
    if not 0 <= blob.size <= SIZE_MAX_BYTES:
        raise RemoteError(f"an artifact can't have {blob.size} bytes")

    wrong_lists: set[bytes] = set()
    while True:
        hashes = await _fetch_list(blob, sources, wrong_lists)
        part = await run_on_disk(open_part, hashes)
        try:
            await run_on_disk(part.open)
            progress(part.verified)
            await _fetch_chunks(part, sources, progress, on_bad, stall_s)
            # Without a signed digest, a wrong chunk list shows only in the hash of the complete file.
            if blob.list is None and not part.intact:
                logger.debug("blob %.12s: wrong chunk list, trying another", blob.hash)
                wrong_lists.add(hashes)
                part.close()
                continue
            return part
        except BaseException:
            part.close()
            raise


async def _fetch_list(blob: WantedBlob, sources: Sequence[BlobSource], wrong_lists: set[bytes]) -> bytes:
    """Downloads a blob's list of chunk hashes from the first source that has a valid one.

    Lists in `wrong_lists`, which turned out to describe different content, are skipped.
    """
    if blob.size == 0:
        return b""
    last_error: QuarterdeckError = Unreachable("no node has it")
    for source in sources:
        try:
            hashes = await source.chunk_list(blob.hash, blob.size)
            check_list(hashes, blob.size, blob.list)
        except QuarterdeckError as error:
            logger.debug("no valid chunk list from %s: %s", source.name, type(error).__name__)
            last_error = error
            continue
        if hashes not in wrong_lists:
            return hashes
        last_error = Refused("corrupt", f"{source.name}: its list of chunks belongs to another artifact")
    raise last_error


async def _fetch_chunks(
    part: PartialFile,
    sources: Sequence[BlobSource],
    progress: Callable[[int], None],
    on_bad: OnBadChunk,
    stall_s: float,
) -> None:
    """Downloads the missing chunks of `part` in order, rotating to the next source after each failure.

    Gives up after FAILED_ROUNDS_MAX passes over the sources without a new chunk. It then raises Refused `corrupt` if
    every source sent a damaged chunk, and otherwise the last error. `on_bad` is called for each damaged chunk.
    """
    failures = 0  # Failed attempts since the last new chunk.
    attempt = 0  # Never reset, so that it rotates through the sources.
    busy_retries = 0
    corrupt_sources: set[str] = set()  # The sources whose copy of the next missing chunk is damaged.
    last_error: QuarterdeckError = Unreachable("no node has it")
    while not part.complete:
        if await _reuse_local_chunks(part):
            progress(part.verified)
            failures = 0
            corrupt_sources = set()
            continue
        if failures >= FAILED_ROUNDS_MAX * len(sources):
            _raise_if_all_corrupt(part, sources, corrupt_sources)
            raise last_error

        source = sources[attempt % len(sources)]
        verified_before = part.verified
        try:
            await _read_chunks(source, part, progress, stall_s)
        except BadChunk as error:
            logger.debug("chunk %s from %s is damaged", error.index, source.name)
            if part.verified != verified_before:
                corrupt_sources.clear()  # They failed at an earlier chunk.
            corrupt_sources.add(source.name)
            on_bad(source.name, error.index)
            last_error = RemoteError(f"{source.name}: {error}")
            with log_and_ignore(logger, "reporting a damaged chunk", QuarterdeckError, TimeoutError):
                async with asyncio.timeout(SUSPECT_TIMEOUT_S):
                    await source.suspect(part.hash, error.index)
        except LocalDiskRefusal:
            raise  # Another source wouldn't help.
        except Refused as error:
            logger.debug("download refused by %s: %s", source.name, error.code)
            last_error = error
            if error.code == "busy" and busy_retries < BUSY_RETRIES_MAX:
                busy_retries += 1
                # Offsets the increment below, because a busy source hasn't failed.
                failures -= 1
                await asyncio.sleep(BUSY_RETRY_S)
        except QuarterdeckError as error:
            logger.debug("download from %s failed: %s", source.name, type(error).__name__)
            last_error = error

        if part.verified > verified_before:
            failures = 0
        if not part.complete:
            attempt += 1
            failures += 1


def _raise_if_all_corrupt(
    part: PartialFile, sources: Sequence[BlobSource], corrupt_sources: set[str]
) -> None:
    """Raises Refused `corrupt` if every source has sent a damaged copy of the next missing chunk."""
    if len(corrupt_sources) == len({source.name for source in sources}):
        names = ", ".join(sorted(corrupt_sources))
        raise Refused("corrupt", f"chunk {part.next_chunk} is damaged on all nodes that have it ({names})")


async def _reuse_local_chunks(part: PartialFile) -> bool:
    """Appends intact chunks from a quarantined local copy, if there is one. Returns True if any were added."""
    if not part.has_seed:
        return False
    verified_before = part.verified
    await run_on_disk(part.add_seed_chunks)
    return part.verified > verified_before


async def _read_chunks(
    source: BlobSource, part: PartialFile, progress: Callable[[int], None], stall_s: float
) -> None:
    """Reads chunks from one source until all are complete. Raises BadChunk and the errors of the source.

    If a damaged local copy exists, only the next chunk is read, because that copy may have the one after it.
    """
    length = chunk_length(part.size, part.next_chunk) if part.has_seed else part.size - part.verified
    end = part.verified + length
    buffer = bytearray()
    pieces = source.read(part.hash, part.verified, length)
    async with contextlib.aclosing(pieces):
        while part.verified < end:
            needed = chunk_length(part.size, part.next_chunk)
            while len(buffer) < needed:
                try:
                    async with asyncio.timeout(stall_s):
                        buffer += await anext(pieces)
                except StopAsyncIteration:
                    raise RemoteError(
                        f"{source.name}: closed the connection before everything was sent"
                    ) from None
                except TimeoutError:
                    raise SourceStalled(f"{source.name}: sent nothing for {stall_s:g} s") from None
            chunk = bytes(buffer[:needed])
            buffer = buffer[needed:]
            try:
                await run_on_disk(part.add_chunk, chunk)
            except Refused as error:
                raise LocalDiskRefusal(error.code, error.sentence) from error
            progress(part.verified)
