"""The lists of file systems on hosts, and of what fills a folder."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Annotated

from agent.core import formatting
from agent.core.lists.list_spec import Ago, Doc, Listed, ListSpec, Machine, Mesh, Node, NodeId
from agent.core.lists.problem import BuiltinAlert, Problem, Rank, Watch, ignore_advice, same_row_key

STATES = MISSING, HANGING, READ_ONLY, FULL, FILLING, OK = (
    "missing",
    "hanging",
    "read_only",
    "full",
    "filling",
    "ok",
)
"""States of a file system, the worst first."""
STATE_WORDS = {
    MISSING: "is missing",
    HANGING: "hangs",
    READ_ONLY: "has turned read-only",
    FULL: "is full",
    FILLING: "is filling up",
}
"""The words for each state that follow the name of a file system."""
_WORDS = {READ_ONLY: "read-only", FILLING: "filling up"}
_TITLES = {MISSING: " is missing", READ_ONLY: " is read-only", HANGING: " hangs"}
"""Words for the states that the name of the built-in alert doesn't say."""
_FAILING = (FULL, READ_ONLY, HANGING, MISSING)
_ALWAYS_FULL = "If this is normal: `qd ack` it, or raise disk_full in a [[host]] (`qd edit`)"
WANTED_BY_FSTAB = "fstab wants it mounted; what is written there now fills the disk below"
"""Hosts of all versions report exactly this reason."""
_NOT_MOUNTED = "it is in /etc/fstab but not mounted, so writes now fill the parent file system"
"""The reason of a missing file system that is no pool."""
_ON_PURPOSE = "If that is intended: add noauto to its line in /etc/fstab"
NO_ROOM_BYTES = 1 << 30
"""With less than this and less than 1 % left, a full file system is worse. `agent.host.disks.space` says when it is full."""
ENTRY_KINDS = FOLDER, FILE, DELETED = ("folder", "file", "deleted")
WALK_LIMIT_S = 20
"""Time for which a host adds up the sizes in a folder."""
ENTRIES, ENTRIES_MAX = 20, 500
"""Number of the largest entries of a folder that a host lists by default, and at most."""


class ListedDisk(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    mount: Annotated[
        str,
        Doc("its main mount point; for a pool or dataset without one, its name"),
    ]
    device: Annotated[str | None, Doc("its device, its pool, or its server and folder")] = None
    fstype: Annotated[str | None, Doc("its type, such as `ext4`", kind="word")] = None
    size_bytes: Annotated[int | None, Doc("its size")] = None
    free_bytes: Annotated[int | None, Doc("free space, excluding the space reserved for root")] = None
    used: Annotated[float | None, Doc("used space, as reported by `df`", kind="share")] = None
    inodes_used: Annotated[
        float | None, Doc("its inodes in use, or the metadata of a thin pool; null: no limit", kind="share")
    ] = None
    full_in_ms: Annotated[int | None, Doc("time until it is full; null unless it grows steadily")] = None
    state: Annotated[str, Doc("its state", words=STATES)]
    reason: Annotated[str | None, Doc("why it is in this state")] = None
    since_ms: Annotated[int | None, Doc("time in this state")] = None
    share: Annotated[bool | None, Doc("true for a network share")] = None
    node_id: NodeId = None
    machine: Machine = None
    ago_ms: Ago = None
    errors: Annotated[
        int | None, Doc("file system errors since the last check (ext4) or since mounting (XFS)")
    ] = None
    dataset_id: Annotated[
        str | None,
        Doc("for a ZFS dataset with its own row: an id that is the same on the host and in a guest"),
    ] = None


def disk_problems(disk: ListedDisk) -> Iterator[Problem]:
    """All hosts that have a network share, and all nodes of one machine, have one alert. A dataset that a host and its
    guest both see is one message."""
    state, where = "" if disk.state == OK else disk.state, f"{disk.mount} on {disk.node}"
    group = f"{disk.machine or disk.node_id}/{disk.mount}"
    if disk.share:
        server, colon, folder = (disk.device or "").partition(":")
        group = f"share {server.rpartition('@')[2]}{colon}{folder}".rstrip("/")
    free = f"{formatting.size(disk.free_bytes)} of {formatting.size(disk.size_bytes)} free"
    what = ", ".join(filter(None, dict.fromkeys((disk.fstype, disk.device))))
    verb = state and f" {STATE_WORDS.get(state, f'is {state}')}"
    left = NO_ROOM_BYTES if disk.free_bytes is None else disk.free_bytes
    has_nothing_left = state == FULL and left < min(NO_ROOM_BYTES, (disk.size_bytes or 0) / 100)
    looks_inside = state not in _TITLES and disk.mount.startswith("/")
    is_in_fstab = disk.reason == WANTED_BY_FSTAB
    reason = _NOT_MOUNTED if is_in_fstab else disk.reason
    cause = disk.dataset_id or group
    if is_in_fstab and (disk.device or "").startswith("/dev/"):  # the subvolumes of one disk
        cause = f"{disk.machine or disk.node_id} {disk.device}"
    advice = [_ALWAYS_FULL] * (state == FULL and not has_nothing_left) + [_ON_PURPOSE] * is_in_fstab
    is_dataset = disk.fstype == "zfs" and "/" in (disk.device or "")  # it may be full on purpose
    if is_dataset or (state == MISSING and not is_in_fstab):
        advice.append(ignore_advice("ignore_disks", disk.mount, disk.node))
    calm = Rank.NOTE if disk.errors else Rank.HEALTHY
    yield Problem(
        disk.mount,
        disk.node,
        disk.node_id,
        Rank.FAILING if state in _FAILING else Rank.WARNING if state else calm,
        _WORDS.get(state, state) or "damaged" * bool(disk.errors),
        disk.reason,
        disk.since_ms,
        title=where + _TITLES.get(state, ""),
        text=f"{where} ({what}){verb}: {reason or f'{formatting.fill(disk.used)} used, {free}'}",
        more=f"qd du {shlex.quote(f'{disk.node}:{disk.mount}')}" if looks_inside else f"qd disks {disk.node}",
        state=state,
        details=tuple(advice),
        group=group,
        is_current=state != HANGING,
        causes=(same_row_key("disks", cause, state),) if state else (),
        worse=(state, "nothing left") if has_nothing_left else (state,) * (state in _FAILING),
    )


DISKS = ListSpec(
    "disks",
    ListedDisk,
    "the file systems of each host, and how full they are",
    identity=("node_id", "mount"),
    other_meshes="observe",
    for_alerts=True,
    alert_poll_s=10.0,
    null_is_unknown=True,
    state_follows_load=True,
    watch=Watch(
        disk_problems,
        (BuiltinAlert("disk full", f"disks state:{','.join(_FAILING)}", "1m"),),
        ends={
            FULL: "{subject} on {node} is no longer full {after}",
            FILLING: "{subject} on {node} is no longer filling up {after}",
            READ_ONLY: "{subject} on {node} is no longer read-only {after}",
            HANGING: "{subject} on {node} no longer hangs {after}",
            MISSING: "{subject} on {node} is back {after}",
        },
    ),
)


class ListedEntry(Listed, frozen=True, kw_only=True):
    node: Node = None
    path: Annotated[str, Doc("its path; for a deleted file, its former path")]
    size_bytes: Annotated[int | None, Doc("disk usage, including all contents")] = None
    kind: Annotated[
        str | None, Doc("what it is; `deleted`: a file that is deleted, but still open", words=ENTRY_KINDS)
    ] = None
    files: Annotated[int | None, Doc("for a folder: the number of files and folders in it")] = None
    mostly: Annotated[str | None, Doc("the deepest folder in it that takes most of this space")] = None
    held_by: Annotated[str | None, Doc("for a deleted file: a process that has it open")] = None
    partial: Annotated[bool | None, Doc("true if the scan was incomplete, so it may be larger")] = None
    folder: Annotated[str | None, Doc("the requested path")] = None
    node_id: NodeId = None
    mesh: Mesh = None
    container: Annotated[str | None, Doc("the container that owns `mostly` or, without that, `path`")] = None


DU = ListSpec(
    "du",
    ListedEntry,
    "the largest folders and files in a folder of a host",
    identity=("node_id", "kind", "held_by", "path"),
    role="operate",
    timeout_s=WALK_LIMIT_S + 8.0,
)
