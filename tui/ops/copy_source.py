"""Lists the local files of a `qd copy`, and serves them to the hosts as one stream (see `agent.exec.manifest`)."""

import hashlib
import os
import posixpath
import stat
from collections.abc import AsyncGenerator, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.exec.manifest import DIFF_FILE_BYTES, ENTRIES_MAX, Entry
from agent.protocol.api.artifacts import OFFER, BlobRequest
from agent.protocol.ops.exec_args import MANIFEST_MAX_BYTES
from agent.system.files.disk_threads import run_on_disk
from discovery.errors import LocalError, Refused
from discovery.links import Handler, Link
from discovery.text import os_text

NEW_MODE_MASK = 0o755
"""The bits of its source's mode that a new file gets, as with scp and the usual umask. cron and sudo ignore a file that
others can write to."""
PRIVATE_KEY = b"PRIVATE KEY"
BATCH_BYTES = 2**20
PIECE_BYTES = 2**17


class LocalFile(NamedTuple):
    path: Path
    entry: Entry


class CopySource:
    """The files, folders and symlinks of one copy. `paths` maps each name below the destination to its source.

    The constructor reads all files, and raises LocalError if one can't be copied.
    """

    def __init__(self, paths: Mapping[str, Path]) -> None:
        self.files: dict[str, LocalFile] = {}
        try:
            for name, path in paths.items():
                self._add(name, path, path.stat())
        except OSError as error:
            subject = os_text(error.filename or path)
            raise LocalError(f"{subject}: {error.strerror}; specify a readable file") from error
        self.size = sum(file.entry.size for file in self.files.values())
        self.manifest = msgspec.msgpack.encode([file.entry for file in self.files.values()])
        if len(self.files) > ENTRIES_MAX or len(self.manifest) > MANIFEST_MAX_BYTES:
            raise LocalError(f"{len(self.files)} files are too many for one copy; copy them in parts")
        self.hash = hashlib.sha256(self.manifest).hexdigest()

    def _add(self, name: str, path: Path, info: os.stat_result) -> None:
        mode = info.st_mode & NEW_MODE_MASK
        if stat.S_ISDIR(info.st_mode):
            entry = Entry(name, "folder", mode)
        elif stat.S_ISLNK(info.st_mode):
            entry = Entry(name, "link", mode, content=os.readlink(path))  # noqa: PTH115 - keeps the exact text
        elif stat.S_ISREG(info.st_mode) or path.samefile(os.devnull):
            with path.open("rb") as file:
                head = file.read(DIFF_FILE_BYTES)
                is_key = not mode & stat.S_IROTH and PRIVATE_KEY in head
                sha256 = hashlib.sha256(head)
                while data := file.read(DIFF_FILE_BYTES):
                    sha256.update(data)
                entry = Entry(name, "file", mode, file.tell(), sha256.hexdigest(), is_private_key=is_key)
        else:
            raise LocalError(f"{os_text(path)}: a device, pipe or socket can't be copied")
        if os_text(name + entry.content) != name + entry.content:
            raise LocalError(f"{os_text(path)}: not UTF-8, and nodes accept only text; rename it")
        if name in self.files:
            other = os_text(self.files[name].path)
            raise LocalError(f"{os_text(path)}: would overwrite the copy of {other}; copy only one of them")

        self.files[name] = LocalFile(path, entry)
        if entry.kind == "folder":
            for child in sorted(path.iterdir(), key=lambda child: child.name):
                self._add(posixpath.join(name, child.name), child, child.lstat())

    def methods(self) -> Mapping[str, Handler]:
        """Returns the RPC handler from which hosts download the list of files, and then their content."""
        return OFFER.serve(self._offer)

    async def _offer(self, link: Link, request: BlobRequest) -> AsyncGenerator[bytes]:
        if request["hash"] != self.hash:
            raise Refused("unknown", "qd offers other files")
        batches = self._content() if request.get("offset") else iter([self.manifest])
        while batch := await run_on_disk(next, batches, b""):
            for start in range(0, len(batch), PIECE_BYTES):
                yield batch[start : start + PIECE_BYTES]

    def _content(self) -> Iterator[bytes]:
        """Yields the content of all files, in batches of about BATCH_BYTES. Does blocking I/O."""
        batch: list[bytes] = []
        size = 0
        for path, entry in self.files.values():
            for offset in range(0, entry.size, BATCH_BYTES):
                batch.append(_read(path, offset, min(BATCH_BYTES, entry.size - offset)))
                size += len(batch[-1])
                if size >= BATCH_BYTES:
                    yield b"".join(batch)
                    batch.clear()
                    size = 0
        yield b"".join(batch)


def _read(path: Path, offset: int, length: int) -> bytes:
    try:
        with path.open("rb") as file:
            file.seek(offset)
            data = file.read(length)
    except OSError as error:
        raise Refused("disk", f"{os_text(path)}: {error.strerror}") from error
    if len(data) < length:
        raise Refused("corrupt", f"{os_text(path)}: has changed during the copy; copy it again")
    return data
