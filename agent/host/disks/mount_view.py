"""Compares the agent's mount table with that of process 1, to correct for a sandbox or container. Pure."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from agent.host.disks.file_systems import FileSystem, file_systems, is_mounted_read_only
from agent.system.files.mounts import PRIVATE_TMP, Mount, host_mounts, parse_mounts, visible_mounts


class MountView(NamedTuple):
    """The host's file systems, as seen from the mount namespaces of both the agent and process 1."""

    visible: Sequence[FileSystem] = ()
    hidden: Sequence[FileSystem] = ()
    """File systems that are mounted on the host, but nowhere in the agent's mount namespace."""
    mount_points: frozenset[str] = frozenset()
    """All mount points, including hidden and unmonitored ones."""
    init_mounts: Mapping[str, Sequence[Mount]] | None = None
    """Process 1's mounts of the file systems that look read-only, by device number; None if its table is unreadable."""

    def is_read_only(self, file_system: FileSystem) -> bool:
        """Returns True if a file system is read-only for the host, not just in the agent's sandbox."""
        if all(mount.is_all_read_only for mount in file_system.mounts):
            return True
        if self.init_mounts is None or not is_mounted_read_only(file_system, ()):
            return False
        numbers = {mount.number for mount in file_system.mounts}
        seen_by_init = [mount for number in numbers for mount in self.init_mounts.get(number, ())]
        return is_mounted_read_only(file_system, seen_by_init)


def compare_tables(
    own_text: bytes, init_text: bytes, ignored: Sequence[str], zfs_pools: Sequence[str]
) -> MountView:
    """Returns the host's file systems from the mountinfo of the agent and of process 1 (empty if unreadable)."""
    own_table = parse_mounts(own_text)
    own_mounts = host_mounts(own_table)
    visible = file_systems(own_table, ignored, zfs_pools)
    if init_text == own_text:
        mount_points = frozenset(mount.path for mount in visible_mounts(own_table))
        return MountView(visible, (), mount_points, _mounts_of_read_only(own_mounts, own_table))

    # Without the table of process 1, the agent's own table still has the mounts that `PrivateTmp=` covers.
    init_table = parse_mounts(init_text) or [mount for mount in own_table if PRIVATE_TMP not in mount.root]
    own_numbers = {mount.number for mount in own_mounts}
    hidden = [
        file_system
        for file_system in file_systems(init_table, ignored)
        if own_numbers.isdisjoint(mount.number for mount in file_system.mounts)
    ]
    # `ProtectHome=tmpfs` covers a disk with an empty file system, which must not pass for that disk.
    hidden_paths = {file_system.path for file_system in hidden}
    visible = [each for each in visible if not (each.path in hidden_paths and each.mounts[0].is_read_only)]
    # Process 1 has no sandbox, so all of its mounts are the host's.
    on_host = visible_mounts(init_table) if init_text else host_mounts(init_table)
    mount_points = frozenset(mount.path for mount in (*own_mounts, *on_host))
    init_mounts = _mounts_of_read_only(own_mounts, init_table) if init_text else None
    return MountView(visible, hidden, mount_points, init_mounts)


def _mounts_of_read_only(own_mounts: Sequence[Mount], init_table: Sequence[Mount]) -> dict[str, list[Mount]]:
    by_number: dict[str, list[Mount]] = {mount.number: [] for mount in own_mounts if mount.is_read_only}
    for mount in init_table:
        if mount.number in by_number:
            by_number[mount.number].append(mount)
    return by_number
