"""The Alerts view: alerts and their notifications, with the load of the affected host. Enter explains one alert."""

from collections.abc import Sequence

from agent.protocol.lists.alerts import ALERTS
from agent.protocol.lists.contacts import NO_CONTACT
from agent.protocol.lists.listing import Query
from agent.views.drawing.spans import Line
from agent.views.lists.alerts import VIEW, AlertRow
from discovery.errors import QuarterdeckError
from discovery.wording import some_names
from tui.console.context import ConsoleContext
from tui.console.dialogs.base import Command, TextDialog
from tui.console.messages import OpenDialog, OpenNode
from tui.console.polls.cursor_poll import CursorPoll
from tui.console.polls.fleet_poll import failure_text
from tui.console.screens.charted_list import ChartedListView
from tui.model.alerting.alert_page import alert_fields, alert_page
lazy from tui.client.client import Client


class AlertPoll(CursorPoll[AlertRow, AlertRow]):
    """Loads one alert with its explanation, which the list of all alerts omits."""

    refresh_s = VIEW.every_s
    retry_s = VIEW.every_s

    def key_of(self, alert: AlertRow) -> str:
        return alert.id

    async def fetch(self, client: Client, alert: AlertRow) -> AlertRow:
        listing = await client.fetch(ALERTS, Query(mesh=alert.mesh, name=alert.id))
        for data in listing.rows:
            row = AlertRow(data, self.ctx.now())
            if row.id == alert.id:
                return row
        raise QuarterdeckError("; ".join(listing.lines()) or "the alert is no longer listed")

    def error_text(self, error: Exception) -> str:
        return failure_text(error)


class AlertDialog(TextDialog):
    """A dialog that explains one alert, as `qd alerts show` does.

    Until the details have loaded, it shows the data from the alert's row in the Alerts table.
    """

    def __init__(self, ctx: ConsoleContext, alert: AlertRow) -> None:
        super().__init__(f"Alert of mesh {alert.mesh}", self._lines)
        self.ctx = ctx
        self._alert = alert
        self.poll = AlertPoll(ctx, ctx.request_repaint)
        self.poll.select(alert, at_once=True)

    def _lines(self, cells: int) -> list[Line]:
        ctx = self.ctx
        is_explained = self.poll.loaded.response is not None
        return alert_page(self._alert, ctx.now(), cells, reword=ctx.with_keys, is_explained=is_explained)

    def update_content(self) -> None:
        loaded = self.poll.loaded
        self._alert = loaded.response or self._alert
        self.note = "loading…" if loaded.is_loading else ""
        self.error = loaded.error

    def commands(self) -> Sequence[Command]:
        if self._alert.node_id not in self.ctx.fleet.rows:
            return super().commands()
        return [Command("enter", "open host", self._open_host), *super().commands()]

    def _open_host(self) -> None:
        self.close()
        self.ctx.post(OpenNode(self._alert.node_id))


class AlertsView(ChartedListView[AlertRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW)
        self._dialog: AlertDialog | None = None

    def detail_fields(self, item: AlertRow) -> list[tuple[str, str | Line]]:
        return alert_fields(item, self.ctx.now(), reword=self.ctx.with_keys)

    def nothing(self) -> list[Line]:
        gaps = self.ctx.fleet.alert_gaps
        meshes = [mesh for mesh, gap in gaps.items() if gap == NO_CONTACT and self._mesh() in (None, mesh)]
        if not meshes:
            return super().nothing()
        place = f" in {some_names(meshes)}" if len(gaps) > 1 else ""
        advice = f"`{self.ctx.key_of('add_contact')}` adds a contact; `qd status` shows the current problems"
        return self.message_lines([f"alerts are off{place} until a contact receives them", advice])

    def do_open(self) -> None:
        alert = self.table.current
        if alert is None:
            super().do_open()
            return
        self._drop_dialog()
        self._dialog = AlertDialog(self.ctx, alert)
        self.ctx.post(OpenDialog(self._dialog))

    def tick(self) -> None:
        super().tick()
        if self._dialog is not None and self._dialog.is_open:
            self._dialog.poll.beat()
        else:
            self._drop_dialog()

    def on_unmount(self) -> None:
        super().on_unmount()
        self._drop_dialog()

    def _drop_dialog(self) -> None:
        if self._dialog is not None:
            self._dialog.poll.stop()
        self._dialog = None
