"""The Checks view: a table with uptime bars, and the results and history of the selected check."""

from dataclasses import replace

from textual.widget import Widget

from agent.protocol.lists.checks import CHECKS
from agent.protocol.lists.listing import Query
from agent.text import formatting
from agent.views.drawing.spans import Line
from agent.views.lists.checks import VIEW, CheckRow
from agent.views.tables.table import CellContext
from discovery.errors import QuarterdeckError
from tui.console.context import ConsoleContext
from tui.console.dialogs.base import TextDialog
from tui.console.keymap import Action
from tui.console.messages import OpenDialog
from tui.console.panels.check_history import CheckHistoryPanels
from tui.console.polls.cursor_poll import CursorPoll
from tui.console.polls.fleet_poll import failure_text
from tui.console.screens.list_view import ListView
from tui.model.alerting.check_page import check_details, check_page
from tui.model.charts.uptime_bar import uptime_bar
lazy from tui.client.client import Client

TABLE_FRAME_LINES = 6
"""Lines of the screen that are neither rows of the table nor lower panels."""


class CheckPoll(CursorPoll[CheckRow, CheckRow]):
    """Loads the selected health check with its result history, which the list of all checks omits."""

    refresh_s = VIEW.every_s
    retry_s = VIEW.every_s
    is_history_shown = True

    @property
    def row(self) -> CheckRow | None:
        """The selected check. Until the first response arrives, this is the row from the list of all checks."""
        return self.loaded.response or self.selection

    def key_of(self, check: CheckRow) -> str:
        return check.id

    def is_needed(self) -> bool:
        return self.is_history_shown

    async def fetch(self, client: Client, check: CheckRow) -> CheckRow:
        listing = await client.fetch(CHECKS, Query(mesh=check.mesh, name=check.name))
        for data in listing.rows:
            row = CheckRow(data, self.ctx.now())
            if row.name == check.name:
                return row
        raise QuarterdeckError("the check is no longer listed")

    def error_text(self, error: Exception) -> str:
        return failure_text(error)


class CheckDialog(TextDialog):
    """A dialog with the full details of one health check, which `poll` keeps current."""

    def __init__(self, ctx: ConsoleContext, check: CheckRow, poll: CheckPoll) -> None:
        super().__init__(f"Check of mesh {check.mesh}", self._lines)
        self.ctx = ctx
        self._check = check
        self._poll = poll

    def _age_ms(self) -> float:
        return (self.ctx.now() - self._check.received) * 1000

    def _lines(self, cells: int) -> list[Line]:
        return check_page(self._check.fields, self._age_ms(), cells, self.ctx.glyphs)

    def update_content(self) -> None:
        self._check = self._poll.row or self._check
        self.note = f"{formatting.age(self._age_ms())} old"
        self.error = self._poll.loaded.error


def _uptime_cell(row: CheckRow, context: CellContext, cells: int) -> Line:
    return uptime_bar(row.fields.recent, cells)


class ChecksView(ListView[CheckRow]):
    """The table of health checks, with the details and result history of the selected check below.

    The history is fetched only while it is visible, and after the cursor has stopped moving.
    """

    def __init__(self, ctx: ConsoleContext) -> None:
        columns = list(VIEW.columns)
        for index, column in enumerate(columns):
            if column.key == "recent":
                columns[index] = replace(
                    column, title="LAST 12H", cell=_uptime_cell, widths=(12, 24, 48), grows=(5, 6)
                )
        super().__init__(ctx, replace(VIEW, columns=tuple(columns)))
        self._history_panels = CheckHistoryPanels()
        self._dialog: CheckDialog | None = None
        self._check_poll = CheckPoll(ctx, self.update_details)
        self._fitted_row_count = 0

    def lower_panels(self) -> list[Widget]:
        return [self.whole, self._history_panels]

    def lower_height(self) -> int:
        """Returns the height of the panels below the table: up to half of the screen if the table is short."""
        height = self.app.size.height
        if not self.has_tall_details():
            return super().lower_height()
        unused = height - TABLE_FRAME_LINES - 2 * len(self.table.items)  # a failing check has two lines
        return max(super().lower_height(), min(height // 2, unused))

    def fit_panels(self) -> None:
        super().fit_panels()
        self._fitted_row_count = len(self.table.items)
        if not self.has_tall_details():
            self._history_panels.display = False

    def detail_lines(self, item: CheckRow, width: int) -> list[Line]:
        if not self.has_tall_details():
            return super().detail_lines(item, width)
        selected = self._check_poll.row
        history = selected.fields.history if selected is not None and selected.id == item.id else None
        return check_details(item, history, self.ctx.now(), width, self.ctx.glyphs)

    def update_details(self) -> None:
        if len(self.table.items) != self._fitted_row_count:
            self.fit_panels()
        poll = self._check_poll
        has_dialog = self._dialog is not None and self._dialog.is_open
        poll.is_history_shown = has_dialog or self._history_panels.display
        if has_dialog:  # The dialog keeps its check, even if that leaves the table.
            poll.beat()
            self.ctx.request_repaint()
        else:
            poll.select(self.table.current if self.display else None)
        super().update_details()
        if poll.row is None:
            self._history_panels.show(None, is_loading=self.is_loading(), error=self.model.error)
        else:
            self._history_panels.show(
                poll.row.fields, is_loading=poll.loaded.is_loading, error=poll.loaded.error
            )

    def label(self, action: Action) -> str:
        check = self.table.current
        if check is None and action.id in ("pause_check", "remove_check"):
            return ""
        if check is not None and action.id == "pause_check" and check.fields.state == "disabled":
            return "resume"
        return super().label(action)

    def check_targets(self) -> list[CheckRow]:
        return self.table.targets()

    def do_open(self) -> None:
        check = self.table.current
        self._check_poll.select(check, at_once=True)
        if check is not None:
            self._dialog = CheckDialog(self.ctx, check, self._check_poll)
            self.ctx.post(OpenDialog(self._dialog))
            self.update_details()

    def left(self) -> None:
        super().left()
        self._check_poll.stop()

    def on_unmount(self) -> None:
        super().on_unmount()
        self._check_poll.stop()
