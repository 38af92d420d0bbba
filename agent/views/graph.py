"""Draws loads over time with a time axis, for a node's page and `qd history`. Pure.

Unrecorded times are gaps, never zeros.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Literal

from agent.core.formatting import finite_number, list_of, load_share, metric_text, share
from agent.core.host_metrics import HOST_METRICS, HostMetric
from agent.core.safe_text import width
from agent.views.glyphs import UNICODE, Glyphs
from agent.views.spans import Line

if TYPE_CHECKING:
    from agent.core.api.history import LoadSeries

Style = Literal["braille", "blocks", "ascii"]
Share = float | None

LABEL_CELLS = 5
"""Width of the scale at the left, including its line."""
CELLS_MIN, LINES_MIN = LABEL_CELLS + 8, 3
"""Smallest size of a graph. With less room none is drawn."""
AXIS_LINES = 2
FIGURE_LINES = 5
FLAT_SHARE = 0.01
"""Share below which swap and pressure get a line of text and no graph."""
_DOTS = ((0x40, 0x04, 0x02, 0x01), (0x80, 0x20, 0x10, 0x08))
"""Bits of a braille cell: left and right column, from the bottom."""
_AXES: dict[Style, tuple[str, str, str, str]] = {
    "braille": ("│", "╰", "─", "┬"),
    "blocks": ("│", "╰", "─", "┬"),
    "ascii": ("|", "+", "-", "+"),
}
_MINUTE = timedelta(minutes=1)
_STEPS = tuple(_MINUTE * minutes for minutes in (1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720)) + tuple(
    timedelta(days=days) for days in (1, 2, 7, 14, 28, 91)
)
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
    """Draws one load in exactly `lines` lines of at most `cells`, the last two for the time axis. Empty
    without enough room.

    `values` are shares of 1 at even steps between two Unix times, oldest first. `peaks` are the highest
    values within each step, drawn above the mean. Without `style` the glyphs decide. `scale`: the labels
    of top, middle and bottom.
    """
    if cells < CELLS_MIN or lines < LINES_MIN or not to_ms > from_ms:
        return []
    style = style or ("ascii" if glyphs.name == "ascii" else "braille")
    wide, high = cells - LABEL_CELLS, lines - AXIS_LINES
    columns = 2 * wide if style == "braille" else wide
    usual, most = resample(values, columns, mean), resample(peaks or values, columns, max)
    plot = braille_rows(usual, most, high) if style == "braille" else block_rows(most, high, glyphs.spark)
    side, corner, floor, tick = _AXES[style]
    drawn: list[Line] = []
    for at, row in enumerate(plot):
        label = scale[0] if at == 0 else scale[2] if at == high - 1 else scale[1] if at * 2 == high else ""
        drawn.append([(label.rjust(LABEL_CELLS - 1) + side, "soft"), (row, role)])
    marks = time_ticks(from_ms, to_ms, wide)
    line, below = [floor] * wide, ""
    for cell, text in marks:
        line[cell] = tick
        below = below.ljust(cell) + text
    drawn.append([(" " * (LABEL_CELLS - 1) + corner + "".join(line), "soft")])
    drawn.append([(" " * LABEL_CELLS + below, "soft")])
    return drawn


LOADS = (("cpu", "cpu_most", "CPU"), ("mem", "mem_most", "memory"), ("disk", "", "disk"))


def load_graphs(
    series: LoadSeries, cells: int, lines: int, *, glyphs: Glyphs = UNICODE, role: str = "text"
) -> list[Line]:
    """Draws all loads of a node, one below the other."""
    return [line for graph in each_graph(series, cells, lines, glyphs=glyphs, role=role) for line in graph]


def each_graph(
    series: LoadSeries, cells: int, lines: int, *, glyphs: Glyphs = UNICODE, role: str = "text"
) -> Iterator[list[Line]]:
    """Yields a graph of each load, `lines` high at most, with its last and highest value. CPU and memory come first.

    A load without records is one line that says so.
    """
    from_ms, to_ms = finite_number(series.get("from_ms")) or 0.0, finite_number(series.get("to_ms")) or 0.0
    for key, most, name in LOADS:
        values = read_shares(series.get(key))
        peaks = read_shares(series.get(most)) or values
        known = [value for value in values if value is not None]
        highest = max((value for value in peaks if value is not None), default=None)
        if known:
            caption = f"{load_share(key, known[-1])} last, {load_share(key, highest)} peak"
            plot = load_graph(values, from_ms, to_ms, cells, lines - 1, peaks=peaks, glyphs=glyphs, role=role)
            yield [[(f" {name}", "title"), (f"  {caption}", "soft")], *plot]
        else:
            yield [[(f" {name}", "title"), ("  nothing recorded", "soft")]]
    for figure in HOST_METRICS:
        values = [None if value is None else value / figure.scale for value in read_figure(series, figure)]
        if not (known := [value for value in values if value is not None]):
            continue
        caption = f"{metric_text(known[-1], figure.unit)} last, {metric_text(max(known), figure.unit)} peak"
        drawn: list[Line] = [[(f" {figure.name}", "title"), (f"  {caption}", "soft")]]
        if figure.unit != "share" or max(known) >= FLAT_SHARE:
            top, label = figure_top(figure, max(known))
            drawn += load_graph(
                [None if value is None else value / top for value in values], from_ms, to_ms, cells,
                min(lines - 1, FIGURE_LINES), glyphs=glyphs, role=role, scale=(label, "", "0"),
            )  # fmt: skip
        yield drawn


def figure_top(figure: HostMetric, highest: float) -> tuple[float, str]:
    """Returns a round value for the top of a figure's graph, with its label in four cells."""
    if figure.unit == "share":
        return next((top, share(top)) for top in (0.1, 0.2, 0.5, 1.0) if highest <= top or top == 1)
    return round_top(highest, 1024 if figure.unit == "bytes_s" else 1000)


def round_top(highest: float, base: int = 1024) -> tuple[float, str]:
    """Returns the smallest round value that is at least `highest`, and its label, such as `5M`."""
    for power, prefix in enumerate(("", "K", "M", "G", "T", "P")):
        for count in (1, 2, 5, 10, 20, 50, 100, 200, 500):
            top = count * base**power
            if highest <= top:
                return top, f"{count}{prefix}"
    return highest, ""


def read_figure(series: LoadSeries, figure: HostMetric) -> list[float | None]:
    """Returns the values of a figure in a time series, as nodes send them; none if it wasn't recorded."""
    given = series.get("figures")
    values = list_of(given.get(figure.key)) if isinstance(given, Mapping) else []
    return [None if finite_number(value) is None else value for value in values]


def read_shares(permille: object) -> list[Share]:
    """Returns shares of 1 from permille values of another node. Invalid ones are unknown."""
    found = permille if isinstance(permille, list | tuple) else ()
    return [
        None if (value := finite_number(each)) is None else min(1.0, max(0.0, value / 1000)) for each in found
    ]


def resample(values: Sequence[Share], columns: int, of: Callable[[list[float]], float]) -> list[Share]:
    """Returns `values` in so many columns. `of` combines the values of a column; a column without known
    values is None."""
    count, found = len(values), list[Share]()
    for column in range(columns if count else 0):
        first = column * count // columns
        known = [v for v in values[first : max(first + 1, (column + 1) * count // columns)] if v is not None]
        found.append(min(1.0, max(0.0, of(known))) if known else None)
    return found or [None] * columns


def time_ticks(from_ms: float, to_ms: float, cells: int) -> list[tuple[int, str]]:
    """Returns round local times for the axis, as (cell, label). Labels never touch and are never cut."""
    if not 0 <= from_ms < to_ms < _NO_DATE_MS:
        return []
    begin, end = datetime.fromtimestamp(from_ms / 1000), datetime.fromtimestamp(to_ms / 1000)
    for step in _STEPS:
        found: list[tuple[int, str]] = []
        free = 0
        for moment in _round_times(begin, end, step):
            cell = int((moment.timestamp() * 1000 - from_ms) * cells / (to_ms - from_ms))
            midnight = not (moment.hour or moment.minute)
            text = f"{_MONTHS[moment.month - 1]} {moment.day}" if midnight else f"{moment:%H:%M}"
            if cell < free:
                break
            free = cell + width(text) + 1
            if free - 1 <= cells:
                found.append((cell, text))
        else:
            return found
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


def mean(known: list[float]) -> float:
    return sum(known) / len(known)


def braille_rows(usual: Sequence[Share], most: Sequence[Share], lines: int) -> list[str]:
    """Draws two columns and four rows of dots in each cell: filled up to the mean, with a dot at the peak.

    A known value has one dot at least.
    """
    high = 4 * lines
    cells = [[0] * (len(usual) // 2) for _ in range(lines)]
    for column, (value, peak) in enumerate(zip(usual, most, strict=True)):
        if value is None:
            continue
        top = round((value if peak is None else peak) * high) or 1
        for dot in {*range(round(value * high) or 1), top - 1}:
            cells[lines - 1 - dot // 4][column // 2] |= _DOTS[column % 2][dot % 4]
    return ["".join(chr(0x2800 + dots) if dots else " " for dots in row) for row in cells]


def block_rows(most: Sequence[Share], lines: int, levels: str) -> list[str]:
    """Draws one column in each cell, as high as its peak. `levels`: eight signs, lowest first."""
    heights = [0 if value is None else round(value * 8 * lines) or 1 for value in most]
    rows = range(lines - 1, -1, -1)
    return ["".join((" " + levels)[min(8, max(0, height - 8 * row))] for height in heights) for row in rows]
