"""Checks and fixes the permissions of a home's folders. A user with write access could add keys and operators."""

import logging
import stat
from pathlib import Path

from agent.system.home import Home
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

OTHERS_WRITE = 0o022


def writable_by_others(home: Home) -> list[Path]:
    """Returns the home's config, state and run folders that other users can write to."""
    writable = []
    for folder in dict.fromkeys((home.config, home.state, home.run)):
        with log_and_ignore(logger, "reading a folder's permissions", OSError):
            if stat.S_IMODE(folder.stat().st_mode) & OTHERS_WRITE:
                writable.append(folder)
    return writable


def fix_permissions(home: Home) -> list[Path]:
    """Removes write permission for group and others, and returns the fixed folders. Skips other users' folders."""
    fixed = []
    for folder in writable_by_others(home):
        with log_and_ignore(logger, "fixing a folder's permissions", OSError):
            folder.chmod(stat.S_IMODE(folder.stat().st_mode) & ~OTHERS_WRITE)
            fixed.append(folder)
    return fixed
