"""Free space of a disk, and refusals that name the cause of a disk error."""

from __future__ import annotations

import shutil
from pathlib import Path

from agent.process.system.full_disk import DISK_FULL_ERRNOS
from discovery.errors import Refused


def disk_refusal(error: OSError, subject: str) -> Refused:
    """Refusal for a disk error: `disk_full`, or `disk` for any other cause."""
    if error.errno in DISK_FULL_ERRNOS:
        return Refused("disk_full", f"{subject}: {error.strerror}; free some space to continue")
    return Refused("disk", f"{subject}: {error.strerror or error}; check the disk")


def free_bytes(place: Path) -> int:
    """Bytes that this user can still write on the disk of a folder."""
    return shutil.disk_usage(place).free
