"""Reads the fingerprints of the key files in a configuration folder, and backs up those files."""

import base64
import hashlib
import logging
from pathlib import Path

from agent.system.home.home import write_private
from discovery.errors import RemoteError
from discovery.sshkey import Reader, blob_of, fingerprint

logger = logging.getLogger(__name__)

OPENSSH_MAGIC = b"openssh-key-v1\0"
KEY_FILE_MAX_BYTES = 64 * 1024


def public_file(private_file: Path) -> Path:
    return private_file.with_name(f"{private_file.name}.pub")


def key_fingerprint(private_file: Path) -> str | None:
    """Returns a key's fingerprint, or None if neither the private file nor its `.pub` is usable.

    No passphrase is needed.
    """
    for path, parse in ((private_file, _blob_in_private_key), (public_file(private_file), blob_of)):
        try:
            with path.open("rb") as file:
                text = file.read(KEY_FILE_MAX_BYTES).decode("utf-8-sig", "replace")
            return fingerprint(parse(text.strip()))
        except (OSError, ValueError, RemoteError) as error:
            logger.debug("%s: no public key: %s", path.name, type(error).__name__)
    return None


def _blob_in_private_key(text: str) -> bytes:
    """Returns the public key, which OpenSSH's private key format stores unencrypted."""
    body = "".join(row for row in text.splitlines() if not row.startswith("-----"))
    reader = Reader(base64.b64decode(body))
    if reader.take(len(OPENSSH_MAGIC)) != OPENSSH_MAGIC:
        raise ValueError("not in OpenSSH's format")
    for _field in ("cipher", "key derivation", "options of the key derivation"):
        reader.string()
    reader.number()  # the number of keys, which is always 1
    return reader.string()


def file_version(path: Path) -> tuple[int, ...] | None:
    """Returns a value that differs after every change of a file, or None if there is no file."""
    try:
        info = path.stat()
    except OSError:
        return None
    return info.st_ino, info.st_mtime_ns, info.st_ctime_ns, info.st_size


class WatchedFingerprint:
    """A callable that returns a key file's fingerprint, and rereads the file only after it has changed."""

    def __init__(self, private_file: Path) -> None:
        self._private_file = private_file
        self._versions: object = None
        self._fingerprint: str | None = None

    def __call__(self) -> str | None:
        versions = (file_version(self._private_file), file_version(public_file(self._private_file)))
        if versions != self._versions:
            self._versions = versions
            self._fingerprint = key_fingerprint(self._private_file)
        return self._fingerprint


def back_up(path: Path) -> Path:
    """Copies a file to `NAME.former-HASH`, and returns that path. Raises OSError on failure.

    HASH is derived from the content, so backing up the same content twice leaves only one copy.
    """
    data = path.read_bytes()
    backup = path.with_name(f"{path.name}.former-{hashlib.sha256(data).hexdigest()[:8]}")
    write_private(backup, data)
    return backup
