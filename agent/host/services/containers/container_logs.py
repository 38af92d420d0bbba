"""Reads and follows the log of a container."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

from agent.core.api.logs import SentLine
from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.container_state import mapping, parse_time_ms
from agent.process.masking import Source, mask
from discovery.errors import Refused
from discovery.text import clean

RESTART_CHECK_S = 2.0
"""Interval of polling for a restart, while the log of an exited container is followed."""


async def read_container_log(
    container: Container,
    find: Callable[[str], Awaitable[Container | None]],
    limit: int,
    follow: bool,
    since_ms: int | None,
) -> AsyncIterator[SentLine]:
    """Yields a container's log lines, oldest first.

    With `follow`, continues across restarts until `find(name)` no longer finds the container.
    """
    name = container.name
    host_config = mapping(container.details.get("HostConfig"))
    if mapping(host_config.get("LogConfig")).get("Type") == "none":
        raise Refused("unsupported", f"{name}: its log driver is none, so its output is not stored")

    tty = container.has_tty
    has_sent_log = False
    while True:
        started_at = container.state.get("StartedAt")
        if not has_sent_log or container.state.get("Status") == "running":
            # After a restart, only the lines of the new run are still to be sent.
            since = parse_time_ms(started_at) if has_sent_log else since_ms
            async for raw in container.engine.logs(container.id, limit, follow, tty, since):
                yield parse_log_line(raw)
            has_sent_log = True
        if not follow:
            return
        # The engine closes the stream when the container exits, so wait for the next start.
        while container.state.get("StartedAt") == started_at:
            await asyncio.sleep(RESTART_CHECK_S)
            current = await find(name)
            if current is None:
                return
            container = current


def parse_log_line(raw: bytes) -> SentLine:
    """Splits a line of a container's log into its leading timestamp and its text."""
    stamp, space, text = raw.decode(errors="backslashreplace").rstrip("\r").partition(" ")
    at_ms = parse_time_ms(stamp) if space or stamp else None
    if at_ms is None:
        text = f"{stamp}{space}{text}"
    return {"at_ms": at_ms, "line": mask(Source.CONTAINER_LOG, clean(text, escape=True))}
