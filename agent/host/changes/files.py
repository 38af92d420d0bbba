"""Detects file changes by comparing two snapshots of a folder's metadata. File contents are never read. Pure."""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from agent.host.changes.change import ENABLED, Change
from discovery.text import os_text

SINGLE_MAX = 20
"""Maximum number of changes in one folder that are listed individually."""
UNIT_FOLDERS = re.compile(r"(.*/systemd/(?:system|user))(?:/(.+))?")
UNIT = re.compile(r"[^/]+\.(?:service|socket|timer|mount|automount|swap|target|path|slice)")
_TRANSIENT = re.compile(
    r".*(?:~|\.(?:sw[a-z]|tmp|lock|bak|dpkg-(?:new|tmp|old)|(?:apk|ucf)-new|tmp\.\d+))|.*;[0-9a-f]{8}|[.#].*#|\.#.*|\.?4913|sed.{6}"
    r"|(?:passwd|shadow|group|gshadow|subuid|subgid)[-+]|\.pwd\.lock|ld\.so\.cache|mtab|adjtime|quarterdeck-trial\.service|\.nfs.*"
    r"|lrm_status|manager_status|\.(?:rrd|clusterlog|version|members|vmlist)"  # Proxmox's /etc/pve
)
"""Matches the names of temporary files, and of files that programs rewrite constantly."""


class FileState(msgspec.Struct, frozen=True, array_like=True):
    """The stat(2) fields that are compared to detect a change to a file."""

    mtime_ns: int
    size: int
    mode: int
    uid: int
    gid: int
    ctime_ns: int = 0
    """Reveals an edit that preserved size and mtime."""


class _Subject(NamedTuple):
    """The file or systemd unit under whose name a file change is reported."""

    kind: str
    name: str
    prefix: str = ""
    """Distinguishes the files of one unit in a description, as in `override.conf: ` for a drop-in."""
    enabled_for: str | None = None
    """The unit that wants this one, if the file is the symlink that enables it."""


type FolderState = Mapping[str, FileState]
type OwnerName = Callable[[int, int], str]


def is_tracked(name: str) -> bool:
    """Returns True if changes to a file with this name are tracked, and False for temporary files."""
    return _TRANSIENT.fullmatch(name) is None


def compare_folder(
    folder: str,
    before: FolderState,
    after: FolderState,
    changed_ms: Mapping[str, int],
    gone_ms: int,
    owner: OwnerName,
) -> Iterator[Change]:
    """Yields the file changes between two snapshots of a folder. More than SINGLE_MAX are merged into one change.

    `changed_ms` has the change time of each existing file, and `gone_ms` is the time to report for deleted files.
    `owner(uid, gid)` formats an owner's name.
    """
    names = sorted(name for name in before.keys() | after.keys() if before.get(name) != after.get(name))
    if len(names) > SINGLE_MAX:
        latest_ms = max(changed_ms.get(name, gone_ms) for name in names)
        yield Change(
            latest_ms,
            "file",
            os_text(folder),
            f"{len(before)} files",
            f"{len(after)} files, {len(names)} changed",
        )
        return
    for name in names:
        old = before.get(name)
        new = after.get(name)
        subject = _classify(os_text(folder), os_text(name))
        with_permissions = (
            old is None or new is None or (old.mode, old.uid, old.gid) != (new.mode, new.uid, new.gid)
        )
        yield Change(
            changed_ms.get(name, gone_ms),
            subject.kind,
            subject.name,
            None if old is None else _describe_state(subject, old, owner, with_permissions),
            None if new is None else _describe_state(subject, new, owner, with_permissions),
        )


def _classify(folder: str, name: str) -> _Subject:
    """Returns the name under which a file's change is reported: its systemd unit if it has one, or else its path."""
    unit_folder = UNIT_FOLDERS.fullmatch(folder)
    if unit_folder is not None:
        subfolder = unit_folder[2] or ""
        if not subfolder and UNIT.fullmatch(name):
            return _Subject("unit", name)
        if subfolder.endswith((".wants", ".requires")) and UNIT.fullmatch(name):
            return _Subject("unit", name, enabled_for=subfolder.rpartition(".")[0])
        if subfolder.endswith(".d") and UNIT.fullmatch(subfolder[:-2]):
            return _Subject("unit", subfolder[:-2], prefix=f"{name}: ")
    return _Subject("file", f"{folder.rstrip('/')}/{name}")


def _describe_state(subject: _Subject, state: FileState, owner: OwnerName, with_permissions: bool) -> str:
    if subject.enabled_for is not None:
        return f"{ENABLED} {subject.enabled_for}"
    plural = "" if state.size == 1 else "s"
    size = f"{subject.prefix}{state.size:,} byte{plural}"
    if not with_permissions:
        return size
    return f"{size}, {owner(state.uid, state.gid)}, mode {state.mode & 0o7777:o}"
