"""The last known state of a host on disk, in two files: the whole state, and what has changed since.

The state of a large /etc takes a megabyte, and some programs change a file there every minute. So a change rewrites only the
second file, until that has grown to a good part of the first.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from agent.host.changes.folder_tree import Folders
from agent.host.changes.rotated_log import Position
from agent.process.home import write_private

RECENT_SHARE = 0.25
"""Size of the recent changes, as a share of the whole state, from which that is written again."""
GONE = b""


class LastState(msgspec.Struct):
    """State of the host at the last look."""

    agent: str = ""
    boot: str = ""
    kernel: str = ""
    folders: Folders = msgspec.field(default_factory=dict)
    addresses: dict[str, str] = msgspec.field(default_factory=dict)
    disks: dict[str, str] = msgspec.field(default_factory=dict)
    images: dict[str, str] = msgspec.field(default_factory=dict)
    logs: dict[str, Position] = msgspec.field(default_factory=dict)
    packages: dict[str, dict[str, tuple[str, int]]] = msgspec.field(default_factory=dict)
    """Installed packages of a manager without a log."""
    seen_ms: int = 0
    """Time of the last look that found something new."""
    open_lines: list[str] = msgspec.field(default_factory=list)
    """Lines of dpkg.log that were read, about the package that dpkg was working on."""


class _Recent(msgspec.Struct):
    """A later state. It has only the folders that differ from the whole state, and no packages."""

    after_ms: int
    """`seen_ms` of the whole state that it follows. Version 0.3.0 writes that one alone."""
    state: LastState


class StateFile:
    """The state in `path`, and in a second file beside it. All methods block."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._recent_path = path.with_name(f"{path.name}.recent")

    def load(self) -> LastState:
        """Returns the stored state; an empty one if there is none."""
        whole = self._whole()
        try:
            recent = msgspec.msgpack.decode(self._recent_path.read_bytes(), type=_Recent)
        except (OSError, msgspec.MsgspecError):
            return whole
        if not whole.seen_ms or recent.after_ms != whole.seen_ms:
            return whole
        folders = {
            key: files for key, files in (whole.folders | recent.state.folders).items() if files != GONE
        }
        return msgspec.structs.replace(recent.state, folders=folders, packages=whole.packages)

    def save(self, state: LastState) -> None:
        """Stores a state, unless only its time is new. OSError."""
        stored = self.load()
        if stored.seen_ms and stored == msgspec.structs.replace(state, seen_ms=stored.seen_ms):
            return
        whole = self._whole()
        folders = {
            key: state.folders.get(key, GONE)
            for key in whole.folders.keys() | state.folders.keys()
            if whole.folders.get(key) != state.folders.get(key)
        }
        later = msgspec.structs.replace(state, folders=folders, packages={})
        recent, everything = map(msgspec.msgpack.encode, (_Recent(whole.seen_ms, later), state))
        same_base = whole.seen_ms and (whole.agent, whole.packages) == (state.agent, state.packages)
        if same_base and len(recent) < RECENT_SHARE * len(everything):
            write_private(self._recent_path, recent)
        else:
            write_private(self._path, everything)
            self._recent_path.unlink(missing_ok=True)

    def _whole(self) -> LastState:
        try:
            return msgspec.msgpack.decode(self._path.read_bytes(), type=LastState)
        except (OSError, msgspec.MsgspecError):
            return LastState()
