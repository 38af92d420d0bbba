"""Partially downloaded file: contains only verified chunks, and resumes after any interruption.

The progress is not stored. A resumed file is read and checked against the chunk list again: this takes less time than
the download did, and needs no record that may be wrong after a power cut.
"""

import contextlib
import hashlib
import logging
import os
import threading
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from pathlib import Path

from agent.storage import disk_errors
from agent.storage.chunks import CHUNK_BYTES, chunk_count, chunk_length, chunk_matches
from agent.system.files.disk_threads import running_loop
from agent.system.files.path_calls import release_later
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, RemoteError

logger = logging.getLogger(__name__)


class BadChunk(RemoteError):
    """Raised when a chunk does not match its hash."""

    def __init__(self, index: int) -> None:
        super().__init__(f"chunk {index} is damaged")
        self.index = index


@dataclass(eq=False)
class PartialFile:
    """A file that is downloaded in order, one verified chunk at a time.

    `hashes` has the hash of each chunk. `check_space(n)` raises Refused if the disk has no room for n more bytes. `seed`
    is a damaged copy whose intact chunks can be reused.

    All methods do blocking I/O. `close` may be called from another thread and waits for the chunk that is being written.
    """

    path: Path
    hash: str
    size: int
    hashes: bytes
    _: KW_ONLY
    check_space: Callable[[int], None] = lambda more: None
    seed: Path | None = None

    def __post_init__(self) -> None:
        self.verified = 0
        """Number of verified bytes from the start of the file."""
        self._seed_handle: int | None = None
        self._handle: int | None = None
        self._hasher = hashlib.sha256()
        self._lock = threading.Lock()
        self._closing = False

    @property
    def next_chunk(self) -> int:
        """Index of the first missing chunk."""
        return self.verified // CHUNK_BYTES

    @property
    def complete(self) -> bool:
        return self.verified == self.size

    @property
    def intact(self) -> bool:
        """True if the file is complete and its hash is right."""
        return self.complete and self._hasher.hexdigest() == self.hash

    @property
    def has_seed(self) -> bool:
        """True if a damaged copy of the file exists whose good chunks can be reused."""
        return self._seed_handle is not None

    def open(self) -> None:
        """Opens the file, and keeps the chunks of an earlier download attempt that match their hashes.

        Raises Refused after a disk error, or if the disk lacks space for the remaining chunks.
        """
        with self._lock:
            self._open()
        self.check_space(self.size - self.verified)

    def _open(self) -> None:
        if self._closing:
            return
        try:
            self._handle = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            self._hasher = hashlib.sha256()
            self.verified = 0
            for index in range(chunk_count(self.size)):
                data = os.pread(self._handle, chunk_length(self.size, index), index * CHUNK_BYTES)
                if self._closing or not chunk_matches(self.hashes, index, data):
                    break
                self._hasher.update(data)
                self.verified += len(data)
            os.ftruncate(self._handle, self.verified)
            if self.seed is not None:
                with contextlib.suppress(OSError):
                    self._seed_handle = os.open(self.seed, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise disk_errors.disk_refusal(error, "file that is being copied here") from error

    def add_chunk(self, data: bytes | bytearray) -> None:
        """Appends the next chunk.

        Raises BadChunk if it does not match; the file is then unchanged. Raises Refused after a disk error.
        """
        with self._lock:
            self._add_chunk(data)

    def _add_chunk(self, data: bytes | bytearray) -> None:
        if self._handle is None or self._closing:
            raise LocalError("the part is closed")
        index = self.next_chunk
        if len(data) != chunk_length(self.size, index) or not chunk_matches(self.hashes, index, data):
            raise BadChunk(index)
        self.check_space(len(data))
        view = memoryview(data)
        offset = self.verified
        try:
            while view:
                written = os.pwrite(self._handle, view, offset)
                view = view[written:]
                offset = offset + written
        except OSError as error:
            with log_and_ignore(logger, "truncating a partial download", OSError):
                os.ftruncate(self._handle, self.verified)
            raise disk_errors.disk_refusal(error, "file that is being copied here") from error
        self._hasher.update(data)
        self.verified = offset

    def add_seed_chunks(self) -> None:
        """Appends the next chunks from `seed`, a damaged local copy of the file, until it reaches a bad chunk."""
        with self._lock:
            while self._seed_handle is not None and not self.complete:
                index = self.next_chunk
                try:
                    data = os.pread(self._seed_handle, chunk_length(self.size, index), index * CHUNK_BYTES)
                    self._add_chunk(data)
                except OSError, BadChunk:
                    return

    def finish(self) -> None:
        """Writes a complete file durably to the disk. Raises RemoteError if its hash is wrong."""
        if self._handle is None or not self.intact:
            raise RemoteError(
                "the complete file differs from the signed one, although every chunk matches the list"
            )
        try:
            os.fsync(self._handle)
        except OSError as error:
            raise disk_errors.disk_refusal(error, "file that is being copied here") from error
        self.close()

    def close(self) -> None:
        """Closes the file without deleting it. When called on the event loop, doesn't wait for a write in progress."""
        self._closing = True
        if self._lock.acquire(blocking=running_loop() is None):
            try:
                for handle in (self._handle, self._seed_handle):
                    if handle is not None:
                        os.close(handle)
                self._handle = self._seed_handle = None
            finally:
                self._lock.release()
        else:
            release_later(self.close)

    def discard(self) -> None:
        """Closes the file and deletes it."""
        self.close()
        self.path.unlink(missing_ok=True)
