"""Lets a run of `qd heartbeat` find earlier runs that still go on.

Each run binds an abstract socket whose name has its start. The kernel lists these, and drops each with its process, so a
run that was killed leaves nothing behind.
"""

from __future__ import annotations

import contextlib
import re
import socket
import zlib
from collections.abc import Iterator
from pathlib import Path

SOCKETS = Path("/proc/net/unix")


class RunMarks:
    """The marks of one job. `job` tells it from all others on this host. No method raises OSError."""

    def __init__(self, *job: str | None) -> None:
        self._prefix = f"qd-heartbeat/{zlib.crc32(ascii(job).encode())}/"

    @contextlib.contextmanager
    def running(self, started_at_ms: int) -> Iterator[None]:
        with contextlib.ExitStack() as held:
            with contextlib.suppress(OSError):
                held.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0{self._prefix}{started_at_ms}")
            yield

    def oldest_before(self, at_ms: int) -> int | None:
        """Returns the start of the oldest run that began before this time, and hasn't ended."""
        try:
            starts = re.findall(rf"(?m) @{self._prefix}(\d{{1,15}})$".encode(), SOCKETS.read_bytes())
        except OSError:
            return None
        return min((ms for ms in map(int, starts) if ms < at_ms), default=None)
