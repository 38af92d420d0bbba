"""Permissions of a home's folders: a user who can write to one could put keys and operators there."""

from __future__ import annotations

import contextlib
import stat
from pathlib import Path

from agent.process.home import Home

OTHERS_WRITE = 0o022


def writable_by_others(home: Home) -> list[Path]:
    """Returns those of the folders config, state and run that other users can write to."""
    found = []
    for folder in dict.fromkeys((home.config, home.state, home.run)):
        with contextlib.suppress(OSError):
            if stat.S_IMODE(folder.stat().st_mode) & OTHERS_WRITE:
                found.append(folder)
    return found


def fix_permissions(home: Home) -> list[Path]:
    """Removes the write permission of other users; returns the corrected folders. Skips folders of another owner."""
    mended = []
    for folder in writable_by_others(home):
        with contextlib.suppress(OSError):
            folder.chmod(stat.S_IMODE(folder.stat().st_mode) & ~OTHERS_WRITE)
            mended.append(folder)
    return mended
