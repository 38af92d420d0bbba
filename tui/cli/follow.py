"""Streams node changes and events for `--watch` and `--follow`, reconnecting if the agent goes away."""

import asyncio
import contextlib
import logging
import shutil
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterable

import click

from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from tui.cli.common import cancel_tasks, is_terminal, print_json_line, print_text
from tui.cli.row_selection import RowSelection
from tui.client.all_nodes import has_left, watch
from tui.client.dial.reconnect import reconnecting
from tui.console.polls.remote_events import EventCursors
from tui.ops.scope import Scope
lazy from agent.protocol.api.events import Event
lazy from agent.protocol.api.lists import Row
lazy from agent.protocol.api.watch import WatchFrame
lazy from agent.views.events.event_dedup import SAME_EVENT_MS, SeenEvents
lazy from agent.views.events.event_rows import EventRow
lazy from tui.cli.mesh_client import known_meshes
lazy from tui.cli.text_table import event_line, first_lines, nodes_table
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

EVENT_HISTORY_MAX = 10_000
REPLAYED_EVENTS = 500
"""Number of recent events that the live stream replays, so that none is lost after the history was fetched."""
REMOTE_POLL_INTERVAL_S = 1.0
REDRAW_EVERY_S = 0.5
REDRAW_PAUSE_FACTOR = 10
"""Minimum pause after printing the table, as a multiple of the time that printing took. Large tables are slow."""


@contextlib.asynccontextmanager
async def agent_connection(scope: Scope) -> AsyncIterator[Client]:
    """Connects to an agent for the duration of the block. Raises Refused if `--mesh` names an unknown mesh."""
    async with await scope.attach() as client:
        if scope.mesh is not None:
            await known_meshes(client, scope.mesh)
        yield client


async def watch_nodes(scope: Scope, selection: RowSelection) -> None:
    """Prints the node table whenever it changes.

    With --json, prints one line per new or changed row instead, and a last line with `gone` set when a row disappears.
    """
    nodes = _WatchedNodes(scope.mesh, selection)
    printer = _TablePrinter(show_all=scope.options["all"])

    async def frames(client: Client) -> AsyncIterator[tuple[WatchFrame, str]]:
        include_offline = scope.options["all"] or not scope.json
        stream = watch(client, scope.mesh, 0) if include_offline else client.watch(scope.mesh, events=0)
        async for frame in stream:
            yield frame, client.own_id or ""

    async for frame, own_id in reconnecting(lambda: agent_connection(scope), frames):
        changed, removed = nodes.apply(frame)
        if scope.json:
            for row in changed:
                print_json_line({**row, "gone": False})
            for row in removed:
                print_json_line({**row, "gone": True})
        else:
            printer.has_changes |= bool(changed or removed)
            printer.print_if_due(nodes.rows.values(), own_id, skip_pause=bool(frame.get("full")))


class _WatchedNodes:
    """The rows of the selected nodes by id, kept up to date from the updates (frames) that an agent streams."""

    def __init__(self, mesh: str | None, selection: RowSelection) -> None:
        self.rows: dict[str, Row] = {}
        self._mesh = mesh
        self._selection = selection
        self._stale_ids: set[str] = set()
        """Ids of earlier rows that the snapshot being received has not included yet."""

    def apply(self, frame: WatchFrame) -> tuple[list[Row], list[Row]]:
        """Applies one update from the agent, and returns (new or changed rows, removed rows)."""
        received = [row for row in frame.get("rows") or [] if self._mesh in (None, row.get("mesh"))]
        changed = self._selection.keep(received)
        changed_by_id = {str(row.get("id")): row for row in changed}

        removed_ids = set(map(str, frame.get("gone") or []))
        # A row that no longer matches the filter is removed too.
        removed_ids |= {str(row.get("id")) for row in received} - changed_by_id.keys()
        removed_ids |= self._track_snapshot(frame, changed_by_id)

        self.rows.update(changed_by_id)
        removed = [self.rows.pop(node_id) for node_id in sorted(removed_ids) if node_id in self.rows]
        return changed, removed

    def _track_snapshot(self, frame: WatchFrame, changed_ids: Iterable[str]) -> set[str]:
        """Returns the ids of the known rows that a full snapshot lacks. Empty until the snapshot's last frame arrives.

        A snapshot follows each reconnect, and the new agent may list other nodes than the previous one.
        """
        if frame.get("full"):
            self._stale_ids = set(self.rows)
        self._stale_ids.difference_update(changed_ids)
        if frame.get("more"):
            return set()
        omitted_ids = self._stale_ids
        self._stale_ids = set()
        return omitted_ids


class _TablePrinter:
    """Prints the node table at a limited rate. A terminal is redrawn, and a pipe gets a new table after each change."""

    def __init__(self, *, show_all: bool) -> None:
        self.has_changes = False
        self._show_all = show_all
        self._is_terminal = is_terminal(sys.stdout)
        self._pause_until = 0.0

    def print_if_due(self, rows: Iterable[Row], own_id: str, *, skip_pause: bool) -> None:
        if not self.has_changes and not self._is_terminal:
            return
        started_at = time.monotonic()
        if started_at < self._pause_until and not skip_pause:
            return

        visible = [row for row in rows if self._show_all or not has_left(row)]
        table = nodes_table(visible, own_id, self._show_all)
        if self._is_terminal:
            click.clear()
            print_text(first_lines(table, shutil.get_terminal_size().lines - 1))
        else:
            print_text(table + "\n")

        finished_at = time.monotonic()
        min_pause_s = REDRAW_EVERY_S if self._is_terminal else 0.0
        self._pause_until = finished_at + max(min_pause_s, REDRAW_PAUSE_FACTOR * (finished_at - started_at))
        self.has_changes = False


async def fleet_events(client: Client) -> list[Event]:
    """Returns the connected agent's events together with those stored only on other nodes, sorted by time."""
    local, remote = await asyncio.gather(client.events(EVENT_HISTORY_MAX), EventCursors().read(client))
    return sorted([*local, *remote], key=_at_ms)


async def follow_events(scope: Scope, selection: RowSelection, limit: int | None) -> None:
    """Prints the last `limit` events, and then each new one. Covers the whole fleet, or with --via only that node."""
    seen = SeenEvents()
    last_printed_ms: int | None = None  # None until the first event is printed
    is_fleet_wide = scope.via is None

    def should_print(event: Event) -> bool:
        is_new = seen.add(event)
        return is_new and is_event_visible(scope, event) and bool(selection.keep([event]))

    async def events(client: Client) -> AsyncIterator[Event]:
        """Yields past and then live events, without duplicates. Runs again after each reconnect."""
        seen.next_stream()
        history = await (fleet_events(client) if is_fleet_wide else client.events(EVENT_HISTORY_MAX))
        backlog = list(filter(should_print, history))
        if last_printed_ms is None and limit is not None:
            backlog = backlog[max(0, len(backlog) - limit) :]
        for event in backlog:
            # After a reconnect, skip the new agent's history from before the last printed event.
            if last_printed_ms is None or _at_ms(event) >= last_printed_ms - SAME_EVENT_MS:
                yield event

        seen.next_stream()
        async with contextlib.aclosing(_live_events(client, fleet=is_fleet_wide)) as live:
            async for event in live:
                if should_print(event):
                    yield event

    async for event in reconnecting(lambda: agent_connection(scope), events):
        last_printed_ms = max(last_printed_ms or 0, _at_ms(event))
        if scope.json:
            print_json_line(event)
        else:
            print_text(event_line(event))


async def _live_events(client: Client, *, fleet: bool) -> AsyncGenerator[Event]:
    """Yields the agent's most recent events and then new ones. With `fleet`, also polls the other nodes for theirs."""
    queue: asyncio.Queue[Event | None] = asyncio.Queue()

    async def follow_agent() -> None:
        try:
            async for event in client.follow(REPLAYED_EVENTS):
                queue.put_nowait(event)
        finally:
            queue.put_nowait(None)

    async def poll_other_nodes() -> None:
        cursors = EventCursors()
        while True:
            with log_and_ignore(logger, "polling the events of other nodes", QuarterdeckError):
                for event in await cursors.read(client):
                    queue.put_nowait(event)
            await asyncio.sleep(REMOTE_POLL_INTERVAL_S)

    poll_task = asyncio.create_task(poll_other_nodes()) if fleet else None
    follow_task = asyncio.create_task(follow_agent())
    try:
        while (event := await queue.get()) is not None:
            yield event
        await follow_task
    finally:
        await cancel_tasks("following events", poll_task, follow_task)


def _at_ms(event: Event) -> int:
    at_ms = event.get("at_ms")
    return at_ms if isinstance(at_ms, int) else 0


def is_event_visible(scope: Scope, event: Event) -> bool:
    """Returns True if `qd events` prints this event."""
    hides_routine = not (scope.json or scope.options["all"]) and is_terminal(sys.stdout)
    if hides_routine and EventRow(event, 0).is_routine:
        return False
    return scope.mesh is None or event.get("mesh") in (scope.mesh, None)
