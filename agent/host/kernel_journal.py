"""Reads the kernel's messages from the journal, for a confined agent, which may not open /dev/kmsg."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable, Iterable

import msgspec

from agent.host.services.systemd.journalctl import read_entries
from agent.system.runtime.tasks import RESTART_BACKOFF_S
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)

BACKLOG_MAX = 2000
"""Number of earlier messages to read, about as many as the kernel itself keeps."""
LOGGED_AT = "_SOURCE_MONOTONIC_TIMESTAMP"


class _Entry(msgspec.Struct):
    """The journal fields of a kernel message."""

    cursor: str = msgspec.field(name="__CURSOR")
    priority: str = msgspec.field(name="PRIORITY")
    logged_us: str = msgspec.field(name=LOGGED_AT)
    message: str = msgspec.field(name="MESSAGE")

    def as_record(self) -> bytes:
        """Returns the message in the format of /dev/kmsg, with its timestamp in place of the sequence number."""
        return f"{self.priority},{self.logged_us},{self.logged_us};{self.message}".encode()


class KernelJournal:
    """Passes the kernel's messages of this boot from a `journalctl` process to `on_records`."""

    def __init__(self, on_records: Callable[[Iterable[bytes]], None]) -> None:
        self._on_records = on_records
        self.is_following = False
        self._cursor = ""

    async def run(self) -> None:
        """Follows the journal until cancelled, and restarts `journalctl` whenever it ends."""
        pause_s = RESTART_BACKOFF_S.initial
        while True:
            with log_and_ignore(logger, "reading the kernel's messages from the journal", OSError, Refused):
                await self._follow()
            self.is_following = False
            await asyncio.sleep(pause_s)
            pause_s = RESTART_BACKOFF_S.next_delay(pause_s)

    async def _follow(self) -> None:
        # The backlog is added at once. Otherwise a poll could see that a file system stopped, but not yet its repair.
        self._add([entry async for entry in self._read()])
        async with contextlib.aclosing(self._read("--follow")) as entries:
            async for entry in entries:
                self._add([entry])

    def _add(self, entries: list[_Entry]) -> None:
        if entries:
            self._cursor = entries[-1].cursor
        # Only a message proves that the journal stores the kernel's log, and that the agent may read it.
        if self._cursor:
            self.is_following = True
            self._on_records(entry.as_record() for entry in entries)

    async def _read(self, *options: str) -> AsyncGenerator[_Entry]:
        start = (
            [f"--after-cursor={self._cursor}", "--lines=all"] if self._cursor else [f"--lines={BACKLOG_MAX}"]
        )
        output = read_entries(("PRIORITY", LOGGED_AT), ("--dmesg", *start, *options))
        async with contextlib.aclosing(output):
            async for batch in output:
                for fields in batch:
                    with log_and_ignore(logger, "parsing a kernel message", msgspec.ValidationError):
                        yield msgspec.convert(fields, _Entry)
