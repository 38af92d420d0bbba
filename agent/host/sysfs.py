"""Reads files and folders of sysfs, which may vanish at any moment."""

from __future__ import annotations

from pathlib import Path


def read_word(path: Path) -> str:
    """Returns the text of a file of sysfs; an empty string if it can't be read."""
    try:
        return path.read_bytes().decode("ascii", "replace").strip()
    except OSError:
        return ""


def entries(folder: Path, pattern: str) -> list[Path]:
    """Returns the matching entries of a folder of sysfs in their order, `temp2` before `temp10`."""
    try:
        return sorted(folder.glob(pattern), key=lambda path: (len(path.name), path.name))
    except OSError:
        return []
