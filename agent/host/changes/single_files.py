"""Detects changes to configuration files outside the watched folders: crontabs, ssh keys and Compose files.

Does blocking I/O.
"""

import os
import stat
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from agent.host.changes.change import Change
from agent.host.changes.files import FileState, compare_folder
from agent.host.changes.folder_tree import FolderTree, file_state, owner_name
from agent.system.files.inotify import ATTRIBUTES, MASK, FileWatcher
from agent.system.files.stored_paths import decode_path, encode_path
from agent.system.runtime.event_log import wall_ms

PASSWD = Path("/etc/passwd")
"""Only local users are covered, because listing a directory service can take minutes."""
CRON_FOLDERS = ("/var/spool/cron/crontabs", "/var/spool/cron/tabs", "/var/spool/cron")
"""The folders of users' crontabs on Debian, SUSE and Red Hat."""
USERS_MAX = 200
type States = dict[str, FileState]
"""The files that exist, by path in the form that `encode_path` returns."""


def user_files() -> Iterator[str]:
    """Yields the path of each local user's crontab, and of the ssh keys of each user who can log in."""
    try:
        lines = os.fsdecode(PASSWD.read_bytes()).splitlines()
    except OSError:
        return
    cron_folder = next(filter(os.path.isdir, CRON_FOLDERS), None)
    users = [fields for line in lines if len(fields := line.split(":")) == 7]
    for name, *_, home, shell in users[:USERS_MAX]:
        if cron_folder is not None:
            yield f"{cron_folder}/{name}"
        if not shell.endswith(("/nologin", "/false", "/sync")):
            yield f"{home.rstrip('/')}/.ssh/authorized_keys"


class SingleFiles:
    """Watches individual files, such as Compose files. Each stays watched until it is deleted, even if no longer used."""

    def __init__(self, tree: FolderTree) -> None:
        self._tree = tree
        self._watcher = FileWatcher(MASK | ATTRIBUTES)
        self._is_watched = False
        self._paths: set[str] = set()
        self._states: dict[str, FileState | None] = {}

    def may_have_changed(self) -> bool:
        return not self._is_watched or self._watcher.has_pending_events()

    def has_changed(self) -> bool:
        """Returns True if a watched file has changed since the last `update`. An inotify event alone doesn't prove that."""
        return self.may_have_changed() and self._read() != self._states

    def update(self, stored: States, compose_files: Collection[str], seen_ms: int) -> list[Change]:
        """Returns the file changes since the snapshot `stored`, and updates the snapshot. `seen_ms` is its time, or 0."""
        self._paths = {*compose_files, *user_files(), *map(decode_path, stored)}
        self._states = self._read()
        changes: list[Change] = []
        for path, state in self._states.items():
            before = stored.pop(encode_path(path), None)
            if state is not None:
                stored[encode_path(path)] = state
            changed_ms = wall_ms() if state is None else state.ctime_ns // 1_000_000
            is_only_new_to_the_agent = before is None and not 0 < seen_ms <= changed_ms
            if not is_only_new_to_the_agent:
                folder, _, name = path.rpartition("/")
                old, new = _as_folder(name, before), _as_folder(name, state)
                changes += compare_folder(folder, old, new, {}, changed_ms, owner_name)
        return changes

    def _read(self) -> dict[str, FileState | None]:
        """Renews the watches, and returns each file's state, or None if it doesn't exist. Omits unreadable files."""
        self._watcher = FileWatcher(MASK | ATTRIBUTES)
        self._is_watched = True
        states: dict[str, FileState | None] = {}
        for path, real_path in self._tree.outside(self._paths).items():
            # An editor replaces the file, so the nearest existing folder is watched, also that of a symlink.
            for each in {path, real_path}:
                folder = next(filter(os.path.isdir, Path(each).parents))
                if os.access(folder, os.R_OK) and not self._watcher.watch([str(folder)]):
                    self._is_watched = False
            try:
                status = Path(real_path).stat()
            except FileNotFoundError, NotADirectoryError:
                states[path] = None
            except OSError:
                continue
            else:
                states[path] = (
                    file_state(status, status.st_ctime_ns) if stat.S_ISREG(status.st_mode) else None
                )
        return states


def _as_folder(name: str, state: FileState | None) -> Mapping[str, FileState]:
    return {} if state is None else {name: state}
