"""Files in which a node keeps the last snapshots of daemons that run on other hosts.

Each file is encrypted with a key that is derived from the node's own, so that no backup or search of the folder shows
its content."""

import logging
import os
import struct
import time
from collections.abc import Collection
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.storage.copy_files import FREE_MIN_BYTES
from agent.storage.disk_errors import disk_refusal, free_bytes
from agent.storage.snapshot_version import SnapshotVersion
from agent.system.clocks.steady_clock import retention
from agent.system.files.small_files import write_file
from discovery.errors import Refused
from discovery.identity import Identity
from discovery.time_units import DAY_S

logger = logging.getLogger(__name__)

TOTAL_MAX_BYTES = 512 << 20
RETENTION_S = 7 * DAY_S
"""Retention of a snapshot after its daemon is removed from the spec."""
_HEADER = struct.Struct(">BQQQQ")
"""File header: format number, snapshot version (start, node, number), and arrival time in Unix ms."""
_FORMAT = 1
_NONCE_BYTES = 12


class SnapshotFiles:
    """Stores the newest received snapshot of each daemon, encrypted with a key derived from this node's `identity`."""

    def __init__(self, folder: Path, identity: Identity) -> None:
        self._folder = folder
        seed = identity.key.private_bytes_raw()
        self._cipher = AESGCM(HKDF(SHA256(), 32, None, b"quarterdeck/1|snapshots").derive(seed))

    def version(self, daemon: str) -> tuple[SnapshotVersion, int] | None:
        """Returns the version of a daemon's snapshot and its age in milliseconds, or None if there is none."""
        try:
            with (self._folder / daemon).open("rb") as file:
                return self._parse(file.read(_HEADER.size))
        except OSError:
            return None

    def read(self, daemon: str) -> tuple[SnapshotVersion, bytes] | None:
        """Returns (version, data) of a daemon's snapshot, or None if there is none.

        Deletes a file that fails to decrypt.
        """
        try:
            content = (self._folder / daemon).read_bytes()
        except OSError:
            return None

        header = content[: _HEADER.size]
        body = content[_HEADER.size :]
        parsed = self._parse(header)
        if parsed is None:
            return None

        try:
            data = self._cipher.decrypt(body[:_NONCE_BYTES], body[_NONCE_BYTES:], header + daemon.encode())
        except InvalidTag, ValueError:
            logger.debug("daemon %s: deleting a damaged snapshot copy", daemon)
            (self._folder / daemon).unlink(missing_ok=True)
            return None
        version, _ = parsed
        return version, data

    def write(self, daemon: str, version: SnapshotVersion, data: bytes) -> None:
        """Stores a daemon's snapshot, replacing the previous one. Raises Refused if the disk is full."""
        header = _HEADER.pack(_FORMAT, *version.encode(), round(time.time() * 1000))
        nonce = os.urandom(_NONCE_BYTES)
        sealed = self._cipher.encrypt(nonce, data, header + daemon.encode())
        try:
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            used_bytes = sum(path.stat().st_size for path in self._folder.iterdir() if path.name != daemon)
            if free_bytes(self._folder) < FREE_MIN_BYTES or used_bytes + len(sealed) > TOTAL_MAX_BYTES:
                raise Refused("disk_full", "too little space to keep snapshots for other nodes")
            write_file(self._folder / daemon, header + nonce + sealed, durable=True)
        except OSError as error:
            raise disk_refusal(error, "a snapshot for another node") from error

    def clean(self, moving: Collection[str], staying: Collection[str]) -> None:
        """Deletes the snapshots that are no longer needed.

        Daemons in `moving` have replicated snapshots, which are kept. Daemons in `staying` don't, so their snapshots
        are deleted now. Any other daemon has left the spec, and its snapshot is deleted after a week.
        """
        if not self._folder.exists():
            return
        for path in self._folder.iterdir():
            if path.name in moving:
                os.utime(path)
            elif path.name in staying or time.time() - path.stat().st_mtime > retention(RETENTION_S):
                path.unlink(missing_ok=True)

    def delete_all(self) -> None:
        for path in self._folder.glob("*"):
            path.unlink(missing_ok=True)

    @staticmethod
    def _parse(header: bytes) -> tuple[SnapshotVersion, int] | None:
        if len(header) != _HEADER.size or header[0] != _FORMAT:
            return None
        _, start, node, number, arrived_ms = _HEADER.unpack(header)
        return SnapshotVersion(start, node, number), max(0, round(time.time() * 1000) - arrived_ms)
