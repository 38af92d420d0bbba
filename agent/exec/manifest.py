"""Describes the files of one `qd copy`.

The client offers one stream: the manifest, followed by the content of each file in the manifest's order. The signed op
has the manifest's hash, and the manifest has each file's hash.
"""

import hashlib
import os
import stat
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from agent.system.files.file_access import open_file
from discovery.errors import RemoteError

ENTRIES_MAX = 50_000
DIFF_FILE_BYTES = 2**18
"""Size of the largest file whose lines a preview compares."""


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A file, folder or symlink in the list of what to copy. In that list, a folder precedes its contents."""

    name: Annotated[str, Meta(pattern=r"^(?!/|(?s:.*/)?\.\.(/|\Z))[^\x00]*\Z")]
    """The path below the destination, or empty for the destination itself."""
    kind: Literal["file", "folder", "link"]
    mode: Annotated[int, Meta(ge=0, le=0o777)]
    """The mode if the host doesn't have the file yet."""
    size: Annotated[int, Meta(ge=0)] = 0
    content: str = ""
    """A file's SHA-256, or a link's target."""
    is_private_key: bool = False
    """True if the source has a private key, and isn't readable by all."""

    @property
    def fingerprint(self) -> str:
        """A string that identifies the entry's type and content. `fingerprint_of` returns the same for the copied file."""
        return self.content if self.kind == "file" else f"{self.kind}:{self.content}"


type Manifest = Annotated[list[Entry], Meta(min_length=1, max_length=ENTRIES_MAX)]


def decode_manifest(data: bytes, sha256: str) -> list[Entry]:
    """Decodes the list of files to copy. Raises RemoteError if `data` is invalid or doesn't have the hash `sha256`."""
    if hashlib.sha256(data).hexdigest() != sha256:
        raise RemoteError("the list of files differs from the signed one")
    try:
        return msgspec.msgpack.decode(data, type=Manifest)
    except msgspec.MsgspecError as error:
        raise RemoteError(f"the list of files is invalid: {error}") from error


def fingerprint_of(path: Path) -> str | None:
    """Returns a string that identifies the type and content of `path`, or None if it doesn't exist. Does blocking I/O."""
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return None
    if stat.S_ISLNK(mode):
        return f"link:{os.readlink(path)}"  # noqa: PTH115 - Path would drop a trailing slash
    if not stat.S_ISREG(mode):
        return "folder:" if stat.S_ISDIR(mode) else "special:"
    with open_file(path) as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
