"""Declares the figures of a host beyond processor, memory and disk, once. Keys of `qd nodes`, columns, plots, the history
and metrics follow from `HOST_METRICS`. Pure.

Nodes send and store whole numbers: a figure times its `scale`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import log2
from typing import Literal, NamedTuple

from discovery.member import Vitals

Unit = Literal["load", "share", "celsius", "bytes_s"]
_SCALES: dict[Unit, int] = {"load": 100, "share": 1000, "celsius": 10, "bytes_s": 1}
UNKNOWN_BYTE = 255


class HostMetric(NamedTuple):
    """`key` is that of JSON, with a dot for a key in an object. With `_` for the dot it is the field of `Vitals`."""

    key: str
    unit: Unit
    name: str
    """Its name above a plot."""
    about: str
    metric: str

    @property
    def field(self) -> str:
        return self.key.replace(".", "_")

    @property
    def scale(self) -> int:
        return _SCALES[self.unit]

    def of(self, row: Mapping[str, object]) -> object:
        """Returns the figure in a row of `qd nodes`, as it stands there."""
        outer, _, inner = self.key.partition(".")
        found = row.get(outer)
        return found if not inner else found.get(inner) if isinstance(found, Mapping) else None

    def to_byte(self, value: int | None) -> int:
        """Returns a value for the history of hours and days: a share to half a percent, a temperature to a degree, and the
        others to 5 %."""
        if value is None:
            return UNKNOWN_BYTE
        if self.unit in _STEPS:
            return min(UNKNOWN_BYTE - 1, max(0, round(value / _STEPS[self.unit])))
        return min(UNKNOWN_BYTE - 1, round(log2(max(0, value) + 1) * _STEPS_TO_DOUBLE[self.unit]))

    def from_byte(self, byte: int) -> int | None:
        if byte == UNKNOWN_BYTE:
            return None
        return (
            byte * _STEPS[self.unit]
            if self.unit in _STEPS
            else round(2 ** (byte / _STEPS_TO_DOUBLE[self.unit]) - 1)
        )


_STEPS = {"share": 5, "celsius": 10}
_STEPS_TO_DOUBLE = {"load": 14, "bytes_s": 7}
_WAITED = "share of the last 10 s in which a process waited for"

HOST_METRICS = (
    HostMetric("load", "load", "load", "load average of the last minute", "load1"),
    HostMetric("swap", "share", "swap", "swap space in use", "swap_ratio"),
    HostMetric("pressure.cpu", "share", "CPU pressure", f"{_WAITED} a processor", "pressure_cpu_ratio"),
    HostMetric("pressure.mem", "share", "memory pressure", f"{_WAITED} memory", "pressure_memory_ratio"),
    HostMetric("pressure.io", "share", "disk pressure", f"{_WAITED} a disk", "pressure_io_ratio"),
    HostMetric("temperature", "celsius", "temperature", "temperature of the processor in °C", "temperature_celsius"),
    HostMetric("net_in_bytes_s", "bytes_s", "network in", "bytes received per second", "network_in_bytes_per_second"),
    HostMetric("net_out_bytes_s", "bytes_s", "network out", "bytes sent per second", "network_out_bytes_per_second"),
    HostMetric("read_bytes_s", "bytes_s", "disk read", "bytes per second read from disk", "disk_read_bytes_per_second"),
    HostMetric("write_bytes_s", "bytes_s", "disk written", "bytes per second written to disk",
               "disk_written_bytes_per_second"),
)  # fmt: skip
"""Records of the history have them in this order, so only append."""
FIELDS = tuple(figure.field for figure in HOST_METRICS)
_KEYS = tuple((*figure.key.partition(".")[::2], figure.scale) for figure in HOST_METRICS)
_NOTHING_KNOWN = dict.fromkeys(outer for outer, _, _ in _KEYS)


def metrics_of(vitals: Vitals) -> list[int | None]:
    """Returns the figures of a sample, in the order of `HOST_METRICS`."""
    return [getattr(vitals, field) for field in FIELDS]


def metric_keys(values: Sequence[float | None] = ()) -> dict[str, object]:
    """Returns the keys of JSON for figures as nodes send them. An object of which nothing is known is null."""
    row: dict[str, object] = _NOTHING_KNOWN.copy()
    objects: dict[str, dict[str, float | None]] = {}
    for (outer, inner, scale), value in zip(_KEYS, values, strict=False):
        figure = value if value is None or scale == 1 else value / scale
        if inner:
            objects.setdefault(outer, {})[inner] = figure
        if figure is not None:
            row[outer] = objects[outer] if inner else figure
    return row


def shown_disk(vitals: Vitals) -> int | None:
    """Returns the disk use that people see. A node that names no fullest file system has only that of its state."""
    return vitals.disk if vitals.fullest_disk is None else vitals.fullest_disk
