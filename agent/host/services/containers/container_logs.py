"""Reads and follows the log of a container."""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable

from agent.host.log_query import ALL_LINES
from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.container_state import mapping, parse_time_ms
from agent.protocol.api.logs import SentLine
from agent.system.runtime.event_log import wall_ms
from agent.text.masking import Source, mask
from discovery.errors import Refused
from discovery.text import clean

RESTART_CHECK_S = 2.0
"""Interval of polling for a restart, while the log of an exited container is followed."""
OVERLAP_MS = 1_000
"""Time before the last line from which a log is read again. Podman 4 truncates timestamps to seconds."""


async def read_container_log(
    container: Container,
    find: Callable[[str], Awaitable[Container | None]],
    limit: int,
    follow: bool,
    since_ms: int | None,
) -> AsyncIterator[SentLine]:
    """Yields a container's log lines, oldest first.

    With `follow`, continues across restarts until `find` no longer finds the container.
    """
    host_config = mapping(container.details.get("HostConfig"))
    if mapping(host_config.get("LogConfig")).get("Type") == "none":
        raise Refused("unsupported", f"{container.name}: its log driver is none, so its output is not stored")

    opened_ms = wall_ms()
    recent: deque[tuple[int, int]] = deque()  # time and hash of the lines that the next request may repeat
    newest_ms = 0
    while True:
        repeats = Counter(digest for _, digest in recent)
        async for raw in container.engine.logs(container.id, limit, follow, container.has_tty, since_ms):
            if repeats[hash(raw)]:
                repeats[hash(raw)] -= 1
                continue
            line = parse_log_line(raw)
            newest_ms = max(newest_ms, line["at_ms"] or 0)
            recent.append((newest_ms, hash(raw)))
            while recent[0][0] < newest_ms - OVERLAP_MS:
                recent.popleft()
            yield line
        if not follow:
            return
        current = await _wait_for_output(container, find)
        if current is None:
            return
        # Continue at the last line. Several runs may have passed, and a run's first lines precede its `StartedAt`.
        container = current
        limit = ALL_LINES
        since_ms = max(opened_ms, newest_ms - OVERLAP_MS)


async def _wait_for_output(
    container: Container, find: Callable[[str], Awaitable[Container | None]]
) -> Container | None:
    """Returns the container once it may have new log lines, or None if it is removed.

    The engine closes a log stream when the container exits. Podman 4.3 also closes a stream that is opened after the
    container's start.
    """
    while True:
        await asyncio.sleep(RESTART_CHECK_S)
        current = await find(container.name)
        if current is None or current.state.get("Status") == "running":
            return current
        if any(current.state.get(key) != container.state.get(key) for key in ("StartedAt", "FinishedAt")):
            return current


def parse_log_line(raw: bytes) -> SentLine:
    """Splits a line of a container's log into its leading timestamp and its text."""
    stamp, space, text = raw.decode(errors="backslashreplace").rstrip("\r").partition(" ")
    at_ms = parse_time_ms(stamp) if space or stamp else None
    if at_ms is None:
        text = f"{stamp}{space}{text}"
    return {"at_ms": at_ms, "line": mask(Source.CONTAINER_LOG, clean(text, escape=True))}
