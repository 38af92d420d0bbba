"""Builds the CPU, Memory and Network charts of one host. Pure."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from agent.text import formatting
from agent.views.drawing.graph import round_top
from agent.views.drawing.spans import Line
from agent.views.fleet.node_row import NodeRow
from discovery.time_units import DAY_MS, HOUR_MS
from tui.model.charts.area_chart import Chart, span_labels
from tui.model.charts.metric_series import METRICS, Sample, Series, merge, resample

DEFAULT_SPAN_MS = HOUR_MS
"""The default time range. It shrinks to fit a shorter history, unlike the ranges that the user selects."""
STEPS = 240
MIN_SPAN_MS = 6_000
MIN_NETWORK_TOP = 1024


@dataclass(frozen=True)
class MetricChart:
    """The content of one chart panel. `chart` is None without samples."""

    value: Line = field(default_factory=list)
    note: str = ""
    chart: Chart | None = None


@dataclass(frozen=True)
class HostCharts:
    """The CPU, memory and network charts of a host, which all cover the same time range."""

    cpu: MetricChart = MetricChart()
    memory: MetricChart = MetricChart()
    network: MetricChart = MetricChart()
    from_ms: float = 0.0
    to_ms: float = 0.0
    is_loading: bool = False
    error: str = ""
    """Why the stored history is missing or outdated."""
    service: str = ""
    """The name of the service that the charts show instead of the host. A service has no network chart."""


def current_values(row: NodeRow, *, is_live: bool) -> HostCharts:
    """Returns chart panels that have only the host's current values, without plots. Without `is_live`, they are blank."""
    if not is_live:
        return HostCharts()
    received = row.number("net_in_bytes_s")
    sent = row.number("net_out_bytes_s")
    network = MetricChart()
    if received is not None and sent is not None:
        note = f"↓ {formatting.rate(received)}  ↑ {formatting.rate(sent)}"
        network = MetricChart([(formatting.rate(received + sent), "net+bold")], note)
    return HostCharts(
        cpu=MetricChart([(formatting.share(row.fields.cpu), "cpu+bold")]),
        memory=MetricChart([(formatting.share(row.fields.mem), "mem+bold")], _memory_note(row)),
        network=network,
    )


def _memory_note(row: NodeRow) -> str:
    total = row.fields.capacity.memory if row.fields.capacity else None
    used = row.fields.mem
    if not total or used is None:
        return ""
    if total < 2**30:
        return f"{used * total / 2**20:.0f} of {total / 2**20:.0f} MiB"
    return f"{used * total / 2**30:.1f} of {round(total / 2**30, 1):g} GiB"


def host_charts(
    row: NodeRow, stored: Series, live: Series, span_ms: int, wall_ms: float, *, is_live: bool
) -> HostCharts:
    """Returns a host's CPU, memory and network charts for the `span_ms` up to its newest sample.

    `stored` is the history that agents recorded, and `live` has the samples that this console collected. The time axis
    is labelled relative to now if the newest sample is current, and otherwise with clock times.
    """
    titles = current_values(row, is_live=is_live)
    series = {metric: merge(stored.get(metric, ()), live.get(metric, ())) for metric in METRICS}
    non_empty = [samples for samples in series.values() if samples]
    if not non_empty:
        return titles
    newest = max(samples[-1] for samples in non_empty)
    to_ms = newest.at_ms
    if span_ms == DEFAULT_SPAN_MS:
        # Shorten the default span if there is too little data to fill it.
        first_ms = min(samples[0].at_ms for samples in non_empty)
        span_ms = min(DEFAULT_SPAN_MS, fitted_span_ms(to_ms - first_ms))
    from_ms = to_ms - span_ms
    ends_now = is_live and wall_ms - to_ms <= newest.max_gap_ms
    labels = relative_labels(span_ms) if ends_now else clock_labels(from_ms, to_ms, wall_ms)

    cpu = replace(titles.cpu, chart=_share_chart(series["cpu"], "cpu", to_ms, span_ms, labels))
    if cpu.chart is not None:
        cpu = replace(cpu, note=f"peak {formatting.share(_highest(cpu.chart.peaks or cpu.chart.values))}")
    memory = replace(titles.memory, chart=_share_chart(series["mem"], "mem", to_ms, span_ms, labels))
    received = resample(series["net_in_bytes_s"], from_ms, to_ms, STEPS)
    sent = resample(series["net_out_bytes_s"], from_ms, to_ms, STEPS)
    network = replace(titles.network, chart=_network_chart(received, sent, labels))
    if not is_live:
        cpu = _with_last_value(cpu, series["cpu"])
        memory = _with_last_value(memory, series["mem"])
    return HostCharts(cpu, memory, network, from_ms, to_ms)


def _share_chart(
    samples: Sequence[Sample], role: str, to_ms: float, span_ms: int, labels: Sequence[str]
) -> Chart | None:
    """Returns a chart from 0 to 100%, or None without samples. Ranges longer than the default also show peaks."""
    if not samples:
        return None
    from_ms = to_ms - span_ms
    chart = Chart(resample(samples, from_ms, to_ms, STEPS), role, time_labels=labels)
    if span_ms <= DEFAULT_SPAN_MS:
        return chart
    peaks = [sample._replace(value=max(sample.value, sample.peak)) for sample in samples]
    return replace(chart, peaks=resample(peaks, from_ms, to_ms, STEPS))


def _with_last_value(metric: MetricChart, samples: Sequence[Sample]) -> MetricChart:
    if not samples:
        return metric
    return replace(metric, value=[(f"was {formatting.share(samples[-1].value)}", "soft")])


def _network_chart(
    received: Sequence[float | None], sent: Sequence[float | None], labels: Sequence[str]
) -> Chart | None:
    totals = [None if a is None or b is None else a + b for a, b in zip(received, sent, strict=True)]
    highest = _highest(totals)
    if highest is None:
        return None
    top, top_label = round_top(max(MIN_NETWORK_TOP, highest))
    return Chart(totals, "net", top, top_label, labels)


def _highest(values: Sequence[float | None]) -> float | None:
    return max((value for value in values if value is not None), default=None)


def fitted_span_ms(data_ms: float) -> int:
    """Returns the time span for a chart that has `data_ms` of data.

    The span is rounded up, so that the start and the middle of the time axis get short, exact labels.
    """
    if data_ms <= 120_000:
        unit_ms = 2_000
    elif data_ms <= 1_200_000:
        unit_ms = 10_000
    elif data_ms <= HOUR_MS:
        unit_ms = 120_000
    elif data_ms <= DAY_MS:
        unit_ms = HOUR_MS // 5
    else:
        unit_ms = DAY_MS // 5
    return max(MIN_SPAN_MS, math.ceil(data_ms / unit_ms) * unit_ms)


def relative_labels(span_ms: int) -> tuple[str, ...]:
    if span_ms >= DEFAULT_SPAN_MS:
        return span_labels(span_ms / 1000)
    return _short_offset(span_ms // 1000), _short_offset(span_ms // 2000), "now"


def _short_offset(total_s: int) -> str:
    minutes, seconds = divmod(total_s, 60)
    if not minutes:
        return f"-{seconds}s"
    return f"-{minutes}m{seconds:02}s" if seconds else f"-{minutes}m"


def clock_labels(from_ms: float, to_ms: float, wall_ms: float) -> tuple[str, ...]:
    needs_date = wall_ms - from_ms > formatting.HALF_DAY_MS
    label = formatting.minute if needs_date else formatting.clock
    return label(from_ms), label((from_ms + to_ms) / 2), label(to_ms)
