"""Deletes the logs and snapshots of daemons a week after they are removed from the spec.

The week starts when an agent first finds the unused folder and puts a marker file in it. So files don't expire just
because the host was off, or because the agent started before it had the spec.
"""

import logging
import re
import shutil
import time
from collections.abc import Collection
from pathlib import Path

from agent.system.clocks.steady_clock import retention
from discovery.error_log import log_and_ignore
from discovery.time_units import DAY_S

logger = logging.getLogger(__name__)

RETENTION_S = 7 * DAY_S
LOGS_MAX_BYTES = 512 << 20
"""Total size limit for the logs of removed daemons. The logs of the earliest removed daemons are deleted first."""
MARK = "left"
DAEMON_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")


def has_log(folder: Path, name: str) -> bool:
    """Returns True if `folder` contains a log for the daemon. `name` is validated, because it may come from a peer."""
    return DAEMON_NAME.fullmatch(name) is not None and (folder / name / "log").exists()


def delete_former(folder: Path, present: Collection[str], logs_max_bytes: int = LOGS_MAX_BYTES) -> None:
    """Deletes the files of removed daemons after a week, and their oldest logs beyond `logs_max_bytes` in total.

    `present` names the daemons that still exist. Disk errors are ignored, and the next call tries again.
    """
    former: list[tuple[float, Path]] = []
    for daemon in folder.glob("[!.]*"):
        with log_and_ignore(logger, "checking a daemon's folder", OSError):
            if daemon.name in present:
                (daemon / MARK).unlink(missing_ok=True)
            elif daemon.is_dir() and not daemon.is_symlink():
                former.append((_left_at_s(daemon), daemon))

    total = 0
    for left_at_s, daemon in sorted(former, reverse=True):
        if time.time() - left_at_s > retention(RETENTION_S):
            shutil.rmtree(daemon, ignore_errors=True)
            continue
        with log_and_ignore(logger, "deleting a removed daemon's logs", OSError):
            logs = list(daemon.glob("log*"))
            total += sum(path.lstat().st_blocks * 512 for path in logs)  # a rotated log may begin with a hole
            if total > logs_max_bytes:
                for path in logs:
                    path.unlink()


def _left_at_s(daemon: Path) -> float:
    """Returns the approximate Unix time at which the daemon with this folder was removed from the spec.

    The first call records the time by creating a marker file. The result is the newest modification time in the folder,
    because the daemon may have run again since then.
    """
    if not (daemon / MARK).exists():
        # On a full disk, the daemon's newest file counts.
        with log_and_ignore(logger, "marking a removed daemon", OSError):
            (daemon / MARK).touch(0o600)
    return max((path.lstat().st_mtime for path in daemon.iterdir()), default=0.0)
