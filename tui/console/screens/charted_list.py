"""A list view that fills the room below a short table with charts of the selected row's host."""

from collections.abc import Sequence
from dataclasses import replace

from textual.app import ComposeResult

from agent.text.formatting import finite_number
from agent.views.fleet.node_row import NodeRow
from agent.views.tables.polled_rows import PolledRow
from agent.views.tables.view_spec import PolledView
from discovery.time_units import DAY_MS
from tui.console.context import ConsoleContext
from tui.console.panels.charts_row import ChartsRow
from tui.console.panels.history_row import HistoryRow
from tui.console.polls.history_poll import HistoryPoll
from tui.console.screens.list_view import ListView
from tui.model.charts.history_charts import HistoryMetric
from tui.model.line_layout import as_line, join

MIN_WIDTH_WITH_CHARTS = 100
MIN_CHARTS_HEIGHT = 9
MIN_TABLE_ROWS = 8
FRAME_ROWS = 7
"""Rows for header, footer, two status lines, and the table's borders and column titles."""


class ChartedListView[T: PolledRow](ListView[T]):
    """A table view with charts of the selected row's host.

    The charts show the last 24 hours of `metrics`. Without `metrics`, they show live CPU, memory and network use.
    """

    def __init__(
        self, ctx: ConsoleContext, spec: PolledView[T], metrics: Sequence[HistoryMetric] = ()
    ) -> None:
        super().__init__(ctx, spec)
        self._metrics = metrics
        self._history = HistoryPoll(ctx, self._update_charts)
        self._charts: HistoryRow | ChartsRow
        if metrics:
            self._charts = HistoryRow(metrics)
            self._history.span_ms = DAY_MS
        else:
            self._charts = ChartsRow()
        self._charts.display = False
        self._charts_height = 0

    def compose(self) -> ComposeResult:
        for widget in super().compose():
            yield widget
            if widget is self.table_panel:
                yield self._charts

    def on_resize(self) -> None:
        self._update_charts()

    def on_unmount(self) -> None:
        self._history.stop()

    def left(self) -> None:
        super().left()
        self._history.stop()

    def update_details(self) -> None:
        super().update_details()
        self._update_charts()

    def current_metrics(self, host: NodeRow) -> dict[str, float]:
        """Returns a live host's latest value for each charted metric, by metric key."""
        values = {metric.key: finite_number(host.data.get(metric.key)) for metric in self._metrics}
        return {key: value for key, value in values.items() if value is not None}

    def _room_for_charts(self) -> int:
        """Returns the height of the charts, or 0 if they would hide rows of the table."""
        if self.is_loading():  # further rows may need the room
            return 0
        width, height = self.app.size
        spare = height - FRAME_ROWS - self.lower_height() - max(MIN_TABLE_ROWS, self.table.lines)
        if not self.table.order or width < MIN_WIDTH_WITH_CHARTS or spare < MIN_CHARTS_HEIGHT:
            return 0
        return min(spare, height // 3)

    def _update_charts(self) -> None:
        height = self._room_for_charts()
        if height != self._charts_height:
            self._charts_height = height
            self._charts.display = height > 0
            self._charts.styles.height = height
        if not height or not self.display:
            self._history.stop()
            return
        host = self.row()
        charts = self._history.follow(host)
        name = host.name if host else ""
        if isinstance(self._charts, HistoryRow):
            history = self._history.history(host.id) if host else None
            current = {}
            if host is not None and host.present and not host.is_stale(self.ctx.now()):
                current = self.current_metrics(host)
            self._charts.show(history, charts, name, current)
        else:
            cpu = replace(charts.cpu, value=join([charts.cpu.value, as_line(name, "soft")]))
            self._charts.show(replace(charts, cpu=cpu))
