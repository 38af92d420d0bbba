"""Builds the CPU and Memory charts of one service, scaled to that service. Pure."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from agent.protocol.api.history import SERVICE_HISTORY_DAYS, SERVICE_STEP_MS, ServiceHistory, ServiceHour
from agent.views.drawing.service_graph import CPU, MEMORY, ServiceMetric
from tui.model.charts.area_chart import Chart
from tui.model.charts.host_charts import (
    HostCharts,
    MetricChart,
    clock_labels,
    fitted_span_ms,
    relative_labels,
)
from tui.model.charts.metric_series import Sample, resample

STEPS = 24 * SERVICE_HISTORY_DAYS
MAX_SPAN_MS = STEPS * SERVICE_STEP_MS
STORED_LAG_MS = 150_000
"""Greatest age of a running service's newest record: agents record once a minute, and the console fetches as often."""
LIVE_GAP_MS = 15_000


class LiveUsage(NamedTuple):
    """One sample of a service's current CPU and memory usage."""

    at_ms: float
    usage: ServiceHour


def service_charts(
    history: ServiceHistory | None, live: Sequence[LiveUsage], span_ms: int, wall_ms: float
) -> HostCharts:
    """Returns a service's CPU and memory charts for the `span_ms` up to its newest measurement.

    `history` has stored hourly values, and `live` has recent samples. If `span_ms` is MAX_SPAN_MS, the charts are
    shortened to the period that has data.
    """
    is_running = bool(live) and wall_ms - live[-1].at_ms <= LIVE_GAP_MS
    times = [sample.at_ms for sample in live]
    if history is not None and history.first_ms is not None and history.last_ms is not None:
        times += [history.first_ms, history.last_ms]
    if not times:
        return HostCharts()
    to_ms = max(times)
    if span_ms == MAX_SPAN_MS:
        span_ms = min(span_ms, fitted_span_ms(to_ms - min(times)))
    from_ms = to_ms - span_ms
    labels = relative_labels(span_ms) if is_running else clock_labels(from_ms, to_ms, wall_ms)
    stored = [_hour_at(history, from_ms + (step + 1) * span_ms / STEPS) for step in range(STEPS)]
    # Omit live samples from a chart of several stored hours: a brief spike would raise the scale and flatten the rest.
    drawn_live = live if span_ms <= SERVICE_STEP_MS or not any(stored) else ()

    def metric_chart(metric: ServiceMetric, role: str) -> MetricChart:
        means = _series(metric.mean, drawn_live, stored, from_ms, to_ms)
        peaks = _series(metric.peak, drawn_live, stored, from_ms, to_ms)
        chart = Chart(means, role, time_labels=labels, peaks=peaks)
        scaled = _with_scale(chart, metric, live[-1].usage if is_running else None)
        if any(stored):  # without this note, steady growth looks like a plateau and a jump
            return replace(scaled, note=f"hourly mean · {scaled.note}")
        return scaled

    return HostCharts(metric_chart(CPU, "cpu"), metric_chart(MEMORY, "mem"), from_ms=from_ms, to_ms=to_ms)


def _series(
    value_of: Callable[[ServiceHour], float],
    live: Sequence[LiveUsage],
    stored: Sequence[ServiceHour | None],
    from_ms: float,
    to_ms: float,
) -> list[float | None]:
    """Returns a value for each step of a chart. Steps without a live sample use the stored hourly value."""
    samples = [Sample(sample.at_ms, value_of(sample.usage), LIVE_GAP_MS) for sample in live]
    values = resample(samples, from_ms, to_ms, STEPS)
    for step, hour in enumerate(stored):
        if values[step] is None and hour is not None:
            values[step] = value_of(hour)
    return values


def _hour_at(history: ServiceHistory | None, at_ms: float) -> ServiceHour | None:
    if history is None or history.first_ms is None or history.last_ms is None:
        return None
    if not history.first_ms <= at_ms <= history.last_ms + STORED_LAG_MS:
        return None
    index = int(min(at_ms, history.last_ms) - history.from_ms) // SERVICE_STEP_MS
    return history.hours[index] if 0 <= index < len(history.hours) else None


def _with_scale(chart: Chart, metric: ServiceMetric, current: ServiceHour | None) -> MetricChart:
    """Returns a panel for `chart`, with the y axis fitted to the peak, and the current or last value as title."""
    means = [value for value in chart.values if value is not None]
    if not means:
        return MetricChart()
    highest = max(value for value in chart.peaks if value is not None)
    top, top_label = metric.top(highest)
    if current is None:
        title = (f"was {metric.text(means[-1])}", "soft")
    else:
        title = (metric.text(metric.mean(current)), f"{chart.role}+bold")
    return MetricChart([title], f"peak {metric.text(highest)}", replace(chart, top=top, top_label=top_label))
