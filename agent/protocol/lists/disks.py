"""The lists `disks` (the file systems of hosts) and `du` (the largest entries of a folder)."""

import shlex
from collections.abc import Iterator
from typing import Annotated

from agent.protocol.lists.list_spec import Ago, Doc, Listed, ListSpec, Machine, Mesh, Node, NodeId
from agent.protocol.lists.problem import BuiltinAlert, Problem, Rank, Watch, ignore_advice, same_row_key
from agent.text import formatting

MISSING = "missing"
HANGING = "hanging"
READ_ONLY = "read_only"
FULL = "full"
DAMAGED = "damaged"
FILLING = "filling"
OK = "ok"
STATES = (MISSING, HANGING, READ_ONLY, FULL, DAMAGED, FILLING, OK)
"""States of a file system, the worst first."""
STATE_PHRASES = {
    MISSING: "is missing",
    HANGING: "hangs",
    READ_ONLY: "has turned read-only",
    FULL: "is full",
    DAMAGED: "is damaged",
    FILLING: "is filling up",
}
"""The phrase that follows a file system's name in messages, by state."""
_STATUS_TEXTS = {READ_ONLY: "read-only", FILLING: "filling up"}
_TITLE_SUFFIXES = {
    MISSING: " is missing",
    READ_ONLY: " is read-only",
    HANGING: " hangs",
    DAMAGED: " is damaged",
}
"""Suffixes of alert titles, for the states that the alert's name `disk full` doesn't describe."""
_FAILING = (FULL, READ_ONLY, HANGING, MISSING, DAMAGED)
_FULL_ADVICE = "If this is normal: `qd ack` it, or raise disk_full in a [[host]] (`qd edit`)"
WANTED_BY_FSTAB = "fstab wants it mounted; what is written there now fills the disk below"
"""The reason that hosts report for an unmounted fstab entry. It is compared exactly."""
_NOT_MOUNTED = "it is in /etc/fstab but not mounted, so writes now fill the parent file system"
"""The clearer text that replaces WANTED_BY_FSTAB in notifications."""
_FSTAB_ADVICE = "If that is intended: add noauto to its line in /etc/fstab"
NO_ROOM_BYTES = 1 << 30
"""Free space below which a full file system's alert escalates, if less than 1 % is free too.

`agent.host.disks.space` decides when a file system is full.
"""
FOLDER = "folder"
FILE = "file"
DELETED = "deleted"
ENTRY_KINDS = (FOLDER, FILE, DELETED)
DU_TIMEOUT_S = 20
"""Maximum time that a host spends scanning a folder for `qd du`."""
ENTRIES = 20
ENTRIES_MAX = 500
"""Maximum number of entries that `qd du` lists for a folder."""


class ListedDisk(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    mount: Annotated[
        str,
        Doc("main mount point, or the name of an unmounted pool or dataset"),
    ]
    device: Annotated[str | None, Doc("device, pool or network path")] = None
    fstype: Annotated[str | None, Doc("type, such as `ext4`", kind="word")] = None
    size_bytes: Annotated[int | None, Doc("total size")] = None
    free_bytes: Annotated[int | None, Doc("free space, excluding the space reserved for root")] = None
    used: Annotated[float | None, Doc("used space, as reported by `df`", kind="share")] = None
    inodes_used: Annotated[
        float | None, Doc("inode usage, or a thin pool's metadata usage; null if unlimited", kind="share")
    ] = None
    full_in_ms: Annotated[int | None, Doc("estimated time until full, if usage grows steadily")] = None
    state: Annotated[str, Doc("state", choices=STATES)]
    reason: Annotated[str | None, Doc("the reason for the state")] = None
    since_ms: Annotated[int | None, Doc("time in the current state")] = None
    share: Annotated[bool | None, Doc("true for a network share")] = None
    node_id: NodeId = None
    machine: Machine = None
    ago_ms: Ago = None
    errors: Annotated[
        int | None, Doc("file system errors since the last check (ext4) or since mounting (XFS)")
    ] = None
    dataset_id: Annotated[
        str | None,
        Doc("a ZFS dataset's id, identical on the host and in guests"),
    ] = None


def disk_problems(disk: ListedDisk) -> Iterator[Problem]:
    """Yields one `Problem` that describes a file system's health. Its rank is HEALTHY if nothing is wrong."""
    state = "" if disk.state == OK else disk.state
    status = _STATUS_TEXTS.get(state, state)

    if state not in _TITLE_SUFFIXES and disk.mount.startswith("/"):
        command = f"qd du {shlex.quote(f'{disk.node}:{disk.mount}')}"
    else:
        command = f"qd disks {disk.node}"

    severity_markers: tuple[str, ...] = ()
    if _is_out_of_space(disk):
        severity_markers = (state, "nothing left")
    elif state in _FAILING:
        severity_markers = (state,)

    group = _alert_group(disk)
    yield Problem(
        disk.mount,
        disk.node,
        disk.node_id,
        rank=_rank(state),
        status=status,
        reason=disk.reason,
        since_ms=disk.since_ms,
        title=f"{disk.mount} on {disk.node}{_TITLE_SUFFIXES.get(state, '')}",
        text=_alert_text(disk, state),
        more=command,
        state=state,
        details=_advice(disk),
        group=group,
        is_current=state != HANGING,
        causes=(same_row_key("disks", _cause_id(disk, group), state),) if state else (),
        worse=severity_markers,
    )


def _rank(state: str) -> Rank:
    if state in _FAILING:
        return Rank.FAILING
    return Rank.WARNING if state else Rank.HEALTHY


def _is_out_of_space(disk: ListedDisk) -> bool:
    """Returns True if a file system in the state `full` has almost nothing free: under NO_ROOM_BYTES and under 1 %."""
    if disk.state != FULL or disk.free_bytes is None:
        return False
    return disk.free_bytes < min(NO_ROOM_BYTES, (disk.size_bytes or 0) / 100)


def _alert_group(disk: ListedDisk) -> str:
    """Returns the key that merges rows into one alert: all mounts of a network share, or all nodes of one machine."""
    if disk.share:
        server, colon, folder = (disk.device or "").partition(":")
        _user, _, host = server.rpartition("@")
        return f"share {host}{colon}{folder}".rstrip("/")
    return f"{disk.machine or disk.node_id}/{disk.mount}"


def _cause_id(disk: ListedDisk, group: str) -> str:
    """Returns the id by which notifications about a file system are deduplicated."""
    if disk.reason == WANTED_BY_FSTAB and (disk.device or "").startswith("/dev/"):
        # The subvolumes of one disk go missing together.
        return f"{disk.machine or disk.node_id} {disk.device}"
    # A host and its guest may both report the same ZFS dataset.
    return disk.dataset_id or group


def _alert_text(disk: ListedDisk, state: str) -> str:
    type_and_device = ", ".join(filter(None, dict.fromkeys((disk.fstype, disk.device))))
    summary = f"{disk.mount} on {disk.node} ({type_and_device})"
    if state:
        summary += " " + STATE_PHRASES.get(state, f"is {state}")

    reason = _NOT_MOUNTED if disk.reason == WANTED_BY_FSTAB else disk.reason
    if not reason:
        free = f"{formatting.size(disk.free_bytes)} of {formatting.size(disk.size_bytes)} free"
        reason = f"{formatting.fill(disk.used)} used, {free}"
    return f"{summary}: {reason}"


def _advice(disk: ListedDisk) -> tuple[str, ...]:
    """Returns hints on how to turn off a file system's alert, for an operator who knows that its state is intended."""
    advice = []
    if disk.state == FULL and not _is_out_of_space(disk):
        advice.append(_FULL_ADVICE)
    is_in_fstab = disk.reason == WANTED_BY_FSTAB
    if is_in_fstab:
        advice.append(_FSTAB_ADVICE)
    is_dataset = disk.fstype == "zfs" and "/" in (disk.device or "")  # A dataset may be full on purpose.
    if is_dataset or (disk.state == MISSING and not is_in_fstab):
        advice.append(ignore_advice("ignore_disks", disk.mount, disk.node))
    return tuple(advice)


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
            DAMAGED: "{subject} on {node} is no longer damaged {after}",
        },
    ),
)


class ListedEntry(Listed, frozen=True, kw_only=True):
    node: Node = None
    path: Annotated[str, Doc("path of the file or folder")]
    size_bytes: Annotated[int | None, Doc("disk usage, including all contents")] = None
    kind: Annotated[
        str | None, Doc("kind; deleted files are listed while still open", choices=ENTRY_KINDS)
    ] = None
    files: Annotated[int | None, Doc("number of files and folders inside")] = None
    mostly: Annotated[str | None, Doc("the deepest subfolder that holds most of the data")] = None
    held_by: Annotated[str | None, Doc("a process that keeps the deleted file open")] = None
    partial: Annotated[bool | None, Doc("true if the scan was incomplete")] = None
    folder: Annotated[str | None, Doc("the requested path")] = None
    node_id: NodeId = None
    mesh: Mesh = None
    container: Annotated[str | None, Doc("the container that owns the data")] = None


DU = ListSpec(
    "du",
    ListedEntry,
    "the largest folders and files in a folder of a host",
    identity=("node_id", "kind", "held_by", "path"),
    role="operate",
    timeout_s=DU_TIMEOUT_S + 8.0,
)
