"""Draws a time series as an area chart with a gradient and axis labels. Missing data is a gap, never zero."""

from collections.abc import Sequence
from dataclasses import dataclass

from agent.views.drawing.glyphs import ASCII, UNICODE, Glyphs
from agent.views.drawing.graph import block_rows, braille_rows, mean, resample
from agent.views.drawing.spans import Line
from discovery.time_units import DAY_S, HOUR_S, MINUTE_S
from tui.model.charts.meters import SHADES

SCALE_CELLS = 4
MIN_HEIGHT_WITH_TIME_AXIS = 3
_TIME_UNITS = (("d", DAY_S), ("h", HOUR_S), ("m", MINUTE_S))


@dataclass(frozen=True)
class Chart:
    """A time series with its scale."""

    values: Sequence[float | None]
    """Evenly spaced samples, oldest first. None is a gap."""
    role: str = "cpu"
    top: float = 1.0
    """The value at the top edge."""
    top_label: str = "100%"
    time_labels: Sequence[str] = ("-1h", "-30m", "now")
    """Spread evenly from the left edge to the right edge."""
    peaks: Sequence[float | None] = ()
    """The highest value within each sample, drawn as a dot above the area."""


def chart_lines(chart: Chart, width: int, height: int, glyphs: Glyphs = UNICODE) -> list[Line]:
    """Returns the chart as `height` lines, or no lines if there is no room for a plot."""
    scale_width = max(SCALE_CELLS, len(chart.top_label))
    plot_width = width - scale_width - 1
    if plot_width < 1 or height < 1:
        return []
    has_time_axis = height >= MIN_HEIGHT_WITH_TIME_AXIS and bool(chart.time_labels)
    plot_height = height - 1 if has_time_axis else height
    scale = {plot_height - 1: "0", 0: chart.top_label}
    lines: list[Line] = []
    for y, row in enumerate(_plot(chart, plot_width, plot_height, glyphs)):
        shade = SHADES - 1 - y * SHADES // plot_height
        label = scale.get(y, "").rjust(scale_width)
        lines.append([(f"{label} ", "soft"), (row, f"{chart.role}:{shade}")])
    if has_time_axis:
        lines.append([(" " * (scale_width + 1) + _time_axis(chart.time_labels, plot_width), "soft")])
    return lines


def _plot(chart: Chart, width: int, height: int, glyphs: Glyphs) -> list[str]:
    top = chart.top or 1.0
    shares = [None if value is None else value / top for value in chart.values]
    peaks = [None if value is None else value / top for value in chart.peaks]
    if glyphs is ASCII:
        return block_rows(resample(peaks or shares, width, max), height, "__..::::")
    columns = 2 * width
    if peaks:
        return braille_rows(resample(shares, columns, mean), resample(peaks, columns, max), height)
    highest = resample(shares, columns, max)
    return braille_rows(highest, highest, height)


def _time_axis(labels: Sequence[str], width: int) -> str:
    if len("  ".join(labels)) > width:
        labels = (labels[0], labels[-1])
    if len(" ".join(labels)) > width:
        return ""
    axis = labels[0]
    for index, label in enumerate(labels[1:], start=1):
        start = (width - len(label)) * index // (len(labels) - 1)
        axis = f"{axis} ".ljust(start) + label
    return axis


def span_labels(seconds: float) -> tuple[str, str, str]:
    """Returns the time labels of a chart that covers the last `seconds`."""
    return _offset_label(round(seconds)), _offset_label(round(seconds / 2)), "now"


def _offset_label(seconds: int) -> str:
    for unit, unit_s in _TIME_UNITS:
        if seconds >= unit_s:
            return f"-{round(seconds / unit_s, 1):g}{unit}"
    return f"-{seconds}s"
