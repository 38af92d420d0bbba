"""Changes of files from two states of a folder. Contents are never read. Pure."""

from __future__ import annotations

import re
import stat
from collections.abc import Callable, Iterator, Mapping

import msgspec

from agent.host.changes.change import ENABLED, Change
from agent.process.host_text import host_text

SINGLE_MAX = 20
"""Maximum of changes in one folder that are listed one by one."""
UNIT_FOLDERS = re.compile(r"(.*/systemd/(?:system|user))(?:/(.+))?")
UNIT = re.compile(r"[^/]+\.(?:service|socket|timer|mount|automount|swap|target|path|slice)")
_PASSING = re.compile(
    r".*(?:~|\.(?:sw[a-z]|tmp|lock|bak|dpkg-(?:new|tmp|old)|(?:apk|ucf)-new|tmp\.\d+))|.*;[0-9a-f]{8}|[.#].*#|\.#.*|\.?4913|sed.{6}"
    r"|(?:passwd|shadow|group|gshadow|subuid|subgid)[-+]|\.pwd\.lock|ld\.so\.cache|mtab|adjtime|quarterdeck-trial\.service|\.nfs.*"
    r"|lrm_status|manager_status|\.(?:rrd|clusterlog|version|members|vmlist)"  # Proxmox's /etc/pve
)
"""Names of files that programs write for a moment, or by themselves again and again."""


class FileState(msgspec.Struct, frozen=True, array_like=True):
    """State of one file, as its folder and inode tell it."""

    mtime_ns: int
    size: int
    mode: int
    uid: int
    gid: int
    ctime_ns: int = 0
    """Tells of an edit that kept size and time. 0 in states that versions up to 0.3.0 stored."""


FolderState = Mapping[str, FileState]
OwnerName = Callable[[int, int], str]


def is_listed(name: str) -> bool:
    """Returns True if changes of a file with this name are noted."""
    return _PASSING.fullmatch(name) is None


def compare_folder(
    folder: str,
    before: FolderState,
    after: FolderState,
    changed_ms: Mapping[str, int],
    gone_ms: int,
    owner: OwnerName,
) -> Iterator[Change]:
    """Yields the changes in one folder. `changed_ms`: when each file changed; `gone_ms`: when the folder did, for files that
    are gone. `owner(uid, gid)` names an owner. More than SINGLE_MAX changes are one change of the folder."""
    names = sorted(
        name for name in before.keys() | after.keys() if _differ(before.get(name), after.get(name))
    )
    if len(names) > SINGLE_MAX:
        last = max(changed_ms.get(name, gone_ms) for name in names)
        yield Change(
            last,
            "file",
            host_text(folder),
            f"{len(before)} files",
            f"{len(after)} files, {len(names)} changed",
        )
        return
    for name in names:
        old, new = before.get(name), after.get(name)
        kind, subject, prefix = _subject(host_text(folder), host_text(name))
        both = old is not None and new is not None
        full = not both or (old and (old.mode, old.uid, old.gid)) != (new and (new.mode, new.uid, new.gid))
        yield Change(
            changed_ms.get(name, gone_ms),
            kind,
            subject,
            None if old is None else _words(prefix, old, owner, full),
            None if new is None else _words(prefix, new, owner, full),
        )


def _differ(old: FileState | None, new: FileState | None) -> bool:
    if old is None or new is None or old.ctime_ns:
        return old != new
    is_now_followed = stat.S_ISLNK(old.mode) and not stat.S_ISLNK(new.mode)
    return not is_now_followed and old != msgspec.structs.replace(new, ctime_ns=0)


def _subject(folder: str, name: str) -> tuple[str, str, str]:
    """Returns kind and subject of a file, and what its states begin with. Every file of a unit belongs to that
    unit."""
    inside = UNIT_FOLDERS.fullmatch(folder)
    if inside is not None:
        below = inside[2] or ""
        if not below and UNIT.fullmatch(name):
            return "unit", name, ""
        if below.endswith((".wants", ".requires")) and UNIT.fullmatch(name):
            return "unit", name, f"{ENABLED} {below.rpartition('.')[0]}"
        if below.endswith(".d") and UNIT.fullmatch(below[:-2]):
            return "unit", below[:-2], f"{name}: "
    return "file", f"{folder.rstrip('/')}/{name}", ""


def _words(prefix: str, state: FileState, owner: OwnerName, full: bool) -> str:
    if prefix.startswith(ENABLED):
        return prefix
    size = f"{prefix}{state.size:,} byte{'s' * (state.size != 1)}"
    return f"{size}, {owner(state.uid, state.gid)}, mode {state.mode & 0o7777:o}" if full else size
