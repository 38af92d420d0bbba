"""Snapshots that the daemons of this host have saved, each with its version."""

from __future__ import annotations

import os
import time
from functools import partial
from pathlib import Path

import msgspec

from agent.daemons.daemon_api import SNAPSHOT_MAX_BYTES
from agent.process.system.disk_threads import write_in_order, write_later
from agent.process.system.small_files import write_file
from agent.programs.copies.snapshot_version import SnapshotVersion
from agent.programs.supervisor import safe_files
from agent.programs.supervisor.supervisor import Supervisor
from discovery.bounded_dict import BoundedDict


class _Known(msgspec.Struct, frozen=True):
    """A snapshot file as it was last seen. Stored beside it as `snapshot.json`."""

    version: SnapshotVersion = SnapshotVersion()
    run: str = ""
    """Id of the process that the version's start belongs to. Empty for a snapshot that came from another host."""
    file: tuple[int, int, int] = (0, 0, 0)
    """Inode, time of the last change in ns, and size; zeros if there is no file."""


class LocalSnapshots:
    """Versions and contents of the snapshot files of one node's daemons."""

    def __init__(self, daemons: Supervisor, node_id: int) -> None:
        self._daemons = daemons
        self._node_id = node_id
        self._replacing: set[str] = set()
        self._known = BoundedDict[str, _Known]()
        self.moving: frozenset[str] = frozenset()
        """Daemons of the spec that take their snapshots along. No others have a version."""

    def runs(self, name: str) -> bool:
        """Returns True if a daemon runs here and saves snapshots."""
        return self._daemons.run_id(name) is not None and self._daemons.has_snapshots(name)

    def size(self, name: str) -> int:
        return _identify(self._daemons.snapshot_file(name))[2]

    def version(self, name: str) -> SnapshotVersion | None:
        """Returns the version of a daemon's present snapshot, after a look at its file; None for a daemon that saves none or
        doesn't take it along, and while its snapshot is too large or being replaced.

        The version rises when the daemon was started, and when it has saved another snapshot."""
        if name not in self.moving or not self._daemons.has_snapshots(name):
            return None
        if name in self._replacing or self.size(name) > SNAPSHOT_MAX_BYTES:
            return None
        known = self._known.get(name) or self._read(name)
        file, run = _identify(self._daemons.snapshot_file(name)), self._daemons.run_id(name)
        version = known.version
        if run not in (None, known.run):
            version = version.next_start(self._node_id)
        elif file != known.file:
            version = version.next_snapshot()
        self._store(name, _Known(version, run or known.run, file))
        return version

    def has_changed(self, name: str) -> bool:
        """Returns True if a daemon has saved a snapshot since the last look."""
        known = self._known.get(name, _Known())
        return _identify(self._daemons.snapshot_file(name)) != known.file

    def read(self, name: str) -> bytes:
        """Returns a daemon's snapshot; empty if it has saved none yet. OSError."""
        try:
            with os.fdopen(
                safe_files.open_file(self._daemons.snapshot_file(name), os.O_RDONLY), "rb"
            ) as file:
                return file.read(SNAPSHOT_MAX_BYTES)
        except FileNotFoundError:
            return b""

    async def replace(self, name: str, version: SnapshotVersion, data: bytes) -> None:
        """Replaces the snapshot of a daemon that doesn't run, by one of another host. OSError."""
        path = self._daemons.snapshot_file(name)
        self._replacing.add(name)
        try:
            await write_in_order(_replace_file, path, data)
        finally:
            self._replacing.discard(name)
        self._store(name, _Known(version, "", _identify(path)))

    def age_ms(self, name: str) -> int:
        """Returns the time since a daemon has saved its snapshot."""
        changed_ns = _identify(self._daemons.snapshot_file(name))[1]
        return max(0, (time.time_ns() - changed_ns) // 1_000_000) if changed_ns else 0

    def _store(self, name: str, known: _Known) -> None:
        if self._known.get(name) == known:
            return
        self._known[name] = known
        # On a full disk the version in memory counts until the agent ends.
        path = self._record_file(name)
        write_later(path, partial(write_file, path, msgspec.json.encode(known), durable=False))

    def _read(self, name: str) -> _Known:
        try:
            with os.fdopen(safe_files.open_file(self._record_file(name), os.O_RDONLY), "rb") as file:
                return msgspec.json.decode(file.read(), type=_Known)
        except (OSError, msgspec.MsgspecError):
            return _Known()

    def _record_file(self, name: str) -> Path:
        return self._daemons.snapshot_file(name).with_name("snapshot.json")


def _identify(path: Path) -> tuple[int, int, int]:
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
