"""Builds charts of the metrics that only a host's stored history has, such as disk throughput."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from agent.core import formatting
from agent.core.host_figures import FIGURES, Unit
from agent.views.graph import read_figure, read_shares, round_top
from tui.model.area_chart import Chart
from tui.model.host_charts import MetricChart

if TYPE_CHECKING:
    from agent.core.api.history import LoadSeries


class HistoryMetric(NamedTuple):
    """`key` is `disk` or the key of one of `FIGURES`."""

    key: str
    title: str
    role: str


FULLEST_DISK = HistoryMetric("disk", "Fullest disk", "disk")
DISK_READS = HistoryMetric("read_bytes_s", "Reads", "disk")
DISK_WRITES = HistoryMetric("write_bytes_s", "Writes", "disk")
TEMPERATURE = HistoryMetric("temperature", "CPU temperature", "cpu")


def _values(history: LoadSeries, key: str) -> tuple[list[float | None], Unit]:
    if key == FULLEST_DISK.key:
        return read_shares(history.get("disk")), "share"
    figure = next(figure for figure in FIGURES if figure.key == key)
    return [
        None if value is None else value / figure.scale for value in read_figure(history, figure)
    ], figure.unit


def history_chart(
    history: LoadSeries | None, metric: HistoryMetric, host: str, current: float | None = None
) -> MetricChart:
    """Returns the chart of a metric. Its axis has clock times, because a dead host's history doesn't end now.

    `current` is the latest measurement, which the stored history lags by minutes.
    """
    subject = [(host, "soft")] if host else []
    if history is None:
        return MetricChart(subject)
    values, unit = _values(history, metric.key)
    if current is not None and values:
        values = [*values, current]
    first = next((index for index, value in enumerate(values) if value is not None), None)
    from_ms = formatting.number(history.get("from_ms"))
    to_ms = formatting.number(history.get("to_ms"))
    if first is None or from_ms is None or to_ms is None:
        return MetricChart(subject)

    # The short history of a new host fills the chart.
    from_ms += (to_ms - from_ms) * first / len(values)
    peak = max(value for value in values if value is not None)
    top, top_label = (1.0, "100%") if unit == "share" else round_top(peak)
    labels = (formatting.minute(from_ms), formatting.minute(to_ms))
    chart = Chart(values[first:], metric.role, top, top_label, labels)
    return MetricChart(subject, f"peak {formatting.figure_text(peak, unit)}", chart)
