"""Atomic file writes, and refusals that name the cause of a disk error."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from agent.process.system.full_disk import DISK_FULL_ERRNOS
from discovery.errors import Refused

TEMPORARY_SUFFIX = ".tmp"


def disk_refusal(error: OSError, subject: str) -> Refused:
    """Refusal for a disk error: `disk_full`, or `disk` for any other cause."""
    if error.errno in DISK_FULL_ERRNOS:
        return Refused("disk_full", f"{subject}: {error.strerror}; it continues when there is free space")
    return Refused("disk", f"{subject}: {error.strerror or error}; check the disk")


def free_bytes(place: Path) -> int:
    """Bytes that this user can still write on the disk of a folder."""
    return shutil.disk_usage(place).free


def write_atomically(path: Path, data: bytes) -> None:
    """Replaces a file atomically: after a power cut it has the old or the new content. After an OSError the old file is
    still there.
    """
    temporary = path.with_name(path.name + TEMPORARY_SUFFIX)
    try:
        with temporary.open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    """Makes renames in a folder survive a power cut."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
