"""Lets a run of `qd heartbeat` find earlier runs of the same job that are still running.

Each run binds an abstract socket whose name contains its start time. The kernel lists these sockets, and removes each
when its process exits, so a killed run leaves nothing behind.
"""

import contextlib
import logging
import re
import socket
import zlib
from collections.abc import Iterator
from pathlib import Path

from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

SOCKETS = Path("/proc/net/unix")


class RunMarks:
    """Tracks which executions of one monitored job, such as a cron job, are in progress.

    The constructor's arguments together identify the job on this host. No method raises OSError.
    """

    def __init__(self, *job: str | None) -> None:
        self._prefix = f"qd-heartbeat/{zlib.crc32(ascii(job).encode())}/"

    @contextlib.contextmanager
    def running(self, started_at_ms: int) -> Iterator[None]:
        """Marks a run of the job as in progress for the duration of the block."""
        with contextlib.ExitStack() as stack:
            with log_and_ignore(logger, "marking the run", OSError):
                marker = stack.enter_context(socket.socket(socket.AF_UNIX))
                marker.bind(f"\0{self._prefix}{started_at_ms}")
            yield

    def oldest_before(self, at_ms: int) -> int | None:
        """Returns the start time of the oldest run that began before `at_ms` and is still running, or None."""
        try:
            starts = re.findall(rf"(?m) @{self._prefix}(\d{{1,15}})$".encode(), SOCKETS.read_bytes())
        except OSError as error:
            logger.debug("earlier runs can't be listed (%s)", type(error).__name__)
            return None
        return min((ms for ms in map(int, starts) if ms < at_ms), default=None)
