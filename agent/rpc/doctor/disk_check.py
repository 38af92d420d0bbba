"""Checks for `qd doctor` that a folder is writable, and names the mount point if its disk is full."""

import errno
import os
from pathlib import Path

from agent.protocol.api.doctor import DoctorCheck
from agent.system.files.disk_reserve import FREE_MIN_BYTES
from agent.system.files.full_disk import DISK_FULL_ERRNOS, mount_of, nearest_folder, write_error
from agent.text.quantities import size_text


def disk_check(folder: Path) -> DoctorCheck:
    """Checks that the folder's file system has free space and inodes, and is writable. The folder need not exist."""
    nearest = nearest_folder(folder)
    mount = mount_of(nearest)
    try:
        disk = os.statvfs(nearest)
        error = write_error(folder, flush=True) if nearest == folder else None
    except OSError as os_error:
        return _check(False, f"{folder}: not readable: {os_error.strerror}")
    free = disk.f_frsize * disk.f_bavail  # as `df` counts: without the blocks that are kept for root
    free_text = f"{size_text(free)} left on {mount}"
    if disk.f_files and not disk.f_ffree:
        return _check(
            False, f"{folder}: {mount} has no free inodes, though {free_text}; remove some files there"
        )
    if free < FREE_MIN_BYTES or error == errno.ENOSPC:
        remedy = f"free some space: `du -xh {mount} | sort -h | tail` shows the largest folders"
        return _check(False, f"{folder}: the disk is full, {free_text}; {remedy}")
    if error in DISK_FULL_ERRNOS:
        return _check(
            False, f"{folder}: {os.strerror(error)}, though {free_text}; free some space, or raise the limit"
        )
    if error is not None:
        return _check(False, f"{folder}: can't be written to: {os.strerror(error)}")
    return _check(True, f"{folder}: {free_text}")


def _check(ok: bool, text: str) -> DoctorCheck:
    return {"what": "disk", "ok": ok, "text": text}
