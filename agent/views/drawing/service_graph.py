"""Scales and draws the CPU and memory history of one service. Pure."""

from collections.abc import Callable
from operator import attrgetter
from typing import NamedTuple

from agent.protocol.api.history import SERVICE_STEP_MS, ServiceHistory, ServiceHour
from agent.text import formatting
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.graph import load_graph, round_top
from agent.views.drawing.spans import Line

CPU_TOPS = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5)
MIN_MEMORY_TOP = 1 << 20


class ServiceMetric(NamedTuple):
    """Describes how to read, format and scale one metric."""

    name: str
    mean: Callable[[ServiceHour], float]
    peak: Callable[[ServiceHour], float]
    text: Callable[[float], str]
    top: Callable[[float], tuple[float, str]]
    """Returns (maximum, label) for the y-axis, given the highest value."""


def _cpu_text(share: float) -> str:
    """Formats a share with decimals, because most services use less than 1% of a host."""
    return f"{share:.2%}" if share < 0.01 else f"{share:.1%}"


def _cpu_top(highest: float) -> tuple[float, str]:
    top = next((top for top in CPU_TOPS if highest <= top), 1.0)
    return top, f"{100 * top:g}%"


def _memory_top(highest: float) -> tuple[float, str]:
    return round_top(max(MIN_MEMORY_TOP, highest))


CPU = ServiceMetric("CPU", attrgetter("cpu"), attrgetter("cpu_most"), _cpu_text, _cpu_top)
MEMORY = ServiceMetric(
    "memory", attrgetter("mem_bytes"), attrgetter("mem_most_bytes"), formatting.size, _memory_top
)


def service_graphs(history: ServiceHistory, cells: int, lines: int, glyphs: Glyphs) -> list[Line]:
    """Draws CPU above memory, each `lines` high, with its first, last and highest value."""
    return [line for metric in (CPU, MEMORY) for line in _graph(history, metric, cells, lines, glyphs)]


def _graph(
    history: ServiceHistory, metric: ServiceMetric, cells: int, lines: int, glyphs: Glyphs
) -> list[Line]:
    title = (f" {metric.name}", "title")
    recorded = [hour for hour in history.hours if hour is not None]
    if not recorded:
        return [[title, ("  nothing recorded", "soft")]]
    highest = max(map(metric.peak, recorded))
    caption = f"{metric.text(metric.mean(recorded[-1]))} last; {metric.text(highest)} peak"
    if len(recorded) > 1:
        caption = f"{metric.text(metric.mean(recorded[0]))} first, {caption}"
    caption = f"hourly means: {caption}"
    top, top_label = metric.top(highest)
    means = [None if hour is None else metric.mean(hour) / top for hour in history.hours]
    peaks = [None if hour is None else metric.peak(hour) / top for hour in history.hours]
    to_ms = history.from_ms + len(history.hours) * SERVICE_STEP_MS
    plot = load_graph(
        means,
        history.from_ms,
        to_ms,
        cells,
        lines - 1,
        peaks=peaks,
        glyphs=glyphs,
        scale=(top_label, "", "0"),
    )
    return [[title, (f"  {caption}", "soft")], *plot]
