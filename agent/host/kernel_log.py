"""Reads errors from the kernel log, such as out-of-memory kills and disk failures.

On most hosts only root may read the log. A confined agent reads the journal's copy; for others it appears empty.
"""

import logging
import os
import re
import time
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from agent.host.disk_lines import DISK_KEYWORDS, DiskLines
from agent.host.memory_kills import CONTAINER_MARKS, KillParser, MemoryKill
from agent.protocol.lists.listing import UnreadSource
from agent.system.clocks.host_time import host_time_ms
from agent.system.platform.privileges import is_confined, needs_root
from agent.text.masking import Source, mask
from discovery.error_log import log_and_ignore
from discovery.text import clean
lazy from agent.host.kernel_journal import KernelJournal

logger = logging.getLogger(__name__)


KMSG = Path("/dev/kmsg")
ERROR = 3
"""The syslog(3) priority of an error. Lower numbers are more severe."""
LINES_MAX = 12
LINE_MAX_CHARS = 240
RECORD_MAX_BYTES = 8192
"""Maximum size of a record, by the kernel's own limit."""
RECORDS_PER_READ = 2000
RECORDS_IN_LOG = 100_000
_ESCAPED = re.compile(rb"\\x([0-9a-f]{2})")
"""Matches the hex escapes that /dev/kmsg uses for backslashes and for bytes other than printable ASCII."""


class KernelLine(NamedTuple):
    """Line of the kernel's log, with its Unix time in milliseconds."""

    at_ms: int
    text: str


class KernelLog:
    """Reads /dev/kmsg incrementally, and collects recent errors, OOM kills and disk errors."""

    def __init__(self, path: Path = KMSG) -> None:
        self._fd: int | None = None
        with log_and_ignore(logger, "opening the kernel log", OSError):
            self._fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        self.errors: deque[KernelLine] = deque(maxlen=LINES_MAX)
        """Newest errors, oldest first."""
        self.count = 0
        """Number of errors that were read."""
        self._returned_count = 0
        self._disk_lines = DiskLines()
        self._kill_lines = KillParser()
        self._kills: deque[MemoryKill] = deque(maxlen=LINES_MAX)
        # In a system container, the kernel and its log belong to another host.
        self._is_denied = self._fd is None and not any(map(os.path.exists, CONTAINER_MARKS))
        self._journal: KernelJournal | None = None

    @property
    def is_readable(self) -> bool:
        return self._fd is not None or self._disk_lines.is_from_journal

    async def follow_journal(self) -> None:
        """Follows the kernel's messages in the systemd journal, if the agent is sandboxed and may not read /dev/kmsg."""
        if self._is_denied and is_confined():
            self._journal = self._journal or KernelJournal(self._add_from_journal)
            await self._journal.run()

    def _add_from_journal(self, records: Iterable[bytes]) -> None:
        """Adds messages from the journal, given in the format of /dev/kmsg."""
        self._disk_lines.is_from_journal = True
        boot_ms = _boot_ms()
        for record in records:
            self._add_record(record, boot_ms)

    def unread(self) -> list[UnreadSource]:
        """Returns a monitoring gap if a non-root agent can read kernel messages from neither /dev/kmsg nor the journal."""
        if not self._is_denied or (self._journal is not None and self._journal.is_following):
            return []
        if is_confined():
            cause = "`journalctl --dmesg` shows the agent nothing"
        elif os.geteuid() != 0:
            cause = needs_root()
        else:
            return []
        effect = "I/O errors, and file systems that they stop, can go unnoticed, and out-of-memory kills name no process"
        return [UnreadSource("kernel log", f"{effect}; {cause}", is_absent=True)]

    def take_kills(self) -> list[MemoryKill]:
        """Returns and clears the OOM kills that `read` has collected."""
        kills = list(self._kills)
        self._kills.clear()
        return kills

    def read(self) -> list[KernelLine]:
        """Returns the new errors, from at most RECORDS_PER_READ records."""
        self._read_records(RECORDS_PER_READ)
        new_count = self.count - self._returned_count
        self._returned_count = self.count
        return list(self.errors)[max(0, len(self.errors) - new_count) :]

    def disk_lines(self) -> DiskLines:
        """Returns the disk errors in the kernel log, and the file systems that the kernel has shut down.

        Reads the log to its end first, because a later line may show that such a file system was mounted again.
        """
        self._read_records(RECORDS_IN_LOG)
        return self._disk_lines

    def _read_records(self, limit: int) -> None:
        boot_ms = _boot_ms()
        for _ in range(limit):
            if self._fd is None:
                return
            try:
                record = os.read(self._fd, RECORD_MAX_BYTES)
            except BlockingIOError:
                return
            except BrokenPipeError:  # the kernel has overwritten older records; the next call continues
                continue
            except OSError:  # no permission
                logger.debug("the kernel log is unreadable, closing it")
                self.close()
                return
            if not record:
                return
            self._add_record(record, boot_ms)

    def _add_record(self, record: bytes, boot_ms: int) -> None:
        error = parse_record(record, boot_ms)
        if error is not None:
            self.errors.append(error)
            self.count += 1

        # OOM and disk messages matter at any priority, and are parsed untruncated.
        is_about_oom = b"oom-kill:" in record or b"Killed process" in record
        if not is_about_oom and not any(mark in record for mark in DISK_KEYWORDS):
            return
        parsed = _split_record(record, boot_ms)
        if parsed is None:
            return

        _, line = parsed
        if is_about_oom:
            kill = self._kill_lines.parse_line(line.at_ms, line.text)
            if kill is not None:
                self._kills.append(kill)
        else:
            sequence_number = int(record.split(b",")[1])
            self._disk_lines.add_line(sequence_number, line.at_ms, line.text)

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def _boot_ms() -> int:
    return round((time.time() - time.clock_gettime(time.CLOCK_MONOTONIC)) * 1000)


def parse_record(record: bytes, boot_ms: int) -> KernelLine | None:
    """Parses a record `PRIORITY,NUMBER,MICROSECONDS,…;TEXT`, and masks secrets. Returns None unless it is an error."""
    parsed = _split_record(record, boot_ms)
    if parsed is None:
        return None
    priority, line = parsed
    if priority > ERROR:
        return None
    return line._replace(text=mask(Source.KERNEL_LOG, line.text, max_chars=LINE_MAX_CHARS))


def _split_record(record: bytes, boot_ms: int) -> tuple[int, KernelLine] | None:
    """Returns (priority, unmasked line) for a /dev/kmsg record, or None if the record is malformed."""
    head, _, rest = record.partition(b";")
    fields = head.split(b",")
    if len(fields) < 3 or not all(field.isdigit() for field in fields[:3]):
        return None
    line = _ESCAPED.sub(lambda match: bytes([int(match[1], 16)]), rest.partition(b"\n")[0])
    text = clean(line.decode(errors="backslashreplace"))
    return int(fields[0]), KernelLine(boot_ms + (host_time_ms(fields[2], 10**6) or 0), text)
