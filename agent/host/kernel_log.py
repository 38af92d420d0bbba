"""Errors in the kernel's log, such as a process that was killed for want of memory, or a disk that fails.

Only root may read the log on most hosts. Elsewhere no line is found.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from pathlib import Path
from typing import NamedTuple

from agent.process.event_log import plain
from agent.process.host_text import host_text
from agent.process.host_time import host_time_ms

KMSG = Path("/dev/kmsg")
ERROR = 3
"""Lowest priority of an error in syslog(3); the ones below are worse."""
LINES_KEPT = 12
LINE_MAX_CHARS = 240
RECORD_MAX_BYTES = 8192
"""Maximum size of a record, by the kernel's own limit."""
RECORDS_A_CALL = 2000


class KernelLine(NamedTuple):
    """Line of the kernel's log, with its Unix time in milliseconds."""

    at_ms: int
    text: str


class KernelLog:
    """Errors that the kernel reported since the boot, as far as its log still has them."""

    def __init__(self, path: Path = KMSG) -> None:
        self._fd: int | None = None
        with contextlib.suppress(OSError):
            self._fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        self.errors: deque[KernelLine] = deque(maxlen=LINES_KEPT)
        """Newest errors, oldest first."""
        self.count = 0
        """Number of errors that were read."""

    def read(self) -> list[KernelLine]:
        """Returns the new errors, from at most RECORDS_A_CALL records."""
        before = self.count
        self._read_records()
        return list(self.errors)[max(0, len(self.errors) - self.count + before) :]

    def _read_records(self) -> None:
        boot_ms = round((time.time() - time.clock_gettime(time.CLOCK_MONOTONIC)) * 1000)
        for _ in range(RECORDS_A_CALL):
            if self._fd is None:
                return
            try:
                record = os.read(self._fd, RECORD_MAX_BYTES)
            except BlockingIOError:
                return
            except BrokenPipeError:  # the kernel has overwritten older records; the next call continues
                continue
            except OSError:  # no permission
                self.close()
                return
            if not record:
                return
            if (line := parse_record(record, boot_ms)) is not None:
                self.errors.append(line)
                self.count += 1

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def parse_record(record: bytes, boot_ms: int) -> KernelLine | None:
    """Returns the line in a record `PRIORITY,NUMBER,MICROSECONDS,…;TEXT`, or None if it is no error of the kernel."""
    head, _, rest = record.partition(b";")
    fields = head.split(b",")
    if len(fields) < 3 or not all(field.isdigit() for field in fields[:3]) or int(fields[0]) > ERROR:
        return None
    text = plain(host_text(rest.partition(b"\n")[0]))
    return KernelLine(boot_ms + (host_time_ms(fields[2], 10**6) or 0), text[:LINE_MAX_CHARS])
