"""Saves whole logs from the disks of their hosts to a file."""

import asyncio
import contextlib
import heapq
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from typing import IO

from agent.text.formatting import finite_number, zoned_date
from agent.views.events.logs import LogSource, item_text
from discovery.errors import QuarterdeckError
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.export import Exporter
from tui.console.polls.log_history import all_lines
lazy from tui.client.client import Client


async def save_logs(ctx: ConsoleContext, client: Client, sources: Sequence[LogSource]) -> None:
    """Saves the complete logs, and shows the file's path."""
    ctx.show_status("reading the whole log …")
    about = f"logs of {', '.join(source.name for source in sources)}"
    with tempfile.TemporaryFile("w+", encoding="utf-8", newline="\n") as whole:
        whole.write(f"# {Exporter(ctx).head(about)}\n")
        try:
            count, errors = await _write_all(client, sources, whole)
        except OSError as error:
            ctx.show_status(f"not saved: {error.strerror} ({tempfile.gettempdir()})", "error")
            return
        path = Exporter(ctx).save("quarterdeck-logs", "log", lambda file: shutil.copyfileobj(whole, file))
        if path:
            ctx.show_status("; ".join([f"{count} lines saved to {path}", *errors]))


async def _write_all(client: Client, sources: Sequence[LogSource], file: IO[str]) -> tuple[int, list[str]]:
    """Merges the logs into `file`. Returns the line count, and an error for each unreadable log.

    Uses temporary files, because a log can be larger than the memory.
    """
    errors: list[str] = []
    with ExitStack() as stack:
        parts: list[IO[str]] = []
        for source in sources:
            part = stack.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8", newline="\n"))
            try:
                await _write_log(client, source, part, with_source=len(sources) > 1)
            except QuarterdeckError as error:
                errors.append(f"{source.name}: {clean(str(error))}")
            parts.append(part)
        return await asyncio.to_thread(_merge, parts, file), errors


async def _write_log(client: Client, source: LogSource, file: IO[str], *, with_source: bool) -> None:
    """Writes a log to `file`. Each line starts with a timestamp that never decreases, as the sort key for merging logs."""
    last_ms = 0.0
    async with contextlib.aclosing(all_lines(client, source)) as lines:
        async for item in lines:
            at_ms = finite_number(item.get("at_ms"))
            last_ms = max(last_ms, at_ms or 0.0)
            fields = (zoned_date(at_ms), source.name if with_source else "", item_text(source, item))
            file.write(f"{last_ms:.0f} {'  '.join(filter(None, fields))}\n")


def _merge(parts: Sequence[IO[str]], file: IO[str]) -> int:
    for part in parts:
        part.seek(0)
    count = 0
    for line in heapq.merge(*parts, key=lambda line: int(line.partition(" ")[0])):
        file.write(line.partition(" ")[2])
        count += 1
    file.seek(0)
    return count
