"""Measures free disk space, and converts disk errors to `Refused`."""

import shutil
from pathlib import Path

from agent.system.files.full_disk import DISK_FULL_ERRNOS
from discovery.errors import Refused


def disk_refusal(error: OSError, subject: str) -> Refused:
    """Converts a disk error to Refused, with the code `disk_full` if space ran out and `disk` otherwise."""
    if error.errno in DISK_FULL_ERRNOS:
        return Refused("disk_full", f"{subject}: {error.strerror}; free some space to continue")
    return Refused("disk", f"{subject}: {error.strerror or error}; check the disk")


def free_bytes(folder: Path) -> int:
    """Returns the bytes available to this user on the folder's file system."""
    return shutil.disk_usage(folder).free
