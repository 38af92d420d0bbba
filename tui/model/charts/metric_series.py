"""Time series of a host's CPU, memory and network. Pure.

Agents store one sample a minute, which is too coarse for a host that has just started. The console therefore also keeps the
samples that it sees live, and uses stored samples wherever it has none.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

from agent.text.formatting import finite_number, list_of
from agent.views.fleet.node_row import STALE_PERIODS, NodeRow
from discovery.time_units import MINUTE_MS
lazy from agent.protocol.api.history import LoadSeries

type Metric = Literal["cpu", "mem", "net_in_bytes_s", "net_out_bytes_s"]
METRICS: tuple[Metric, ...] = ("cpu", "mem", "net_in_bytes_s", "net_out_bytes_s")
LIVE_INTERVAL_MS = 5_000
"""Agents measure their host at this interval."""
STORED_INTERVAL_MS = MINUTE_MS
LIVE_SAMPLES_MAX = 180
LIVE_HOSTS_MAX = 32


class Sample(NamedTuple):
    """One measurement at a Unix time. `value` is a fraction from 0 to 1, or a rate in bytes per second."""

    at_ms: float
    value: float
    max_gap_ms: float
    """A longer time until the next sample is a gap in the data."""
    peak: float = 0.0
    """The highest measurement, if `value` is an average."""


type Series = Mapping[Metric, Sequence[Sample]]
"""The samples of each metric, oldest first."""


class LiveSamples:
    """The recent samples of a limited number of hosts. The least recently recorded host is evicted."""

    def __init__(self) -> None:
        self._hosts: dict[str, dict[Metric, deque[Sample]]] = {}

    def of(self, node_id: str) -> Series:
        return self._hosts.get(node_id, {})

    def record_fleet(self, rows: Collection[NodeRow], now: float, wall_ms: float) -> None:
        """Records the current metrics of all hosts. Does nothing if there are more than LIVE_HOSTS_MAX.

        In such a large fleet, only the hosts that the user selects are recorded, with `record`.
        """
        if len(rows) <= LIVE_HOSTS_MAX:
            for row in rows:
                self.record(row, now, wall_ms)

    def record(self, row: NodeRow, now: float, wall_ms: float) -> None:
        """Records the host's current metrics as a sample, unless this measurement has been recorded already."""
        if not row.present or row.is_stale(now):
            return
        age_ms = (now - row.received) * 1000 + (row.fields.vitals_age_ms or 0.0)
        at_ms = round(wall_ms - age_ms)
        max_gap_ms = STALE_PERIODS * max(row.period_ms, LIVE_INTERVAL_MS)
        series = self._hosts.pop(row.id, None)
        if series is None:
            series = {metric: deque(maxlen=LIVE_SAMPLES_MAX) for metric in METRICS}
            series["cpu"].extend(_earlier_cpu(row, at_ms, max_gap_ms))
        self._hosts[row.id] = series
        if len(self._hosts) > LIVE_HOSTS_MAX:
            del self._hosts[next(iter(self._hosts))]
        for metric, samples in series.items():
            value = row.number(metric)
            if value is not None:
                _append(samples, Sample(at_ms, value, max_gap_ms))


def _append(samples: deque[Sample], sample: Sample) -> None:
    if samples and sample.at_ms < samples[-1].at_ms - sample.max_gap_ms:
        samples.clear()  # The clock was set back.
    if samples:
        elapsed_ms = sample.at_ms - samples[-1].at_ms
        # Gossip repeats a measurement until the host takes the next one.
        is_repeat = sample.value == samples[-1].value and elapsed_ms < 0.9 * LIVE_INTERVAL_MS
        if is_repeat:
            return
        if elapsed_ms <= 0:
            samples[-1] = samples[-1]._replace(value=sample.value)
            return
    samples.append(sample)


def _earlier_cpu(row: NodeRow, at_ms: float, max_gap_ms: float) -> Iterable[Sample]:
    """Yields the CPU samples in the row's `history`, except for the last, which is the current value.

    An agent includes this history the first time that it sends a node's row.
    """
    earlier = list_of(row.data.get("history"))[:-1]
    for index, raw in enumerate(earlier):
        permille = finite_number(raw)
        if permille is not None:
            yield Sample(at_ms - (len(earlier) - index) * LIVE_INTERVAL_MS, permille / 1000, max_gap_ms)


def stored_series(history: LoadSeries) -> Series:
    """Decodes an agent's stored history. Invalid values become gaps."""
    from_ms = finite_number(history.get("from_ms")) or 0.0
    to_ms = finite_number(history.get("to_ms")) or 0.0
    metrics = history.get("figures")
    if not isinstance(metrics, Mapping):
        metrics = {}

    def decode(raw: object, scale: int, raw_peaks: object = None) -> list[Sample]:
        values = [finite_number(value) for value in list_of(raw)]
        peaks = {index: (finite_number(peak) or 0.0) / scale for index, peak in enumerate(list_of(raw_peaks))}
        step_ms = (to_ms - from_ms) / max(1, len(values))
        max_gap_ms = 1.5 * max(step_ms, STORED_INTERVAL_MS)
        return [
            Sample(from_ms + (index + 0.5) * step_ms, value / scale, max_gap_ms, peaks.get(index, 0.0))
            for index, value in enumerate(values)
            if value is not None
        ]

    return {
        "cpu": decode(history.get("cpu"), 1000, history.get("cpu_most")),
        "mem": decode(history.get("mem"), 1000, history.get("mem_most")),
        "net_in_bytes_s": decode(metrics.get("net_in_bytes_s"), 1),
        "net_out_bytes_s": decode(metrics.get("net_out_bytes_s"), 1),
    }


def merge(stored: Sequence[Sample], live: Sequence[Sample]) -> list[Sample]:
    """Combines two series, using stored samples only for the times that have no live samples."""
    live = list(live)  # a deque is slow to search
    uncovered = [sample for sample in stored if value_at(live, sample.at_ms) is None]
    if live:
        # A stored sample is dated by the middle of its step, which may be later than the measurement.
        last = live[-1]
        uncovered = [sample for sample in uncovered if not 0 < sample.at_ms - last.at_ms <= last.max_gap_ms]
    return sorted([*uncovered, *live])


def value_at(samples: Sequence[Sample], at_ms: float) -> float | None:
    """Interpolates between two consecutive samples. Returns None in a gap and outside the series."""
    index = bisect_left(samples, (at_ms,))
    if index == len(samples):
        return None
    after = samples[index]
    if index > 0:
        before = samples[index - 1]
        gap_ms = after.at_ms - before.at_ms
        if gap_ms <= before.max_gap_ms:
            return before.value + (after.value - before.value) * (at_ms - before.at_ms) / gap_ms
    # A sample describes the interval that it ends.
    return after.value if after.at_ms - at_ms <= LIVE_INTERVAL_MS else None


def resample(samples: Sequence[Sample], from_ms: float, to_ms: float, steps: int) -> list[float | None]:
    """Returns a value for each of `steps` equal steps: the step's highest sample, so that no spike is lost."""
    step_ms = (to_ms - from_ms) / steps
    values: list[float | None] = [None] * steps
    for sample in samples:
        if from_ms <= sample.at_ms <= to_ms:
            step = min(steps - 1, int((sample.at_ms - from_ms) / step_ms))
            values[step] = max(values[step] or 0.0, sample.value)
    for step, value in enumerate(values):
        if value is not None:
            continue
        at_ms = from_ms + (step + 0.5) * step_ms
        is_current = bool(samples) and 0 < at_ms - samples[-1].at_ms <= LIVE_INTERVAL_MS
        values[step] = samples[-1].value if is_current else value_at(samples, at_ms)
    return values
