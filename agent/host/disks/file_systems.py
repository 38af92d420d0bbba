"""Reduces a mount table to the distinct file systems that can fill up. Pure."""

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from agent.system.files.mounts import NETWORK_KINDS, Mount, host_mounts
from discovery.text import os_text

ZFS = "zfs"
THIN_POOL = "lvm-thin"
_PSEUDO_KINDS = frozenset((
    "autofs", "binfmt_misc", "bpf", "cgroup", "cgroup2", "configfs", "cpuset", "debugfs", "devpts", "devtmpfs", "efivarfs",
    "fusectl", "fuse.lxcfs", "fuse.gvfsd-fuse", "fuse.portal", "hugetlbfs", "mqueue", "nfsd", "nsfs", "proc", "pstore",
    "ramfs", "rpc_pipefs", "securityfs", "selinuxfs", "sysfs", "tracefs",
))  # fmt: skip
"""Pseudo file system types, which are never queried. Querying `autofs` would trigger a mount."""
_IMAGE_KINDS = frozenset(
    ("composefs", "cramfs", "erofs", "fuse.snapfuse", "fuse.squashfuse", "iso9660", "squashfs")
)
_OVERLAY_KINDS = frozenset(("aufs", "fuse.fuse-overlayfs", "overlay", "shiftfs"))
"""Overlay file system types, which report the space of an underlying file system."""
_SYSTEM = re.compile(r"/(?:run|dev|sys|proc)(?:/|$)")
_CONTAINER_PATH = re.compile(
    r"(?:/var/lib/(?:docker|containers|containerd|kubelet|lxc|lxd|incus|machines|rancher)"
    r"|/var/snap/(?:lxd/common/lxd|docker/common/var-lib-docker)|.*/\.local/share/(?:containers|docker))"
    r"/(?P<below>.+)|.*/[0-9a-f]{64}(?:/.*)?",
    re.DOTALL,
)
_LAYER = re.compile(r"/[0-9a-f]{64}(?:-init)?$")
_STORE = re.compile(r"(?:storage-pools/)?[^/]+")
"""Matches the subfolders of a container engine's data folder where administrators mount dedicated storage."""


class FileSystem(NamedTuple):
    """A file system, ZFS pool or LVM thin pool with all its mounts. The first mount provides its name."""

    mounts: tuple[Mount, ...]
    may_hang: bool
    """True if the file system is on or below a network or FUSE mount, so that a query can block forever."""
    is_dataset: bool = False
    """True for a ZFS dataset that is listed separately from its pool."""

    @property
    def path(self) -> str:
        return self.mounts[0].path

    @property
    def kind(self) -> str:
        return self.mounts[0].kind

    @property
    def device(self) -> str:
        """The device path, the ZFS pool or dataset name, or the network source such as `server:/export`."""
        return self.mounts[0].source if self.is_dataset else _device(self.mounts[0])

    @property
    def is_share(self) -> bool:
        """True for a network file system, which other hosts may mount too."""
        return _is_share(self.mounts[0])

    @property
    def is_local(self) -> bool:
        return not self.mounts[0].has_server or self.kind == "fuseblk"

    @property
    def is_image_if_read_only(self) -> bool:
        return self.kind in _OVERLAY_KINDS or self.kind == "udf" or self.device.startswith("/dev/loop")

    @property
    def probe_paths(self) -> list[str]:
        """The mount points to query for space. ZFS needs one per dataset, because each reports only its own usage."""
        if self.kind != ZFS:
            return [self.path]
        folders = {each.source: each.path for each in self.mounts[::-1] if each.path.startswith("/")}
        return list(folders.values())

    @property
    def server(self) -> str:
        """The server's name for a network file system, and otherwise the mount point."""
        return re.split("[:/]", self.device.lstrip("/"))[0] if self.is_share else self.path


def storage_key(mount: Mount) -> tuple[str, str]:
    """Returns a key for grouping mounts that share free space: the ZFS pool, or else the device number.

    All subvolumes of a btrfs file system have the same device number.
    """
    return (ZFS, _device(mount)) if mount.kind == ZFS else ("", mount.number)


def file_systems(
    table: Sequence[Mount], ignored: Sequence[str] = (), zfs_pools: Iterable[str] = ()
) -> list[FileSystem]:
    """Returns the file systems that can fill up, except those whose mount point or device matches `ignored`.

    A pool in `zfs_pools` without a mount point, such as one with only volumes, is listed under its name.
    """
    mounts = host_mounts(table)
    groups = _group_by_storage(mounts)
    for name in zfs_pools:
        groups.setdefault((ZFS, name), [Mount(name, ZFS, name)])

    server_paths = {mount.path for mount in mounts if mount.has_server and mount.kind != "autofs"} - {"/"}
    monitored = []
    for group in groups.values():
        primary = group[0]
        may_hang = primary.has_server or _is_below(primary.path, server_paths)
        file_system = FileSystem(tuple(group), may_hang)
        if not is_ignored(ignored, file_system.path, file_system.device):
            monitored.append(file_system)
    return monitored


def _group_by_storage(mounts: Sequence[Mount]) -> dict[tuple[str, str], list[Mount]]:
    """Groups the monitored mounts that share the same storage. Each group starts with its primary mount."""
    system_tmpfs = {mount.number for mount in mounts if mount.kind == "tmpfs" and _SYSTEM.match(mount.path)}
    monitored = list(filter(_is_monitored, mounts))
    numbers = {mount.number for mount in monitored}
    monitored += [mount for mount in mounts if mount.number not in numbers and _is_container_volume(mount)]

    groups: dict[tuple[str, str], list[Mount]] = {}
    keys_by_share: dict[str, tuple[str, str]] = {}
    for mount in sorted(monitored, key=_primary_mount_order):
        if mount.number in system_tmpfs and mount.root != "/":
            continue  # Sandboxes hide folders by mounting parts of /run over them.
        key = storage_key(mount)
        if _is_share(mount):
            key = keys_by_share.setdefault(mount.source, key)
        groups.setdefault(key, []).append(mount)
    return groups


def is_ignored(ignored: Iterable[str], *names: str) -> bool:
    """Returns True if a pattern of `ignore_disks` matches a folder or a device."""
    patterns = (pattern.rstrip("/") or "/" for pattern in ignored)
    shown = [os_text(name) for name in names]
    return any(name == pattern or fnmatchcase(name, pattern) for pattern in patterns for name in shown)


def is_mounted_read_only(file_system: FileSystem, seen_by_init: Sequence[Mount]) -> bool:
    """Returns True if all mounts of a file system are read-only.

    `seen_by_init` has the file system's mounts as process 1 sees them. They take precedence, because the agent's sandbox
    may mount a healthy file system read-only.
    """
    return all(each.is_read_only for each in seen_by_init or file_system.mounts)


def _is_monitored(mount: Mount) -> bool:
    """Returns False for images, snapshots, pseudo file systems, and mounts that belong to a single container."""
    if mount.kind in _IMAGE_KINDS or (mount.kind == ZFS and "@" in mount.source):
        return False
    if mount.path == "/":
        return True
    if mount.kind in _PSEUDO_KINDS or mount.kind in _OVERLAY_KINDS or _SYSTEM.match(mount.path):
        return False
    match = _CONTAINER_PATH.fullmatch(mount.path)
    if match is not None:
        return mount.kind != "tmpfs" and _STORE.fullmatch(match["below"] or "") is not None
    return True


def _is_container_volume(mount: Mount) -> bool:
    """Returns True if a block device is mounted below a container engine's folder, and isn't one container's layer."""
    match = _CONTAINER_PATH.fullmatch(mount.path)
    is_volume = match is not None and not _LAYER.search(mount.path) and not _SYSTEM.match(mount.path)
    return is_volume and mount.source.startswith("/dev/") and mount.kind not in _IMAGE_KINDS


def _primary_mount_order(mount: Mount) -> tuple[bool, bool, int, int, str]:
    depth_in_pool = mount.source.count("/") if mount.kind == ZFS else 0
    return mount.path != "/", mount.root != "/", depth_in_pool, mount.path.count("/"), mount.id.zfill(12)


def _device(mount: Mount) -> str:
    return mount.source.partition("/")[0] if mount.kind == ZFS else mount.source


def _is_share(mount: Mount) -> bool:
    names_server = mount.source.startswith("//") or ":" in mount.source.partition("/")[0]
    return mount.kind in NETWORK_KINDS or (
        mount.has_server and names_server and mount.kind != "fuse.mergerfs"
    )


def _is_below(path: str, folders: set[str]) -> bool:
    while path := path.rpartition("/")[0]:
        if path in folders:
            return True
    return False
