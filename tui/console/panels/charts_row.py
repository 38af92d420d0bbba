"""The CPU, Memory and Network charts of the Fleet dashboard and the host page."""

from textual.containers import Horizontal

from agent.views.drawing.spans import Line
from tui.console.widgets.chart import ChartPanel
from tui.model.charts.host_charts import HostCharts, MetricChart


class MetricPanel(ChartPanel):
    """The chart of one metric, with its current value in the title and an optional time cursor."""

    def __init__(self, metric_name: str) -> None:
        super().__init__(title=metric_name)
        self._metric_name = metric_name
        self._cursor: float | None = None
        self.show_loading()

    def show(self, metric: MetricChart, charts: HostCharts, cursor: float | None) -> None:
        """Shows the chart `metric`, one of `charts`. The time `cursor` runs from 0 (left edge) to 1 (right edge)."""
        if cursor != self._cursor:
            self._cursor = cursor
            self.chart = None  # forces a redraw
        subject = [(f" {charts.service}", "text")] if charts.service else []
        self.set_title(self._metric_name, [*metric.value, *subject])
        self.set_note(metric.note)
        error = f"History unavailable: {charts.error}"
        self.set_footer([(error, "warn")] if charts.error and metric.chart else "")
        if metric.chart is not None:
            self.show_chart(metric.chart)
        elif charts.is_loading:
            self.show_loading()
        elif charts.error:
            self.show_error(error)
        else:
            self.show_empty("No data")

    def build_lines(self, width: int, height: int) -> list[Line]:
        lines = super().build_lines(width, height)
        if self._cursor is None:
            return lines
        return [_with_cursor(line, self._cursor) for line in lines]


def _with_cursor(line: Line, cursor: float) -> Line:
    match line:
        case [scale, (plot, role)]:
            x = min(len(plot) - 1, max(0, int(cursor * len(plot))))
            return [scale, (plot[:x], role), ("│", "title"), (plot[x + 1 :], role)]
        case _:  # the time axis
            return line


class ChartsRow(Horizontal):
    """Three charts side by side, or two for a service."""

    def __init__(self) -> None:
        self.panels = (MetricPanel("CPU"), MetricPanel("Memory"), MetricPanel("Network"))
        super().__init__(*self.panels)

    def show(self, charts: HostCharts, cursor_ms: float | None = None) -> None:
        """Shows the charts, with a vertical line at the Unix time `cursor_ms`."""
        cursor = None
        if cursor_ms is not None and 0 < charts.from_ms <= cursor_ms:
            cursor = (cursor_ms - charts.from_ms) / (charts.to_ms - charts.from_ms)
        self.panels[-1].display = not charts.service
        for panel, metric in zip(self.panels, (charts.cpu, charts.memory, charts.network), strict=True):
            panel.show(metric, charts, cursor)
