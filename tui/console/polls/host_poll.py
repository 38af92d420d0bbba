"""Polls the data for the page about one host.

Each list, such as services or processes, is requested separately, so that a slow response delays no other panel.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from agent.protocol.api.logs import NO_GUEST_LOG
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.host_details import LOGINS
from agent.protocol.lists.listing import AWAY, NO_OUTAGES, Listing
from agent.protocol.lists.processes import USAGE
from agent.text.formatting import mappings
from agent.views.events.logs import LogBuffer
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.daemons import DaemonRow
from discovery.error_log import log_error
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.text import clean
from discovery.versions import other_version
from tui.client.host_lists import fetch_host_list
from tui.client.meshes.mesh_connections import is_denied
from tui.console.context import ConsoleContext
from tui.console.polls.cursor_poll import CursorPoll
from tui.console.polls.debounce import Debouncer
from tui.console.polls.fleet_poll import Poll
from tui.console.polls.log_poll import LogPoll
from tui.model.charts.plot_point import PlotPoint
from tui.model.host_page.content import PanelContent
from tui.model.host_page.node_details import NodeDetails
from tui.model.host_page.panels import log_rows
from tui.model.host_page.report import PAGE, SOURCES, HostReport, Source
lazy from agent.protocol.api.node_page import NodePage
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

LIST_INTERVAL_S = 3.0
INTERVALS_S = {PAGE: 2.0, LOGINS.name: 15.0}
KEPT_OFFLINE = ("services", "failures")
"""Lists whose last rows stay on the page of an offline host."""
LOG_LINES = 100
LOG_REPAINT_S = 0.1
"""A busy log is repainted at most this often."""


class HostPoll:
    """Polls one host's details and lists, such as its processes, and stores them in `report`.

    Calls `on_update` when one of them first loads, fails or recovers.
    """

    def __init__(self, ctx: ConsoleContext, on_update: Callable[[], None]) -> None:
        self.ctx = ctx
        self.report = HostReport("")
        self._on_update = on_update
        self._was_offline = False
        self._polls = {name: Poll(ctx.now) for name in SOURCES}

    def select(self, node_id: str) -> None:
        self.stop()
        self.report = HostReport(node_id)

    def beat(self, row: NodeRow, *, at_once: bool = False) -> None:
        """Requests each kind of data about the host whose polling interval has passed, or all kinds if `at_once`."""
        client = self.ctx.session.client
        if row.present and self._was_offline:
            for name in KEPT_OFFLINE:
                self.report.update(name, Source())
        self._was_offline = not row.present
        for name, poll in self._polls.items():
            if client is None:
                self.report.update(name, replace(self.report.sources[name], error="not connected"))
            elif row.present or name in (PAGE, "checks"):
                interval_s = INTERVALS_S.get(name, LIST_INTERVAL_S)
                poll.run(0.0 if at_once else interval_s, partial(self._refresh, client, row, name))
            else:
                poll.stop()  # only the host itself serves this list
                self.report.update(name, self._last_known(name))

    def _last_known(self, name: str) -> Source:
        """Returns the cached rows of the list `name` to show for an offline host.

        Only services and failures are kept. Other lists are empty, because their old rows would look current.
        """
        source = self.report.sources[name]
        if name not in KEPT_OFFLINE:
            return Source()
        if source.rows or name != "services":
            return Source(source.rows, source.received)
        seen = self.ctx.daemons.rows.values()
        return Source(
            [each.fields for each in seen if each.node_id == self.report.node_id and each.kind != "daemon"]
        )

    def stop(self) -> None:
        for poll in self._polls.values():
            poll.stop()

    async def _refresh(self, client: Client, row: NodeRow, name: str) -> None:
        previous = self.report.sources[name]
        try:
            if name == PAGE:
                source = await self._fetch_page(client, row)
            else:
                source = await self._fetch_list(client, row, name)
        except Exception as error:
            log_error(logger, f"reading the {name} of a host", error)
            source = replace(previous, error=_error_text(error, row), is_denied=is_denied(error))
        self.report.update(name, source)
        # A routine refresh is drawn by the next tick.
        if previous.is_loading or previous.error != source.error:
            self._on_update()

    async def _fetch_page(self, client: Client, row: NodeRow) -> Source:
        page = await _request_page(client, row)
        if not isinstance(page, dict):
            raise RemoteError("invalid response from the agent")
        details = NodeDetails.decode(page)
        is_second_hand = details.told_by not in ("", row.name) and page.get("daemons") is None
        if row.present and is_second_hand:
            if self.report.sources[PAGE].received is None:  # otherwise the node's own, older page says more
                self.report.page = details
            raise Unreachable(f"{row.name} didn't respond")
        self.report.page = details
        return Source(DAEMONS.decode(mappings(page.get("daemons"))), self.ctx.now())

    async def _fetch_list(self, client: Client, row: NodeRow, name: str) -> Source:
        listing = await fetch_host_list(client, row.id, name)
        if not listing.rows:
            raise_if_missing(listing)

        warnings = [each.text for each in listing.unread if not each.is_absent]
        warnings += [each.text for each in listing.notes if each.code == NO_OUTAGES]
        warning = "; ".join(warnings)
        absent_engines = [
            each for each in listing.unread if each.is_absent and each.source in ("docker", "podman")
        ]
        note = "; ".join(each.reason for each in absent_engines)
        return Source(listing.rows, self.ctx.now(), warning=clean(warning), note=clean(note))


async def _request_page(client: Client, row: NodeRow) -> NodePage:
    """Fetches a node's details. If it has left the member list, falls back to what other nodes stored about it."""
    try:
        return await client.node(row.id, whole_report=row.state == "dead")
    except Refused as error:
        if error.code != "gone":
            raise
        try:
            return await client.last(row.name, row.mesh, whole_report=True)
        except QuarterdeckError:
            raise error from None


def _error_text(error: Exception, row: NodeRow) -> str:
    if is_denied(error):
        return f"not allowed for your role in mesh {row.mesh}"
    if isinstance(error, QuarterdeckError):
        return clean(str(error))
    return clean(f"{type(error).__name__}: {error}")


class UsagePoll(CursorPoll[PlotPoint, PlotPoint]):
    """Loads which services were busiest at the time that is selected in a host's charts."""

    @property
    def point(self) -> PlotPoint | None:
        """The selected time in the charts, with the services' resource usage or the reason why it couldn't be loaded."""
        if self.selection is None or self.loaded.response is not None:
            return self.loaded.response
        error = "not connected" if self.ctx.session.client is None else self.loaded.error
        return self.selection._replace(note=f"Can't load usage: {error}") if error else self.selection

    def key_of(self, point: PlotPoint) -> float:
        return point.at_ms

    async def fetch(self, client: Client, point: PlotPoint) -> PlotPoint:
        listing = await client.fetch(USAGE, point.query(self.ctx.node_id))
        listing.notes = [note for note in listing.notes if note.code != AWAY]
        note = "; ".join(["Nothing was recorded", *listing.lines()])
        return point._replace(rows=listing.rows, note=clean(note))


class LogTail:
    """Follows the logs of the selected service, once the cursor has stopped."""

    def __init__(self, ctx: ConsoleContext, on_update: Callable[[], None]) -> None:
        self.ctx = ctx
        self._on_update = on_update
        self._names: list[str] = []
        self._buffer = LogBuffer(LOG_LINES)
        self._streams = LogPoll(ctx, self._buffer, self._schedule_update)
        self._debouncer = Debouncer(self._open_streams)
        self._update_timer: asyncio.TimerHandle | None = None

    def follow(self, names: list[str]) -> bool:
        """Sets the logs to stream, as NODE or NODE/SERVICE, and reopens broken streams. Returns True if `names` changed."""
        is_new = self._debouncer.select(tuple(names) or None)
        if is_new:
            self._names = names
            self._streams.stop()
            self._streams.want([])
        elif self._debouncer.is_settled:
            self._open_streams()
        return is_new

    def stop(self) -> None:
        self.follow([])
        if self._update_timer is not None:
            self._update_timer.cancel()
            self._update_timer = None

    def content(self, service: DaemonRow | None) -> PanelContent:
        """Returns the content of the Log panel: the lines of `service`, or the host's events if `service` is None."""
        subject = "host events" if service is None else service.name.removesuffix(".service")
        rows = log_rows(self._buffer.newest(), service, self.ctx.wall_ms())
        content = PanelContent("Log", rows, subject, "follows the selection", starts_at_end=True)
        if service is not None and service.kind == "guest":
            return replace(content, notice=NO_GUEST_LOG.capitalize())
        error = "; ".join(self._streams.errors(self._names))
        if self.ctx.session.client is None:
            error = "Not connected"
        if rows:
            return replace(content, warning=error)
        if error:
            return replace(content, notice=error, notice_kind="error")
        if not self._debouncer.is_settled or self._streams.is_opening():
            return replace(content, notice_kind="loading")
        return replace(content, notice="No lines received yet")

    def _open_streams(self) -> None:
        self._streams.want(self._names)
        self._streams.beat()

    def _schedule_update(self) -> None:
        if self._update_timer is None:
            self._update_timer = asyncio.get_running_loop().call_later(LOG_REPAINT_S, self._update)

    def _update(self) -> None:
        self._update_timer = None
        self._on_update()


def raise_if_missing(listing: Listing[Any]) -> None:
    """Raises the matching error if the host refused the request, lacks the list, or didn't respond."""
    missing = listing.missing
    if missing.refused:
        raise next(iter(missing.refused.values()))
    if missing.old:
        raise Refused("old_build", other_version(*missing.old))
    if missing.silent:
        raise Unreachable(f"{', '.join(sorted(missing.silent))} didn't respond")
