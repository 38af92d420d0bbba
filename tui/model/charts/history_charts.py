"""Builds charts of the metrics that only a host's stored history has, such as disk throughput."""

from typing import NamedTuple

from agent.protocol.host_metrics import HOST_METRICS
from agent.text import formatting
from agent.views.drawing.graph import metric_axis_top, read_metric, read_shares
from tui.model.charts.area_chart import Chart
from tui.model.charts.host_charts import MetricChart
lazy from agent.protocol.api.history import LoadSeries


class HistoryMetric(NamedTuple):
    """A metric that is charted from stored history. `key` is `disk` or the key of one of `HOST_METRICS`."""

    key: str
    title: str
    role: str


FULLEST_DISK = HistoryMetric("disk", "Fullest disk", "disk")
DISK_READS = HistoryMetric("read_bytes_s", "Reads", "disk")
DISK_WRITES = HistoryMetric("write_bytes_s", "Writes", "disk")
TEMPERATURE = HistoryMetric("temperature", "CPU temperature", "cpu")
METRIC_BY_KEY = {host_metric.key: host_metric for host_metric in HOST_METRICS}


def value_text(metric: HistoryMetric, value: float) -> str:
    if metric == FULLEST_DISK:
        return formatting.fill(value)
    return formatting.metric_text(value, METRIC_BY_KEY[metric.key].unit)


def _values(history: LoadSeries, key: str) -> list[float | None]:
    if key == FULLEST_DISK.key:
        return read_shares(history.get("disk"))
    host_metric = METRIC_BY_KEY[key]
    return [
        None if value is None else value / host_metric.scale for value in read_metric(history, host_metric)
    ]


def history_chart(
    history: LoadSeries | None, metric: HistoryMetric, host: str, current: float | None = None
) -> MetricChart:
    """Returns the chart of one metric from a host's stored history. Without data, the panel has no plot.

    The axis shows clock times instead of ages, because a dead host's history ends in the past. `current` is the latest
    measurement. It is appended because the stored history lags by minutes.
    """
    subject = [(host, "soft")] if host else []
    if history is None:
        return MetricChart(subject)
    values = _values(history, metric.key)
    if current is not None and values:
        values = [*values, current]
    first = next((index for index, value in enumerate(values) if value is not None), None)
    from_ms = formatting.finite_number(history.get("from_ms"))
    to_ms = formatting.finite_number(history.get("to_ms"))
    if first is None or from_ms is None or to_ms is None:
        return MetricChart(subject)

    # Start at the first known value, so that the short history of a new host fills the chart.
    from_ms += (to_ms - from_ms) * first / len(values)
    peak = max(value for value in values if value is not None)
    top, top_label = (
        (1.0, "100%") if metric == FULLEST_DISK else metric_axis_top(METRIC_BY_KEY[metric.key], peak)
    )
    labels = (formatting.minute(from_ms), formatting.minute(to_ms))
    chart = Chart(values[first:], metric.role, top, top_label, labels)
    return MetricChart(subject, f"peak {value_text(metric, peak)}", chart)
