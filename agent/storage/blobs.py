"""Stores artifacts on disk: their content (blobs) by SHA-256, and their signed upload ops (puts) by name.

    blobs/HASH          complete and verified, synced to disk before it got this name
    lists/HASH          the hashes of its chunks
    parts/HASH.part     partly downloaded: verified chunks from its start, kept after a crash or with a full disk
    names/NAME.json     the put of that name: the signed bytes, and their decoded fields
    quarantine/HASH     damaged: its good chunks are reused for the repair, then it is deleted

A blob without a name can't be used and is deleted. All methods block; code on an event loop uses a thread for data
larger than a chunk.
"""

import logging
import os
import threading
from collections import Counter
from pathlib import Path

import msgspec

from agent.storage import disk_errors
from agent.storage.chunks import (
    CHUNK_BYTES,
    chunk_count,
    chunk_length,
    chunk_matches,
    hash_chunks,
    is_hash,
    list_digest,
)
from agent.storage.partial_file import PartialFile
from agent.storage.put_op import Put, decode_put
from agent.system.clocks.steady_clock import retention
from agent.system.files.small_files import TEMPORARY_SUFFIX, sync_folder, write_file
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError, Refused, RemoteError
from discovery.time_units import DAY_S

logger = logging.getLogger(__name__)

RESERVE_BYTES = 256 * 2**20
"""Disk space that artifacts leave free for everything else on this host."""

ABANDONED_S = 7 * DAY_S


class ArtifactEntry(msgspec.Struct, frozen=True, kw_only=True):
    """Metadata of an artifact, from its signed upload op. `put_by` is the fingerprint of the key that signed `message`."""

    name: str
    hash: str
    list: str
    size: int
    replicas: int
    put_by: str
    at_ms: int
    op_id: str
    message: bytes
    signature: str

    @property
    def stamp(self) -> tuple[int, str]:
        """Sort key for entries with the same name. The entry with the greatest stamp is the current version."""
        return self.at_ms, self.op_id

    @classmethod
    def of(cls, put: Put, put_by: str, message: bytes, signature: str) -> ArtifactEntry:
        args = put.args
        return cls(
            name=args.name,
            hash=args.hash,
            list=args.list,
            size=args.size,
            replicas=args.replicas,
            put_by=put_by,
            at_ms=put.message.issued_at_ms,
            op_id=put.message.op_id,
            message=message,
            signature=signature,
        )


class BlobStore:
    """Stores artifacts in the folder `folder`. `reserve_bytes` of the disk stay free."""

    def __init__(self, folder: Path, reserve_bytes: int = RESERVE_BYTES) -> None:
        self.folder = folder
        self.reserve_bytes = reserve_bytes
        self.counters: Counter[str] = Counter()
        """Counts entries (`kept`, `dropped`, `bad_entry`), files (`stray`, `quarantined`, `mended`) and `bad_chunk`."""
        self.unreadable_names: set[str] = set()
        """Names of the artifacts whose metadata is in the quarantine."""
        self.unnamed_blobs: set[str] = set()
        """Hashes of the blobs that were in the quarantine at the start, and belonged to no artifact."""
        self._entries: dict[str, ArtifactEntry] = {}
        self._sizes: dict[str, int] = {}
        """Size of each complete blob by hash."""
        self._names_lock = threading.Lock()
        """Lock for changes of names, because two threads may save the same entry at the same moment."""

    def load(self) -> BlobStore:
        """Reads the folder and returns the store, which is empty until then.

        Raises LocalError if the folder can't be used.
        """
        try:
            for kind in ("blobs", "lists", "parts", "names", "quarantine"):
                (self.folder / kind).mkdir(parents=True, exist_ok=True, mode=0o700)
            self._load()
        except OSError as error:
            raise LocalError(
                f"artifacts {self.folder}: {error.strerror or error}; use a writable disk"
            ) from error
        return self

    def _load(self) -> None:
        for folder in ("names", "lists"):
            for leftover in (self.folder / folder).glob(f"*{TEMPORARY_SUFFIX}"):
                leftover.unlink(missing_ok=True)
        for path in sorted((self.folder / "names").glob("*.json")):
            try:
                entry = msgspec.json.decode(path.read_bytes(), type=ArtifactEntry)
                put = decode_put(entry.message)
                signed_entry = ArtifactEntry.of(put, entry.put_by, entry.message, entry.signature)
                if path.stem != entry.name or signed_entry != entry:
                    raise RemoteError("its content differs from what was signed")
                self._entries[entry.name] = entry
            except (ValueError, OSError, QuarterdeckError) as error:
                logger.debug("quarantining the entry %s: %s", path.name, type(error).__name__)
                self.counters["bad_entry"] += 1
                path.replace(self.folder / "quarantine" / path.name)
        self.unreadable_names = {path.stem for path in self.folder.glob("quarantine/*.json")}

        for path in (self.folder / "blobs").iterdir():
            if is_hash(path.name):
                self._sizes[path.name] = path.stat().st_size
        for entry in list(self._entries.values()):
            if self._sizes.get(entry.hash, entry.size) != entry.size:
                self.quarantine(entry.hash)
        self._clear_unnamed()
        quarantined = {path.name for path in self.folder.glob("quarantine/*") if is_hash(path.name)}
        self.unnamed_blobs = quarantined - {entry.hash for entry in self._entries.values()}

    # --- names

    def entry(self, name: str) -> ArtifactEntry | None:
        return self._entries.get(name)

    def entries(self) -> list[ArtifactEntry]:
        return list(self._entries.values())

    def complete_entries(self) -> list[ArtifactEntry]:
        """Returns the metadata of the artifacts whose content is completely stored on this node."""
        return [entry for entry in self._entries.values() if entry.hash in self._sizes]

    def save_entry(self, entry: ArtifactEntry) -> None:
        """Saves an artifact's metadata durably, unless the stored version is at least as new.

        Raises Refused after a disk error.
        """
        with self._names_lock:
            previous = self._entries.get(entry.name)
            if previous is not None and previous.stamp >= entry.stamp:
                return
            try:
                write_file(self._name_file(entry.name), msgspec.json.encode(entry), durable=True)
            except OSError as error:
                raise disk_errors.disk_refusal(error, f"artifact {entry.name}") from error
            self._entries[entry.name] = entry
            self.counters["kept"] += 1
            self.unreadable_names.discard(entry.name)
            self.unnamed_blobs.discard(entry.hash)
            with log_and_ignore(logger, "deleting a damaged entry", OSError):
                (self.folder / "quarantine" / f"{entry.name}.json").unlink(missing_ok=True)
            if previous is not None and previous.hash != entry.hash:
                self._delete_if_unnamed(previous.hash)

    def delete_entry(self, name: str) -> None:
        """Deletes an artifact's metadata, and also its content unless another artifact has the same content.

        Raises Refused after a disk error.
        """
        with self._names_lock:
            entry = self._entries.get(name)
            if entry is None:
                return
            try:
                self._name_file(name).unlink(missing_ok=True)
                sync_folder(self.folder / "names")
            except OSError as error:
                raise disk_errors.disk_refusal(error, f"artifact {name}") from error
            del self._entries[name]
            self.counters["dropped"] += 1
            self._delete_if_unnamed(entry.hash)

    # --- bytes

    def has(self, hash: str) -> bool:
        """Returns True if the blob is complete on this node."""
        return hash in self._sizes

    def is_published(self, hash: str) -> bool:
        """Returns True if other nodes may read the blob: it is complete, and belongs to a stored artifact."""
        return hash in self._sizes and any(entry.hash == hash for entry in self._entries.values())

    def size(self, hash: str) -> int:
        return self._sizes[hash]

    def chunk_list(self, hash: str) -> bytes:
        """Returns the concatenated hashes of a blob's chunks, as stored on disk and without verifying them.

        The receiver must compare them with the digest that the uploader signed. Raises Refused `unknown` if the blob is
        not stored here, or `disk` if the hashes can't be read.
        """
        if hash not in self._sizes:
            raise Refused("unknown", "this node doesn't have this blob")
        try:
            return (self.folder / "lists" / hash).read_bytes()
        except OSError as error:
            raise disk_errors.disk_refusal(error, "list of chunks") from error

    def read(self, hash: str, offset: int, length: int) -> bytes:
        """Reads up to `length` bytes of a blob. Raises Refused `unknown` if it is not here, `disk` if it can't be read."""
        if hash not in self._sizes:
            raise Refused("unknown", "this node doesn't have this blob")
        try:
            handle = os.open(self.blob_file(hash), os.O_RDONLY)
            try:
                return os.pread(handle, length, offset)
            finally:
                os.close(handle)
        except OSError as error:
            raise disk_errors.disk_refusal(error, "blob") from error

    def check_space(self, needed_bytes: int) -> None:
        """Raises Refused `disk_full` if writing `needed_bytes` would leave less free space than the reserve."""
        try:
            free = disk_errors.free_bytes(self.folder)
        except OSError as error:
            raise disk_errors.disk_refusal(error, "artifacts") from error
        if free - needed_bytes < self.reserve_bytes:
            raise Refused(
                "disk_full",
                f"{free // 2**20} MiB are free, {needed_bytes // 2**20} MiB more are needed and "
                f"{self.reserve_bytes // 2**20} MiB stay in reserve; free some space to continue",
            )

    def partial_file(self, hash: str, size: int, hashes: bytes) -> PartialFile:
        """Returns the file to download a blob into. It resumes an earlier download, if there was one."""
        return PartialFile(
            self.folder / "parts" / f"{hash}.part",
            hash,
            size,
            hashes,
            check_space=self.check_space,
            seed=self.folder / "quarantine" / hash,
        )

    def add_blob(self, part: PartialFile) -> None:
        """Adds a completely downloaded file to the store: checks its hash, writes it durably, and gives it its final name.

        Raises RemoteError if the file's hash is wrong although every chunk matches its own hash.
        """
        part.finish()
        try:
            write_file(self.folder / "lists" / part.hash, part.hashes, durable=True)
            part.path.replace(self.blob_file(part.hash))
            sync_folder(self.folder / "blobs")
        except OSError as error:
            raise disk_errors.disk_refusal(error, "blob") from error

        self._sizes[part.hash] = part.size
        seed = self.folder / "quarantine" / part.hash
        if seed.exists():
            self.counters["mended"] += 1
            seed.unlink()

    def blob_file(self, hash: str) -> Path:
        return self.folder / "blobs" / hash

    # --- damage

    def check_chunk(self, hash: str, index: int, hashes: bytes) -> bool:
        """Returns True if the chunk is intact, False if it is damaged or can't be read."""
        try:
            data = self.read(hash, index * CHUNK_BYTES, chunk_length(self.size(hash), index))
        except Refused:
            return False
        return chunk_matches(hashes, index, data)

    def verified_list(self, entry: ArtifactEntry) -> bytes:
        """Returns an artifact's list of chunk hashes, after checking the list against the digest that the uploader signed.

        A damaged list is rebuilt from the blob. Raises Refused `corrupt` if both are damaged.
        """
        hashes = b""
        with log_and_ignore(logger, "reading a chunk list", Refused):
            hashes = self.chunk_list(entry.hash)
        if list_digest(hashes) == entry.list:
            return hashes

        logger.debug("artifact %s: rebuilding the damaged chunk list", entry.name)
        count = chunk_count(self._sizes.get(entry.hash, 0))
        chunks = (self.read(entry.hash, index * CHUNK_BYTES, CHUNK_BYTES) for index in range(count))
        hashes = hash_chunks(chunks).list
        if list_digest(hashes) != entry.list:
            raise Refused("corrupt", f"artifact {entry.name}: its content and its list of chunks are damaged")
        with log_and_ignore(logger, "saving a rebuilt chunk list", OSError):
            write_file(self.folder / "lists" / entry.hash, hashes, durable=True)
        return hashes

    def quarantine(self, hash: str) -> None:
        """Takes a damaged blob out of use. Its good chunks are reused for the repair."""
        logger.debug("quarantining blob %.12s", hash)
        self.counters["quarantined"] += 1
        self._sizes.pop(hash, None)
        with log_and_ignore(logger, "moving a blob to quarantine", OSError):
            self.blob_file(hash).replace(self.folder / "quarantine" / hash)

    # --- internal

    def _name_file(self, name: str) -> Path:
        return self.folder / "names" / f"{name}.json"

    def _delete_if_unnamed(self, hash: str) -> None:
        if any(entry.hash == hash for entry in self._entries.values()):
            return
        self._sizes.pop(hash, None)
        files = (f"blobs/{hash}", f"lists/{hash}", f"quarantine/{hash}", f"parts/{hash}.part")
        for path in (self.folder / name for name in files):
            with log_and_ignore(logger, "deleting an unused blob", OSError):
                path.unlink(missing_ok=True)

    def delete_abandoned(self, now_s: float) -> None:
        """Deletes partial and quarantined files that haven't changed for ABANDONED_S. May raise OSError."""
        for path in (*self.folder.glob("parts/*"), *self.folder.glob("quarantine/*")):
            if now_s - path.stat().st_ctime > retention(ABANDONED_S):
                path.unlink()

    def _clear_unnamed(self) -> None:
        """Deletes the lists of chunk hashes that belong to no artifact, and quarantines content that belongs to none.

        Content isn't deleted, because only its metadata may have been lost.
        """
        named = {entry.hash for entry in self._entries.values()}
        for folder in ("blobs", "lists"):
            for path in (self.folder / folder).iterdir():
                if path.name not in named:
                    self.counters["stray"] += 1
                    if folder == "blobs" and is_hash(path.name):
                        self.quarantine(path.name)
                    path.unlink(missing_ok=True)
