"""Commands that run until they are stopped: rows and events as they change, over another agent when one is gone."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator
from typing import TYPE_CHECKING

import click

from discovery.errors import QuarterdeckError
from tui.cli.common import cancel_tasks, is_terminal, print_json_line, print_text
from tui.cli.row_selection import RowSelection
from tui.client.all_nodes import has_left, watch
from tui.client.reconnect import reconnecting
from tui.console.remote_events import EventCursors
from tui.ops.scope import Scope

if TYPE_CHECKING:
    from agent.core.api.events import Event
    from agent.core.api.lists import Row
    from agent.core.api.watch import WatchFrame
    from tui.client.client import Client


EVENTS_KEPT = 10_000
OVERLAP = 500
"""Events that are asked for again when a stream follows a question, so that none is lost in between."""
ASK_OTHERS_EVERY_S = 1.0
REDRAW_EVERY_S = 0.5
DRAWING_SHARE = 10
"""The table of a large mesh takes long to print: printing may take a tenth of the time at most."""


@contextlib.asynccontextmanager
async def attached(scope: Scope) -> AsyncIterator[Client]:
    """Connects to the agent that answers this command. The agent has to know the mesh that was asked for."""
    from tui.cli.mesh_client import known_meshes

    async with await scope.attach() as client:
        if scope.mesh is not None:
            await known_meshes(client, scope.mesh)
        yield client


async def watch_nodes(scope: Scope, selection: RowSelection) -> None:
    """Prints the nodes as they change. With --json a row is printed when it is new or has changed, and once more, with
    `gone` true, when it leaves."""
    from tui.cli.text_table import first_lines, nodes_table

    rows: dict[str, Row] = {}
    unprinted = set[str]()
    """Rows from the last agent that the current one hasn't sent yet."""
    redraw = is_terminal(sys.stdout)
    drawn = 0.0
    rest_s = 0.0
    needs_print = False

    async def frames(client: Client) -> AsyncIterator[tuple[WatchFrame, str]]:
        with_away = scope.options["all"] or not scope.json
        stream = watch(client, scope.mesh, 0) if with_away else client.watch(scope.mesh, events=0)
        async for frame in stream:
            yield frame, client.own_id or ""

    async for frame, own_id in reconnecting(lambda: attached(scope), frames):
        received = [r for r in frame.get("rows") or [] if scope.mesh in (None, r.get("mesh"))]
        changed = selection.keep(received)
        left = {str(node) for node in frame.get("gone") or []}
        left |= {str(row.get("id")) for row in received} - {str(row.get("id")) for row in changed}
        if frame.get("full"):  # of an agent that may see others than the one before
            unprinted = set(rows)
        unprinted -= {str(row.get("id")) for row in changed}
        if not frame.get("more"):
            left |= unprinted
            unprinted = set()
        for row in changed:
            rows[str(row.get("id"))] = row
        gone = [rows.pop(node) for node in sorted(left) if node in rows]
        if scope.json:
            for row in changed:
                print_json_line({**row, "gone": False})
            for row in gone:
                print_json_line({**row, "gone": True})
            continue
        needs_print = needs_print or redraw or bool(changed or gone)
        began = time.monotonic()
        if not needs_print or (not frame.get("full") and began - drawn < rest_s):
            continue
        shown = [row for row in rows.values() if scope.options["all"] or not has_left(row)]
        table = nodes_table(shown, own_id, scope.options["all"])
        if redraw:
            click.clear()
            print_text(first_lines(table, shutil.get_terminal_size().lines - 1))
        else:
            print_text(table + "\n")
        drawn = time.monotonic()
        needs_print = False
        rest_s = max(REDRAW_EVERY_S if redraw else 0.0, DRAWING_SHARE * (drawn - began))


async def fleet_events(client: Client) -> list[Event]:
    """Returns all events that the agent keeps, and those that only other nodes know, sorted by time."""
    kept, others = await asyncio.gather(client.events(EVENTS_KEPT), EventCursors().read_known(client))
    return sorted([*kept, *others], key=_at_ms)


async def follow_events(scope: Scope, selection: RowSelection, limit: int | None) -> None:
    """Prints the last `limit` events, then each new one: of the whole fleet, or with --via those that this node
    keeps."""
    from agent.views.event_dedup import SAME_EVENT_MS, SeenEvents
    from tui.cli.text_table import event_line

    printed, last_ms = SeenEvents(), None

    async def events(client: Client) -> AsyncIterator[Event]:
        printed.next_stream()
        kept = await (fleet_events(client) if scope.via is None else client.events(EVENTS_KEPT))
        new = selection.keep(event for event in kept if printed.add(event) and is_meant(scope, event))
        if last_ms is None:
            new = new[len(new) - limit :] if limit is not None and limit < len(new) else new
        for event in new:
            if last_ms is None or _at_ms(event) >= last_ms - SAME_EVENT_MS:
                yield event
        printed.next_stream()
        async with contextlib.aclosing(_live(client, fleet=scope.via is None)) as live:
            async for event in live:
                if printed.add(event) and is_meant(scope, event) and selection.keep([event]):
                    yield event

    async for event in reconnecting(lambda: attached(scope), events):
        last_ms = max(last_ms or 0, _at_ms(event))
        if scope.json:
            print_json_line(event)
        else:
            print_text(event_line(event))


async def _live(client: Client, *, fleet: bool) -> AsyncGenerator[Event, None]:
    """Yields events as they happen, after the last ones. With `fleet` also those that only other nodes know, slightly
    later."""
    waiting: asyncio.Queue[Event | None] = asyncio.Queue()

    async def own() -> None:
        try:
            async for event in client.follow(OVERLAP):
                waiting.put_nowait(event)
        finally:
            waiting.put_nowait(None)

    async def others() -> None:
        cursors = EventCursors()
        while True:
            with contextlib.suppress(QuarterdeckError):  # one that has no answer now is asked again
                for event in await cursors.read_known(client):
                    waiting.put_nowait(event)
            await asyncio.sleep(ASK_OTHERS_EVERY_S)

    asking = asyncio.create_task(others()) if fleet else None
    following = asyncio.create_task(own())
    try:
        while (event := await waiting.get()) is not None:
            yield event
        await following
    finally:
        await cancel_tasks("following events", asking, following)


def _at_ms(event: Event) -> int:
    at_ms = event.get("at_ms")
    return at_ms if isinstance(at_ms, int) else 0


def is_meant(scope: Scope, event: Event) -> bool:
    """Returns True if `qd events` prints this event."""
    from agent.views.events import EventRow

    if not (scope.json or scope.options["all"]) and is_terminal(sys.stdout) and EventRow(event, 0).is_routine:
        return False
    return scope.mesh is None or event.get("mesh") in (scope.mesh, None)
