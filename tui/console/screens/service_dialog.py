"""The dialog that describes one service, as `qd service` does."""

import logging

from agent.protocol.lists.host_details import DESCRIPTIONS, DescribedService
from agent.protocol.lists.listing import Query
from agent.views.drawing.spans import Line
from agent.views.lists.daemons import DaemonRow
from discovery.error_log import log_error
from discovery.errors import Unreachable
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.dialogs.base import Command, TextDialog
from tui.console.messages import RunAction
from tui.console.polls.host_poll import raise_if_missing
from tui.model.line_layout import wrapped
from tui.model.services.description import description_lines
from tui.model.services.service_details import service_details

logger = logging.getLogger(__name__)


class ServiceDialog(TextDialog):
    """Describes the service `name` of a host. Until the host has responded, shows the row `known` of the Services view."""

    def __init__(self, ctx: ConsoleContext, node_id: str, name: str, known: DaemonRow | None = None) -> None:
        host = ctx.fleet.find(node_id)
        title = known.name if known else name
        commands = [Command(key, "log", self._open_log) for key in ctx.keymap.keys_of("log")[:1]]
        super().__init__(f"{host.name}/{title}" if host else title, self._lines, commands)
        self._ctx = ctx
        self._query = Query(nodes=(node_id,), name=name) if node_id else None
        self._known = known
        self._description: DescribedService | None = None
        self._problem = ""

    def on_mount(self) -> None:
        if self._query is not None:  # a daemon may be on no host
            self.run_worker(self._fetch(self._query))

    async def _fetch(self, query: Query) -> None:
        self.note = "loading…"
        self.sync()
        client = self._ctx.session.client
        try:
            if client is None:
                raise Unreachable("no agent is connected")
            listing = await client.fetch(DESCRIPTIONS, query)
            raise_if_missing(listing)
            # For a daemon that isn't a unit or container, the known row has more, such as its next retry.
            rows = (row for row in listing.rows if self._known is None or row.kind != "daemon")
            self._description = next(rows, None)
            self._problem = "; ".join(listing.lines())
        except Exception as error:
            log_error(logger, "describing a service", error)
            self._problem = f"Can't load the description: {error}"
        self.note = ""
        self.sync()

    def _lines(self, cells: int) -> list[Line]:
        lines = wrapped(clean(self._problem), cells, "warn")
        if self._description is not None:
            return lines + description_lines(self._description, cells - 1)
        if self._known is not None:
            return lines + service_details(self._known, self._ctx.now(), self._ctx.glyphs, cells - 1)
        return lines

    def _open_log(self) -> None:
        self.close()
        self._ctx.post(RunAction("log"))
