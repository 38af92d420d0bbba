"""Reads files and folders of sysfs, which may vanish at any moment."""

from __future__ import annotations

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
        return sorted(folder.glob(pattern), key=lambda path: (len(path.name), path.name))
    except OSError:
        return []
