"""Reads LVM thin pools from the device mapper. LVM's own commands would scan the disks, and wake them."""

import contextlib
import re
from collections.abc import Collection
from pathlib import Path

from agent.host.disks.file_systems import THIN_POOL, FileSystem
from agent.host.disks.space import Space
from agent.host.sysfs import are_devices_hidden, read_sysfs, sorted_glob
from agent.system.files.mounts import Mount

DM_STATUS = ("dmsetup", "status", "--noflush")
"""Command that prints the device mapper's status. Without `--noflush`, each run makes thin pools write their metadata."""
_DATA = "_tdata"
_STATUS = re.compile(
    r"^(?P<name>\S+?)(?:-tpool)?: \d+ (?P<sectors>\d{1,18}) thin-pool "
    r"(?:\d+ (\d{1,18})/(\d{1,18}) (\d{1,18})/([1-9]\d{0,17}) \S+ (?P<mode>\w+)|Fail|Error)",
    re.MULTILINE,
)


def group_and_volume(mapped: str) -> tuple[str, str]:
    """Splits a device mapper name into (volume group, logical volume): `my--group-root` gives `my-group` and `root`."""
    group, _, volume = mapped.replace("--", "\0").partition("-")
    return group.replace("\0", "-"), volume.replace("\0", "-")


def active_thin_pools(root: Path) -> list[FileSystem]:
    """Returns the active LVM thin pools. The list is empty in a container, which has no mapped devices."""
    names = sorted(name.removesuffix(_DATA) for name in _mapped_names(root) if name.endswith(_DATA))
    mounts = (Mount("/".join(group_and_volume(name)), THIN_POOL, f"/dev/mapper/{name}") for name in names)
    return [FileSystem((mount,), may_hang=False) for mount in mounts]


def _mapped_names(root: Path) -> list[str]:
    with contextlib.suppress(OSError):
        return [node.name for node in (root / "dev/mapper").iterdir()]
    if are_devices_hidden(root):
        return [read_sysfs(file) for file in sorted_glob(root / "sys/block", "dm-*/dm/name")]
    return []


def parse_thin_pools(output: str, pools: Collection[FileSystem]) -> dict[str, Space]:
    """Parses the output of DM_STATUS into the space of each pool, by name. Metadata usage is reported as inodes."""
    paths = {Path(pool.device).name: pool.path for pool in pools}
    spaces = {}
    for status in _STATUS.finditer(output):
        size = int(status["sectors"]) * 512
        if status["mode"] is None:  # The status is `Fail` or `Error`.
            space = Space(size, size, 0, is_stopped=True)
        else:
            used_metadata, metadata, used, blocks = map(int, status.groups()[2:6])
            space = Space.of(
                size // blocks, blocks, blocks - used, blocks - used, metadata, metadata - used_metadata
            )
        if status["name"] in paths:
            spaces[paths[status["name"]]] = space._replace(is_stopped=status["mode"] in (None, "ro"))
    return spaces
