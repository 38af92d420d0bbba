"""Assigns versions to the snapshot files that this host's daemons save."""

import logging
import os
import time
from functools import partial
from pathlib import Path

import msgspec

from agent.daemons.daemon_api import SNAPSHOT_MAX_BYTES
from agent.programs.supervisor import safe_files
from agent.programs.supervisor.supervisor import Supervisor
from agent.storage.snapshot_version import SnapshotVersion
from agent.system.files.disk_threads import write_in_order, write_later
from agent.system.files.small_files import write_file
from discovery.bounded_dict import BoundedDict

logger = logging.getLogger(__name__)


class _SnapshotRecord(msgspec.Struct, frozen=True):
    """The last observed state and version of a snapshot file. Stored beside the file as `snapshot.json`."""

    version: SnapshotVersion = SnapshotVersion()
    run: str = ""
    """Run id of the daemon process that this version belongs to. Empty for a snapshot from another host."""
    file: tuple[int, int, int] = (0, 0, 0)
    """Inode, time of the last change in ns, and size; zeros if there is no file."""


class LocalSnapshots:
    """Versions and contents of the snapshot files of one node's daemons."""

    def __init__(self, daemons: Supervisor, node_id: int) -> None:
        self._daemons = daemons
        self._node_id = node_id
        self._replacing: set[str] = set()
        self._records = BoundedDict[str, _SnapshotRecord]()
        self.moving: frozenset[str] = frozenset()
        """Names of the daemons whose snapshot follows them to another host. Only their snapshots are versioned."""

    def runs(self, name: str) -> bool:
        """Returns True if a daemon runs here and saves snapshots."""
        return self._daemons.run_id(name) is not None and self._daemons.has_snapshots(name)

    def size(self, name: str) -> int:
        _, _, size = _file_signature(self._daemons.snapshot_file(name))
        return size

    def version(self, name: str) -> SnapshotVersion | None:
        """Returns the version of a daemon's snapshot, advancing it if the daemon has restarted or saved again.

        Returns None if the daemon has no replicated snapshots, or if the snapshot is too large or being replaced.
        """
        if name not in self.moving or not self._daemons.has_snapshots(name):
            return None
        if name in self._replacing or self.size(name) > SNAPSHOT_MAX_BYTES:
            return None

        record = self._records.get(name) or self._load_record(name)
        file = _file_signature(self._daemons.snapshot_file(name))
        run = self._daemons.run_id(name)
        version = record.version
        if run not in (None, record.run):
            version = version.next_start(self._node_id)
        elif file != record.file:
            version = version.next_snapshot()
        self._save_record(name, _SnapshotRecord(version, run or record.run, file))
        return version

    def has_changed(self, name: str) -> bool:
        """Returns True if a daemon has saved a snapshot since the last call of `version`."""
        record = self._records.get(name, _SnapshotRecord())
        return _file_signature(self._daemons.snapshot_file(name)) != record.file

    def read(self, name: str) -> bytes:
        """Returns a daemon's snapshot; empty if it has saved none yet. May raise OSError."""
        try:
            with os.fdopen(
                safe_files.open_file(self._daemons.snapshot_file(name), os.O_RDONLY), "rb"
            ) as file:
                return file.read(SNAPSHOT_MAX_BYTES)
        except FileNotFoundError:
            return b""

    async def replace(self, name: str, version: SnapshotVersion, data: bytes) -> None:
        """Replaces a stopped daemon's snapshot with one from another host. May raise OSError."""
        path = self._daemons.snapshot_file(name)
        self._replacing.add(name)
        try:
            await write_in_order(_replace_file, path, data)
        finally:
            self._replacing.discard(name)
        self._save_record(name, _SnapshotRecord(version, "", _file_signature(path)))

    def age_ms(self, name: str) -> int:
        """Returns the time since a daemon has saved its snapshot."""
        _, changed_ns, _ = _file_signature(self._daemons.snapshot_file(name))
        return max(0, (time.time_ns() - changed_ns) // 1_000_000) if changed_ns else 0

    def _save_record(self, name: str, record: _SnapshotRecord) -> None:
        if self._records.get(name) == record:
            return
        self._records[name] = record
        # On a full disk the version in memory counts until the agent ends.
        path = self._record_file(name)
        write_later(path, partial(write_file, path, msgspec.json.encode(record), durable=False))

    def _load_record(self, name: str) -> _SnapshotRecord:
        try:
            with os.fdopen(safe_files.open_file(self._record_file(name), os.O_RDONLY), "rb") as file:
                return msgspec.json.decode(file.read(), type=_SnapshotRecord)
        except (OSError, msgspec.MsgspecError) as error:
            logger.debug("daemon %s: no saved snapshot version: %s", name, type(error).__name__)
            return _SnapshotRecord()

    def _record_file(self, name: str) -> Path:
        return self._daemons.snapshot_file(name).with_name("snapshot.json")


def _file_signature(path: Path) -> tuple[int, int, int]:
    """Returns (inode, modification time in ns, size) of a file, or zeros if it is missing."""
    try:
        info = path.stat(follow_symlinks=False)
    except OSError:
        return 0, 0, 0
    return info.st_ino, info.st_mtime_ns, info.st_size


def _replace_file(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    if data:
        write_file(path, data, durable=True)
    else:
        path.unlink(missing_ok=True)
