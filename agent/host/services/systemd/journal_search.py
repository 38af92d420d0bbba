"""Searches the journal of a host for a text, in the lines of all its services at once."""

import contextlib
import logging
import re
from collections.abc import AsyncGenerator

from agent.host.services.systemd.journalctl import JournalLine, parse_entries, read_entries
from agent.system.processes.machine import machine
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)

UNIT_FIELDS = ("UNIT", "USER_UNIT", "_SYSTEMD_USER_UNIT", "_SYSTEMD_UNIT")
"""Journal fields that name an entry's service. systemd sets the first two in its own messages about a service."""


async def search_journal(text: str, since_ms: int | None) -> AsyncGenerator[tuple[str, JournalLine]]:
    """Yields (unit, line) for each journal line of a service that contains `text`, newest first.

    An all-lowercase `text` matches case-insensitively. Containers are skipped, because they have their own logs.
    Yields nothing if journalctl isn't available.
    """
    if machine().is_isolated:
        return
    options = ["--reverse", f"--grep={re.escape(text)}"]
    if since_ms is not None:
        options.append(f"--since=@{since_ms // 1000}")
    with log_and_ignore(logger, "searching the journal", OSError, Refused):
        async with contextlib.aclosing(read_entries(("CONTAINER_NAME", *UNIT_FIELDS), options)) as batches:
            async for batch in batches:
                entries = [entry for entry in batch if entry]
                for entry, lines in zip(entries, parse_entries(entries), strict=True):
                    if unit := _service_of(entry):
                        for line in reversed(lines):
                            yield unit, line


def _service_of(entry: dict[str, str]) -> str | None:
    """Returns the name of the service that wrote a line, or that the line is about."""
    if "CONTAINER_NAME" in entry:
        return None
    names = (entry.get(field, "") for field in UNIT_FIELDS)
    return next((name for name in names if name.endswith(".service")), None)
