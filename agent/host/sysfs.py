"""Reads files and folders of sysfs, which may vanish at any moment."""

import os
from pathlib import Path


def read_sysfs(path: Path) -> str:
    """Returns the stripped text of a sysfs or procfs file, or an empty string if the file can't be read."""
    try:
        return path.read_bytes().decode("ascii", "replace").strip()
    except OSError:
        return ""


def sorted_glob(folder: Path, pattern: str) -> list[Path]:
    """Returns the paths in `folder` that match a glob, in natural order (`temp2` before `temp10`); empty on error."""
    try:
        if not os.listdir(folder):  # noqa: PTH208 - polled folders are often missing or empty, and a glob costs far more
            return []
        return sorted(folder.glob(pattern), key=lambda path: (len(path.name), path.name))
    except OSError:
        return []


def are_devices_hidden(root: Path) -> bool:
    """Returns True if a sandbox has replaced /dev, as `PrivateDevices=` does: udev runs, but its links are missing."""
    if os.access(root / "dev/block", os.F_OK) or os.access(root / "run/systemd/container", os.F_OK):
        return False
    return os.access(root / "run/udev/control", os.F_OK)


def is_own_device(root: Path, name: str) -> bool:
    """Returns True if a device that the kernel lists belongs to this host. A container also sees its host's devices."""
    return (root / "dev" / name).exists() or are_devices_hidden(root)
