"""Declares the host metrics other than CPU, memory and disk usage. Pure.

The keys of `qd nodes`, table columns, plots, the history and the Prometheus metrics all derive from `HOST_METRICS`.
Nodes send and store each value as an integer, multiplied by the metric's `scale`.
"""

from collections.abc import Mapping, Sequence
from math import log2
from typing import NamedTuple

from agent.text.formatting import Unit
from discovery.member import Vitals

_SCALES: dict[Unit, int] = {"load": 100, "share": 1000, "celsius": 10, "bytes_s": 1}
UNKNOWN_BYTE = 255


class HostMetric(NamedTuple):
    """Describes one host metric, such as the load average."""

    key: str
    """The JSON key, with a dot for a nested key. Replacing the dot with `_` gives the field of `Vitals`."""
    unit: Unit
    name: str
    """The title of the metric's plot."""
    about: str
    metric: str
    """The Prometheus name, without the prefix `quarterdeck_node_`."""

    @property
    def field(self) -> str:
        return self.key.replace(".", "_")

    @property
    def scale(self) -> int:
        return _SCALES[self.unit]

    def of(self, row: Mapping[str, object]) -> object:
        """Returns the metric's unvalidated value from a row of `qd nodes`, or None if it is missing."""
        outer, _, inner = self.key.partition(".")
        value = row.get(outer)
        if not inner:
            return value
        return value.get(inner) if isinstance(value, Mapping) else None

    def to_byte(self, value: int | None) -> int:
        """Compresses a value to one byte for the long-term history.

        Fractions keep a precision of 0.5 %, and temperatures of one degree. Other units use a logarithmic scale, with
        an error of up to 5 %.
        """
        if value is None:
            return UNKNOWN_BYTE
        if self.unit in _LINEAR_STEPS:
            return min(UNKNOWN_BYTE - 1, max(0, round(value / _LINEAR_STEPS[self.unit])))
        return min(UNKNOWN_BYTE - 1, round(log2(max(0, value) + 1) * _STEPS_PER_DOUBLING[self.unit]))

    def from_byte(self, byte: int) -> int | None:
        if byte == UNKNOWN_BYTE:
            return None
        if self.unit in _LINEAR_STEPS:
            return byte * _LINEAR_STEPS[self.unit]
        return round(2 ** (byte / _STEPS_PER_DOUBLING[self.unit]) - 1)


_LINEAR_STEPS = {"share": 5, "celsius": 10}
_STEPS_PER_DOUBLING = {"load": 14, "bytes_s": 7}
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
"""All host metrics. History records store the values in this order, so new metrics must be appended."""
FIELDS = tuple(metric.field for metric in HOST_METRICS)
_KEYS = tuple((*metric.key.partition(".")[::2], metric.scale) for metric in HOST_METRICS)
_EMPTY_FIELDS = dict.fromkeys(outer for outer, _, _ in _KEYS)


def metrics_of(vitals: Vitals) -> list[int | None]:
    """Returns the values of a sample, in the order of `HOST_METRICS`."""
    return [getattr(vitals, field) for field in FIELDS]


def metric_fields(values: Sequence[float | None] = ()) -> dict[str, object]:
    """Converts scaled values, in the order of `HOST_METRICS`, to the JSON fields of a node's row.

    A nested object such as `pressure` is None if all its values are unknown.
    """
    row: dict[str, object] = _EMPTY_FIELDS.copy()
    objects: dict[str, dict[str, float | None]] = {}
    for (outer, inner, scale), value in zip(_KEYS, values, strict=False):
        unscaled = value if value is None or scale == 1 else value / scale
        if inner:
            objects.setdefault(outer, {})[inner] = unscaled
        if unscaled is not None:
            row[outer] = objects[outer] if inner else unscaled
    return row


def displayed_disk_usage(vitals: Vitals) -> int | None:
    """Returns the disk usage to display: that of the fullest file system if reported, else that of the state directory."""
    return vitals.disk if vitals.fullest_disk is None else vitals.fullest_disk
