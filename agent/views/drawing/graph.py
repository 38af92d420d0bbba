"""Draws time series as text graphs, for a node's page and `qd history`.

Times without data are drawn as gaps, never as zeros.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Literal

from agent.protocol.host_metrics import HOST_METRICS, HostMetric
from agent.text.formatting import finite_number, list_of, load_share, metric_text, share
from agent.text.safe_text import width
from agent.views.drawing.glyphs import UNICODE, Glyphs
from agent.views.drawing.spans import Line
lazy from agent.protocol.api.history import LoadSeries

type Style = Literal["braille", "blocks", "ascii"]
type Share = float | None

LABEL_CELLS = 5
"""Width of the scale at the left, including its line."""
CELLS_MIN = LABEL_CELLS + 8
LINES_MIN = 3
"""No graph is drawn in an area smaller than `CELLS_MIN` by `LINES_MIN`."""
AXIS_LINES = 2
MINOR_GRAPH_LINES = 5
FLAT_SHARE = 0.01
"""If swap or pressure stays below this fraction, only its caption is shown, without a graph."""
_DOTS = ((0x40, 0x04, 0x02, 0x01), (0x80, 0x20, 0x10, 0x08))
"""Bits of a braille cell: left and right column, from the bottom."""
_AXES: dict[Style, tuple[str, str, str, str]] = {
    "braille": ("│", "╰", "─", "┬"),
    "blocks": ("│", "╰", "─", "┬"),
    "ascii": ("|", "+", "-", "+"),
}
_STEPS = tuple(
    timedelta(minutes=minutes) for minutes in (1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720)
) + tuple(timedelta(days=days) for days in (1, 2, 7, 14, 28, 91))
_NO_DATE_MS = 32_503_680_000_000
"""The year 3000. Later times from other nodes are invalid."""
_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")


def load_graph(
    values: Sequence[Share],
    from_ms: float,
    to_ms: float,
    cells: int,
    lines: int,
    *,
    peaks: Sequence[Share] = (),
    glyphs: Glyphs = UNICODE,
    style: Style | None = None,
    role: str = "text",
    scale: tuple[str, str, str] = ("100%", "50%", "0%"),
) -> list[Line]:
    """Draws a time series in `lines` lines of at most `cells`, including the time axis. Empty if the area is too
    small.

    `values` range from 0 to 1, and are evenly spaced between the two Unix times. `peaks` has the maximum of each
    step. `scale` has the labels for the top, middle and bottom. The default `style` depends on the glyph set.
    """
    if cells < CELLS_MIN or lines < LINES_MIN or not to_ms > from_ms:
        return []
    style = style or ("ascii" if glyphs.name == "ascii" else "braille")
    plot_width = cells - LABEL_CELLS
    plot_height = lines - AXIS_LINES
    columns = 2 * plot_width if style == "braille" else plot_width
    means = resample(values, columns, mean)
    maxima = resample(peaks or values, columns, max)
    plot = (
        braille_rows(means, maxima, plot_height)
        if style == "braille"
        else block_rows(maxima, plot_height, glyphs.spark)
    )

    side, corner, floor, tick = _AXES[style]
    top_label, middle_label, bottom_label = scale
    # Only an even height has a middle label. In a very low plot, the later entries win.
    labels = {plot_height / 2: middle_label, plot_height - 1: bottom_label, 0: top_label}
    graph: list[Line] = []
    for y, row in enumerate(plot):
        label = labels.get(y, "")
        graph.append([(label.rjust(LABEL_CELLS - 1) + side, "soft"), (row, role)])

    axis = [floor] * plot_width
    tick_labels = ""
    for cell, text in time_ticks(from_ms, to_ms, plot_width):
        axis[cell] = tick
        tick_labels = tick_labels.ljust(cell) + text
    graph.append([(" " * (LABEL_CELLS - 1) + corner + "".join(axis), "soft")])
    graph.append([(" " * LABEL_CELLS + tick_labels, "soft")])
    return graph


LOADS = (("cpu", "cpu_most", "CPU"), ("mem", "mem_most", "memory"), ("disk", "", "disk"))
"""The main metrics, as (key of the means, key of the peaks, title)."""


def load_graphs(
    series: LoadSeries, cells: int, lines: int, *, glyphs: Glyphs = UNICODE, role: str = "text"
) -> list[Line]:
    """Draws a captioned graph for each of a node's metrics, one below the other and each at most `lines` high.

    CPU, memory and disk come first, and have a caption even without data. Other metrics without data are skipped.
    """
    from_ms = finite_number(series.get("from_ms")) or 0.0
    to_ms = finite_number(series.get("to_ms")) or 0.0
    draw = partial(load_graph, from_ms=from_ms, to_ms=to_ms, cells=cells, glyphs=glyphs, role=role)

    graphs: list[Line] = []
    for key, peak_key, name in LOADS:
        values = read_shares(series.get(key))
        recorded = _without_gaps(values)
        if not recorded:
            graphs.append(_heading(name, "nothing recorded"))
            continue
        peaks = read_shares(series.get(peak_key)) or values
        highest = max(_without_gaps(peaks), default=None)
        caption = f"{load_share(key, recorded[-1])} last, {load_share(key, highest)} peak"
        graphs += [_heading(name, caption), *draw(values, lines=lines - 1, peaks=peaks)]

    for metric in HOST_METRICS:
        values = _divide(read_metric(series, metric), metric.scale)
        recorded = _without_gaps(values)
        if not recorded:
            continue
        highest = max(recorded)
        caption = f"{metric_text(recorded[-1], metric.unit)} last, {metric_text(highest, metric.unit)} peak"
        graphs.append(_heading(metric.name, caption))
        if metric.unit != "share" or highest >= FLAT_SHARE:
            top, label = metric_axis_top(metric, highest)
            graphs += draw(
                _divide(values, top), lines=min(lines - 1, MINOR_GRAPH_LINES), scale=(label, "", "0")
            )
    return graphs


def _heading(name: str, caption: str) -> Line:
    return [(f" {name}", "title"), (f"  {caption}", "soft")]


def _without_gaps(values: Sequence[float | None]) -> list[float]:
    return [value for value in values if value is not None]


def _divide(values: Sequence[float | None], divisor: float) -> list[float | None]:
    return [None if value is None else value / divisor for value in values]


def metric_axis_top(metric: HostMetric, highest: float) -> tuple[float, str]:
    """Returns (maximum, label) for the y-axis of a metric's graph. The label is at most four cells wide."""
    if metric.unit == "share":
        return next((top, share(top)) for top in (0.1, 0.2, 0.5, 1.0) if highest <= top or top == 1)
    return round_top(highest, 1024 if metric.unit == "bytes_s" else 1000)


def round_top(highest: float, base: int = 1024) -> tuple[float, str]:
    """Rounds `highest` up for the top of a graph's axis. Returns (rounded value, label), with a label such as `5M`."""
    for power, prefix in enumerate(("", "K", "M", "G", "T", "P")):
        for count in (1, 2, 5, 10, 20, 50, 100, 200, 500):
            top = count * base**power
            if highest <= top:
                return top, f"{count}{prefix}"
    return highest, ""


def read_metric(series: LoadSeries, metric: HostMetric) -> list[float | None]:
    """Returns a metric's samples as stored; divide them by `metric.scale` to get the real values.

    An invalid sample becomes None. The list is empty if the metric wasn't recorded.
    """
    by_key = series.get("figures")
    values = list_of(by_key.get(metric.key)) if isinstance(by_key, Mapping) else []
    return [None if finite_number(value) is None else value for value in values]


def read_shares(permille: object) -> list[Share]:
    """Converts received permille values to fractions from 0 to 1. Invalid values become None."""
    values = map(finite_number, list_of(permille))
    return [None if value is None else min(1.0, max(0.0, value / 1000)) for value in values]


def resample(values: Sequence[Share], columns: int, aggregate: Callable[[list[float]], float]) -> list[Share]:
    """Resamples a series to one value per column, combining samples with `aggregate`. A column without data is None."""
    count = len(values)
    result: list[Share] = []
    for column in range(columns):
        start = column * count // columns
        end = max(start + 1, (column + 1) * count // columns)
        samples = [value for value in values[start:end] if value is not None]
        result.append(min(1.0, max(0.0, aggregate(samples))) if samples else None)
    return result


def time_ticks(from_ms: float, to_ms: float, cells: int) -> list[tuple[int, str]]:
    """Returns round local times for the axis, as (cell, label). Labels never touch and are never cut."""
    if not 0 <= from_ms < to_ms < _NO_DATE_MS:
        return []
    begin = datetime.fromtimestamp(from_ms / 1000)
    end = datetime.fromtimestamp(to_ms / 1000)
    for step in _STEPS:
        ticks: list[tuple[int, str]] = []
        next_free_cell = 0
        for moment in _round_times(begin, end, step):
            cell = int((moment.timestamp() * 1000 - from_ms) * cells / (to_ms - from_ms))
            is_midnight = not (moment.hour or moment.minute)
            text = f"{_MONTHS[moment.month - 1]} {moment.day}" if is_midnight else f"{moment:%H:%M}"
            if cell < next_free_cell:
                break  # the labels would overlap, so try the next larger step
            next_free_cell = cell + width(text) + 1
            if next_free_cell - 1 <= cells:
                ticks.append((cell, text))
        else:
            return ticks
    return []


def _round_times(begin: datetime, end: datetime, step: timedelta) -> Iterator[datetime]:
    """Yields multiples of `step` in local time, from `begin` to `end`."""
    moment = begin.replace(hour=0, minute=0, second=0, microsecond=0)
    if step.days:
        moment -= timedelta(days=moment.toordinal() % step.days)
    else:
        moment += step * ((begin - moment) // step)
    while moment <= end:
        if moment >= begin:
            yield moment
        moment += step


def mean(values: list[float]) -> float:
    return sum(values) / len(values)


def braille_rows(means: Sequence[Share], peaks: Sequence[Share], lines: int) -> list[str]:
    """Draws an area chart in braille characters, filled up to each mean, with a dot at each peak.

    A character has two columns and four rows of dots. Zero gets one dot, to distinguish it from missing data.
    """
    dot_rows = 4 * lines
    cells = [[0] * (len(means) // 2) for _ in range(lines)]
    for column, (value, peak) in enumerate(zip(means, peaks, strict=True)):
        if value is None:
            continue
        top = round((value if peak is None else peak) * dot_rows) or 1
        for dot in {*range(round(value * dot_rows) or 1), top - 1}:
            cells[lines - 1 - dot // 4][column // 2] |= _DOTS[column % 2][dot % 4]
    return ["".join(chr(0x2800 + dots) if dots else " " for dots in row) for row in cells]


def block_rows(peaks: Sequence[Share], lines: int, levels: str) -> list[str]:
    """Draws a bar chart with one character per value. `levels` has eight block characters, lowest first."""
    heights = [0 if value is None else round(value * 8 * lines) or 1 for value in peaks]
    rows = range(lines - 1, -1, -1)
    return ["".join((" " + levels)[min(8, max(0, height - 8 * row))] for height in heights) for row in rows]
