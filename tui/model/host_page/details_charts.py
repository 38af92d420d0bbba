"""Builds a chart of every recorded metric, for the details of a host."""

from dataclasses import replace

from tui.model.charts.history_charts import (
    FULLEST_DISK,
    METRIC_BY_KEY,
    TEMPERATURE,
    HistoryMetric,
    history_chart,
    value_text,
)
from tui.model.charts.host_charts import HostCharts, MetricChart
from tui.model.host_page.content import HostState
lazy from agent.protocol.api.history import LoadSeries

_STORED_METRICS = (
    HistoryMetric("load", "Load average", "cpu"),
    HistoryMetric("swap", "Swap", "mem"),
    HistoryMetric("pressure.cpu", "CPU pressure", "cpu"),
    HistoryMetric("pressure.mem", "Memory pressure", "mem"),
    HistoryMetric("pressure.io", "Disk pressure", "disk"),
    HistoryMetric("net_in_bytes_s", "Network in", "net"),
    HistoryMetric("net_out_bytes_s", "Network out", "net"),
    HistoryMetric("read_bytes_s", "Disk reads", "disk"),
    HistoryMetric("write_bytes_s", "Disk writes", "disk"),
    FULLEST_DISK,
    TEMPERATURE,
)
CHART_TITLES = {"cpu": "CPU", "mem": "Memory"} | {metric.key: metric.title for metric in _STORED_METRICS}


def metric_charts(host: HostState, live: HostCharts, history: LoadSeries | None) -> dict[str, MetricChart]:
    """Returns the charts by metric, except those that the host lacks, such as a virtual machine's temperature."""
    charts = {"cpu": live.cpu, "mem": live.memory}
    for metric in _STORED_METRICS:
        current = _current_value(host, metric)
        shown = history_chart(history, metric, "", current)
        if current is not None:
            charts[metric.key] = replace(shown, value=[(value_text(metric, current), f"{metric.role}+bold")])
        elif shown.chart is not None:
            last = next(value for value in reversed(shown.chart.values) if value is not None)
            charts[metric.key] = replace(shown, value=[(f"was {value_text(metric, last)}", "soft")])
    return charts


def _current_value(host: HostState, metric: HistoryMetric) -> float | None:
    row = host.row
    if not row.present or row.is_stale(host.now) or host.is_stale:
        return None
    return row.fields.disk if metric == FULLEST_DISK else row.metric(METRIC_BY_KEY[metric.key])
