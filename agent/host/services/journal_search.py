"""Searches the journal of a host for a text, in the lines of all its services at once."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncGenerator

from agent.daemons.log_query import SentLine
from agent.host.services.journalctl import ENTRY_MAX_BYTES, parse_entry
from agent.process.host_text import host_json
from agent.process.system.path_calls import find_program

UNIT_FIELDS = ("UNIT", "USER_UNIT", "_SYSTEMD_USER_UNIT", "_SYSTEMD_UNIT")
"""Fields that name the service of a line. The first two are in lines of systemd itself about a service."""


async def search_journal(text: str, since_ms: int | None) -> AsyncGenerator[tuple[str, SentLine], None]:
    """Yields the lines of services that have `text`, newest first, each with its unit. Like journalctl it finds
    capitals, too, if `text` has none. Lines of containers are left out, which have logs of their own. Yields nothing
    where there is no journalctl."""
    argv = ["journalctl", "--output=json", "--no-pager", "--quiet", "--all", "--reverse"]
    argv += [f"--output-fields={','.join(('MESSAGE', 'CONTAINER_NAME', *UNIT_FIELDS))}"]
    argv += [f"--grep={re.escape(text)}", *([] if since_ms is None else [f"--since=@{since_ms // 1000}"])]
    try:
        argv[0] = await find_program(argv[0]) or argv[0]
        process = await asyncio.create_subprocess_exec(
            *argv,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            limit=ENTRY_MAX_BYTES,
        )
    except OSError:
        return
    assert process.stdout is not None
    try:
        while True:
            try:
                raw = await process.stdout.readline()
            except ValueError:  # an entry beyond the limit
                continue
            if not raw:
                return
            if (unit := _service_of(raw)) is not None:
                for line in reversed(parse_entry(raw)):
                    yield unit, line
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()


def _service_of(raw: bytes) -> str | None:
    """Returns the name of the service that wrote a line, or that the line is about."""
    try:
        entry = host_json(raw)
    except ValueError:
        return None
    if not isinstance(entry, dict) or "CONTAINER_NAME" in entry:
        return None
    names = (entry.get(field) for field in UNIT_FIELDS)
    return next((name for name in names if isinstance(name, str) and name.endswith(".service")), None)
