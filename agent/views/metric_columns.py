"""Defines the columns of the fleet for load, swap, pressure, temperature and traffic."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from agent.core.formatting import metric_text
from agent.core.host_metrics import HOST_METRICS, HostMetric, Unit
from agent.views.locator import Kind
from agent.views.node_row import NodeRow
from agent.views.spans import Line
from agent.views.table import HIDDEN_FACT, CellContext, Column

NOTABLE_SHARE = 0.05
"""Share from which swap and pressure are worth a column."""
_BY_KEY = {figure.key: figure for figure in HOST_METRICS}
_PRESSURES = [figure for figure in HOST_METRICS if figure.key.startswith("pressure.")]


def _column(
    key: str,
    title: str,
    priority: int,
    unit: Unit,
    about: str,
    value: Callable[[NodeRow, float], float | None],
) -> Column[NodeRow]:
    def cell(row: NodeRow, context: CellContext, cells: int) -> Line:
        figure = value(row, context.now)
        return [(metric_text(figure, unit), "soft" if figure is None else "text")]

    cells = max(len(title), {"share": 4, "bytes_s": 6}.get(unit, 5))
    kind: Kind = "share" if unit == "share" else "number"
    return Column(key, title, kind, (cells,), priority, cell, value, about, right=True, needs=key)


def _of(figure: HostMetric, title: str, priority: int, group: str = "") -> Column[NodeRow]:
    key = figure.key.removesuffix("_bytes_s")
    column = _column(key, title, priority, figure.unit, figure.about, lambda row, now: row.metric(figure))
    return replace(column, group=group)


def _pressure(row: NodeRow, now: float) -> float | None:
    return max(
        (value for each in _PRESSURES if (value := row.metric(each)) is not None),
        default=None,
    )


SHOWN = (
    _of(_BY_KEY["load"], "LOAD", 8),
    _of(_BY_KEY["swap"], "SWAP", 7),
    _column("pressure", "PRESSURE", 8, "share", "the highest of its three pressures", _pressure),
    _of(_BY_KEY["temperature"], "TEMP", 5),
    _of(_BY_KEY["net_in_bytes_s"], "IN", 6, "network"),
    _of(_BY_KEY["net_out_bytes_s"], "OUT", 6, "network"),
    _of(_BY_KEY["read_bytes_s"], "READ", 12, "drives"),
    _of(_BY_KEY["write_bytes_s"], "WRITE", 12, "drives"),
)
HIDDEN = tuple(
    replace(_of(figure, "", 99), key=figure.key, needs=HIDDEN_FACT)
    for figure in HOST_METRICS
    if figure.key not in {column.key for column in SHOWN}
)
"""Each figure is also a column under its key in JSON."""
UNITS: dict[str, Unit] = {
    "pressure": "share",
    **{
        key: figure.unit
        for figure in HOST_METRICS
        for key in (figure.key, figure.key.removesuffix("_bytes_s"))
    },
}
"""The unit of each of these columns."""


def figure_facts(rows: list[NodeRow]) -> set[str]:
    """Returns the columns of `SHOWN` in which a node has a value; a share counts from `NOTABLE_SHARE`."""
    return {
        column.key
        for column in SHOWN
        if any(
            isinstance(value := column.value(row, 0.0), float)
            and (column.kind != "share" or value >= NOTABLE_SHARE)
            for row in rows
        )
    }
