"""Errors in the kernel's log, such as a process that was killed for want of memory, or a disk that fails.

Only root may read the log on most hosts. Elsewhere no line is found.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections import deque
from pathlib import Path
from typing import NamedTuple

from agent.host.disk_lines import MARKS, DiskLines
from agent.host.memory_kills import KillLines, MemoryKill
from agent.process.event_log import without_controls
from agent.process.host_text import host_text
from agent.process.host_time import host_time_ms
from agent.process.masking import Source, mask

KMSG = Path("/dev/kmsg")
ERROR = 3
"""Lowest priority of an error in syslog(3); the ones below are worse."""
LINES_KEPT = 12
LINE_MAX_CHARS = 240
RECORD_MAX_BYTES = 8192
"""Maximum size of a record, by the kernel's own limit."""
RECORDS_A_CALL, RECORDS_IN_LOG = 2000, 100_000
_ESCAPED = re.compile(rb"\\x([0-9a-f]{2})")
"""The kernel writes each byte that is not printable ASCII in this way, and the backslash, too."""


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
        self._returned = 0
        self._disk_lines = DiskLines()
        self._kill_lines = KillLines()
        self._kills: deque[MemoryKill] = deque(maxlen=LINES_KEPT)

    @property
    def is_readable(self) -> bool:
        return self._fd is not None

    def take_kills(self) -> list[MemoryKill]:
        """Returns the kills for want of memory that `read` has found since the last call."""
        kills = list(self._kills)
        self._kills.clear()
        return kills

    def read(self) -> list[KernelLine]:
        """Returns the new errors, from at most RECORDS_A_CALL records."""
        self._read_records(RECORDS_A_CALL)
        new, self._returned = self.count - self._returned, self.count
        return list(self.errors)[max(0, len(self.errors) - new) :]

    def disk_lines(self) -> DiskLines:
        """Returns the disk errors and stopped file systems. Reads the whole log, since a later mount ends a stop."""
        self._read_records(RECORDS_IN_LOG)
        return self._disk_lines

    def _read_records(self, most: int) -> None:
        boot_ms = round((time.time() - time.clock_gettime(time.CLOCK_MONOTONIC)) * 1000)
        for _ in range(most):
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
            if b"oom-kill:" in record or b"Killed process" in record:
                whole = _whole_line(record, boot_ms)
                if whole is not None and (kill := self._kill_lines.take(*whole[1])):
                    self._kills.append(kill)
            elif any(mark in record for mark in MARKS) and (whole := _whole_line(record, boot_ms)):
                self._disk_lines.take(int(record.split(b",")[1]), *whole[1])

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def parse_record(record: bytes, boot_ms: int) -> KernelLine | None:
    """Returns the line in a record `PRIORITY,NUMBER,MICROSECONDS,…;TEXT`, or None if it is no error of the kernel."""
    whole = _whole_line(record, boot_ms)
    if whole is None or whole[0] > ERROR:
        return None
    return whole[1]._replace(text=mask(Source.KERNEL_LOG, whole[1].text, max_chars=LINE_MAX_CHARS))


def _whole_line(record: bytes, boot_ms: int) -> tuple[int, KernelLine] | None:
    """Returns the priority and the line of a record."""
    head, _, rest = record.partition(b";")
    fields = head.split(b",")
    if len(fields) < 3 or not all(field.isdigit() for field in fields[:3]):
        return None
    line = _ESCAPED.sub(lambda found: bytes([int(found[1], 16)]), rest.partition(b"\n")[0])
    text = without_controls(host_text(line.replace(b"\n", b" ").replace(b"\t", b" ")))
    return int(fields[0]), KernelLine(boot_ms + (host_time_ms(fields[2], 10**6) or 0), text)
