"""Folders of daemons that have left the spec: their logs and snapshots stay for a week, and are then deleted.

The week begins when an agent first finds the folder without its daemon, and marks it. So the time in which a host was off
doesn't count, and neither does a start at which the spec is not known yet.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import time
from collections.abc import Collection
from pathlib import Path

KEPT_S = 7 * 24 * 3600
LOGS_MAX_BYTES = 512 << 20
"""Limit for the logs of all former daemons. Beyond it those of the daemons that left first are deleted."""
MARK = "left"
DAEMON_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")


def has_log(folder: Path, name: str) -> bool:
    """Returns True if the folder of all daemons has a log under this name, which may come from the network."""
    return DAEMON_NAME.fullmatch(name) is not None and (folder / name / "log").exists()


def delete_former(folder: Path, present: Collection[str], logs_max_bytes: int = LOGS_MAX_BYTES) -> None:
    """Deletes what is too old or too much of all daemons but the present ones. What the disk refuses waits for the next
    call."""
    former: list[tuple[float, Path]] = []
    for daemon in folder.glob("[!.]*"):
        with contextlib.suppress(OSError):
            if daemon.name in present:
                (daemon / MARK).unlink(missing_ok=True)
            elif daemon.is_dir() and not daemon.is_symlink():
                former.append((_left_at_s(daemon), daemon))
    total = 0
    for left_at_s, daemon in sorted(former, reverse=True):
        if time.time() - left_at_s > KEPT_S:
            shutil.rmtree(daemon, ignore_errors=True)
            continue
        with contextlib.suppress(OSError):
            logs = list(daemon.glob("log*"))
            total += sum(path.lstat().st_blocks * 512 for path in logs)  # a rotated log may begin with a hole
            for path in logs if total > logs_max_bytes else ():
                path.unlink()


def _left_at_s(daemon: Path) -> float:
    """Returns when a daemon has left, and marks it the first time. One that was back between two calls has newer files
    than its mark."""
    if not (daemon / MARK).exists():
        with contextlib.suppress(OSError):  # on a full disk its newest file counts
            (daemon / MARK).touch(0o600)
    return max((path.lstat().st_mtime for path in daemon.iterdir()), default=0.0)
