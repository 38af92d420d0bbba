"""A row of charts from a host's stored history."""

from collections.abc import Mapping, Sequence

from textual.containers import Horizontal

from tui.console.panels.charts_row import MetricPanel
from tui.model.charts.history_charts import HistoryMetric, history_chart
from tui.model.charts.host_charts import HostCharts
lazy from agent.protocol.api.history import LoadSeries


class HistoryRow(Horizontal):
    """One chart for each metric, side by side."""

    def __init__(self, metrics: Sequence[HistoryMetric]) -> None:
        self._panels = {metric: MetricPanel(metric.title) for metric in metrics}
        super().__init__(*self._panels.values())

    def show(
        self, history: LoadSeries | None, status: HostCharts, host: str, current: Mapping[str, float]
    ) -> None:
        """Charts a host's stored metrics, followed by their `current` values. `status` has the loading and error states."""
        charts = {
            panel: history_chart(history, metric, host, current.get(metric.key))
            for metric, panel in self._panels.items()
        }
        has_any_data = any(metric.chart for metric in charts.values())
        for panel, metric in charts.items():
            panel.show(metric, status, None)
            if has_any_data:
                # Not every host has every metric: a virtual machine has no temperature, for example.
                panel.display = metric.chart is not None
