"""Finds the file systems that can fill up in a table of mounts, each once. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from agent.process.host_text import host_text
from agent.process.system.mounts import NETWORK_KINDS, Mount, visible_mounts

ZFS, THIN_POOL = "zfs", "lvm-thin"
_WITHOUT_SPACE = frozenset((
    "autofs", "binfmt_misc", "bpf", "cgroup", "cgroup2", "configfs", "cpuset", "debugfs", "devpts", "devtmpfs", "efivarfs",
    "fusectl", "fuse.lxcfs", "fuse.gvfsd-fuse", "fuse.portal", "hugetlbfs", "mqueue", "nfsd", "nsfs", "proc", "pstore",
    "ramfs", "rpc_pipefs", "securityfs", "selinuxfs", "sysfs", "tracefs",
))  # fmt: skip
"""Kinds that are never asked. A question to `autofs` would mount something."""
_IMAGES = frozenset(
    ("composefs", "cramfs", "erofs", "fuse.snapfuse", "fuse.squashfuse", "iso9660", "squashfs")
)
_LAYERS = frozenset(("aufs", "fuse.fuse-overlayfs", "overlay", "shiftfs"))
"""Kinds that show the space of another file system."""
_SYSTEM = re.compile(r"/(?:run|dev|sys|proc)(?:/|$)")
_OF_CONTAINERS = re.compile(
    r"(?:/var/lib/(?:docker|containers|containerd|kubelet|lxc|lxd|incus|machines|rancher)"
    r"|/var/snap/(?:lxd/common/lxd|docker/common/var-lib-docker)|.*/\.local/share/(?:containers|docker))"
    r"/(?P<below>.+)|.*/[0-9a-f]{64}(?:/.*)?",
    re.DOTALL,
)
_LAYER = re.compile(r"/[0-9a-f]{64}(?:-init)?$")
_STORE = re.compile(r"(?:storage-pools/)?[^/]+")
"""Folders of a container engine at which people mount a disk for it."""


class FileSystem(NamedTuple):
    """One file system, or one pool of ZFS or LVM. It goes by the first of its `mounts`."""

    mounts: tuple[Mount, ...]
    may_hang: bool
    """True if a server answers for it, or for a folder above it."""
    is_dataset: bool = False
    """True for a part of a pool of ZFS that has a row of its own."""

    @property
    def path(self) -> str:
        return self.mounts[0].path

    @property
    def kind(self) -> str:
        return self.mounts[0].kind

    @property
    def device(self) -> str:
        """Its device, the name of its pool, or its server and folder."""
        return self.mounts[0].source if self.is_dataset else _device(self.mounts[0])

    @property
    def is_share(self) -> bool:
        """True if it is on another machine, so that other hosts may have it, too."""
        return _is_share(self.mounts[0])

    @property
    def is_local(self) -> bool:
        return not self.mounts[0].has_server or self.kind == "fuseblk"

    @property
    def is_image_if_read_only(self) -> bool:
        return self.kind in _LAYERS or self.kind == "udf" or self.device.startswith("/dev/loop")

    @property
    def places(self) -> list[str]:
        """The folders to ask for its space. Each dataset of ZFS knows only its own share of the pool."""
        if self.kind != ZFS:
            return [self.path]
        folders = {each.source: each.path for each in self.mounts[::-1] if each.path.startswith("/")}
        return list(folders.values())

    @property
    def server(self) -> str:
        """The machine that serves it; without one its own folder."""
        return re.split("[:/]", self.device.lstrip("/"))[0] if self.is_share else self.path


def pool_of(mount: Mount) -> tuple[str, str]:
    """Returns what is the same for all mounts that draw on one space. The subvolumes of btrfs have one number."""
    return (ZFS, _device(mount)) if mount.kind == ZFS else ("", mount.number)


def file_systems(
    table: Sequence[Mount], ignored: Sequence[str] = (), zfs_pools: Iterable[str] = ()
) -> list[FileSystem]:
    """Returns the file systems that can fill up. `ignored`: patterns for the folders or devices of those to leave out.
    One of `zfs_pools` that has no folder, as one with only volumes, goes by its name."""
    mounts = visible_mounts(table)
    served = {each.path for each in mounts if each.has_server and each.kind != "autofs"} - {"/"}
    pools: dict[tuple[str, str], list[Mount]] = {}
    shares: dict[str, tuple[str, str]] = {}
    of_system = {each.number for each in mounts if each.kind == "tmpfs" and _SYSTEM.match(each.path)}
    counted = list(filter(_counts, mounts))
    numbers = {each.number for each in counted}
    counted += [each for each in mounts if each.number not in numbers and _is_disk_of_volume(each)]
    for mount in sorted(counted, key=_main_first):
        if mount.number in of_system and mount.root != "/":  # as a sandbox hides folders with parts of /run
            continue
        pool = shares.setdefault(mount.source, pool_of(mount)) if _is_share(mount) else pool_of(mount)
        pools.setdefault(pool, []).append(mount)
    for name in zfs_pools:
        pools.setdefault((ZFS, name), [Mount(name, ZFS, name)])
    found = (
        FileSystem(tuple(each), each[0].has_server or _is_below(each[0].path, served))
        for each in pools.values()
    )
    return [each for each in found if not is_ignored(ignored, each.path, each.device)]


def is_ignored(ignored: Iterable[str], *names: str) -> bool:
    """Returns True if a pattern of `ignore_disks` matches a folder or a device."""
    patterns = (pattern.rstrip("/") or "/" for pattern in ignored)
    shown = [host_text(name) for name in names]
    return any(name == pattern or fnmatchcase(name, pattern) for pattern in patterns for name in shown)


def takes_no_writes(file_system: FileSystem, seen_by_init: Sequence[Mount]) -> bool:
    """Returns True if a file system is read-only. `seen_by_init`: its mounts as process 1 has them, which count because a
    sandbox shows the agent read-only mounts of sound file systems."""
    return all(each.is_read_only for each in seen_by_init or file_system.mounts)


def _counts(mount: Mount) -> bool:
    if mount.kind in _IMAGES or (mount.kind == ZFS and "@" in mount.source):
        return False
    if mount.path == "/":
        return True
    if mount.kind in _WITHOUT_SPACE or mount.kind in _LAYERS or _SYSTEM.match(mount.path):
        return False
    if (found := _OF_CONTAINERS.fullmatch(mount.path)) is not None:
        return mount.kind != "tmpfs" and _STORE.fullmatch(found["below"] or "") is not None
    return True


def _is_disk_of_volume(mount: Mount) -> bool:
    """Returns True for a block device below a container engine's folder, unless it is the layer of one container."""
    found = _OF_CONTAINERS.fullmatch(mount.path)
    is_volume = found is not None and not _LAYER.search(mount.path) and not _SYSTEM.match(mount.path)
    return is_volume and mount.source.startswith("/dev/") and mount.kind not in _IMAGES


def _main_first(mount: Mount) -> tuple[bool, bool, int, int, str]:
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
