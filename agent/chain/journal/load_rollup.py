"""Downsamples a node's per-minute load samples into hourly and daily history (a rollup). Pure.

Every hour, a node appends a rollup to its journal with the last week's hours and the last year's days, at one byte
per value. Each hour or day is called a slot. A reader needs only the newest rollup, so pruning the journal loses no
history, and any replica can show the history of a node that is down.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil, floor
from typing import Any, NamedTuple

import msgspec

from agent.chain.journal.load_records import (
    Sample,
    Source,
    newest_ms,
    oldest_ms,
    parse_metrics,
    records,
    sample_of,
)
from agent.chain.journal.postmortem import STATE_CHANGED_KIND, VITALS_KIND
from agent.chain.verify import Feed
from agent.protocol.host_metrics import HOST_METRICS, UNKNOWN_BYTE
from discovery.time_units import DAY_MS, HOUR_MS

ROLLUP_KIND = "node.loads"
"""Kind of the record with a `Rollup` as its body."""
HOURS_KEPT = 8 * 24
DAYS_KEPT = 366
MINUTES_SPAN_MS = 26 * HOUR_MS
"""Longest time range that is served from per-minute samples. Longer ranges use the hourly and daily rollups."""
GAP_MS = 132_000
"""Longest normal interval between two samples. A longer gap means that the node wasn't running."""
LOOK_BACK_MS = 2 * HOUR_MS
"""How far before a journal's newest record to search for the latest rollup."""
STEPS_MAX = 2_000
EIGHTHS = 8
"""Number of intervals per hour or day in a coverage mask, whose bits mark the intervals that have samples."""
_VALUES_PER_SLOT = 5
_VALUE_COUNT = _VALUES_PER_SLOT + len(HOST_METRICS)
_PEAK_INDEXES = (1, 3)
"""Indexes of the CPU and memory maxima in `Values`."""
_PERMILLE_PER_UNIT = 5
_FULL_LOAD_UNITS = 200
_ALL = slice(None)

type Values = Sequence[int | None]
"""Average and maximum CPU, average and maximum memory, and disk, in permille; then the averages of `HOST_METRICS`, if
any were recorded.

None if a value is unknown.
"""


class LoadInterval(NamedTuple):
    """Load during a time span, in Unix milliseconds by the node's clock."""

    from_ms: int
    to_ms: int
    values: Values


class Rollup(msgspec.Struct, frozen=True):
    """A node's stored hourly and daily load history.

    `hours` and `days` have five bytes per hour or day: the first five `Values` in units of 0.5 %, with 255 for None.
    `hour` and `day` are the exclusive ends of the two series, counted from 1970 in UTC.
    """

    hour: int = 0
    hours: bytes = b""
    day: int = 0
    days: bytes = b""
    in_hours: bytes = b""
    """One byte per hour: its bits say in which eighths of the hour something was measured."""
    in_days: bytes = b""
    """One byte per day, whose bits mark the eighths of the day that have samples."""
    figures_by_hour: dict[str, bytes] = {}
    """For each of `HOST_METRICS`, one byte per hour, from the first hour in which it was measured."""
    figures_by_day: dict[str, bytes] = {}

    @property
    def from_ms(self) -> int:
        """Returns the Unix time at which the oldest stored hour starts."""
        return (self.hour - len(self.hours) // _VALUES_PER_SLOT) * HOUR_MS


class LoadCurve(msgspec.Struct, frozen=True):
    """Load in equal steps from `from_ms` to `to_ms`, in permille; None if nothing was recorded.

    The fields `…_peaks` hold the maximum of each step.
    """

    from_ms: int
    to_ms: int
    cpu: list[int | None]
    cpu_most: list[int | None]
    mem: list[int | None]
    mem_most: list[int | None]
    disk: list[int | None]
    figures: dict[str, list[int | None]] = {}
    """The per-step averages of each recorded metric of `HOST_METRICS`, by key, in wire units."""


class RollupBuilder:
    """Accumulates load samples into their averages and maxima."""

    def __init__(self) -> None:
        self._sums = [0] * _VALUE_COUNT
        self._counts = [0] * _VALUE_COUNT
        self._peaks = [0] * _VALUE_COUNT

    def add(self, values: Values) -> None:
        for index, value in enumerate(values):
            if value is not None:
                self._sums[index] += value
                self._counts[index] += 1
                self._peaks[index] = max(self._peaks[index], value)

    def values(self) -> list[int | None]:
        values: list[int | None] = []
        for index, count in enumerate(self._counts):
            if not count:
                values.append(None)
            elif index in _PEAK_INDEXES:
                values.append(self._peaks[index])
            else:
                values.append(round(self._sums[index] / count))
        return values


def parse_rollup(body: Any) -> Rollup | None:
    """Returns the rollup in a record's body, or None if it is malformed."""
    try:
        rollup = msgspec.convert(body, Rollup)
    except msgspec.ValidationError:
        return None

    if not _is_valid_series(rollup.hours, rollup.in_hours, rollup.hour, HOURS_KEPT):
        return None
    if not _is_valid_series(rollup.days, rollup.in_days, rollup.day, DAYS_KEPT):
        return None
    metrics = (*rollup.figures_by_hour.values(), *rollup.figures_by_day.values())
    return rollup if all(len(series) <= DAYS_KEPT for series in metrics) else None


def _is_valid_series(slots: bytes, masks: bytes, end: int, max_slots: int) -> bool:
    count, extra_bytes = divmod(len(slots), _VALUES_PER_SLOT)
    return extra_bytes == 0 and count == len(masks) <= max_slots and 0 <= end < 2**31


def extend_rollup(previous: Rollup, samples: Iterable[Sample], now_ms: int) -> Rollup | None:
    """Returns the load history `previous` with the newly completed hours added, or None if no hour has been completed.

    `samples` must cover these hours. Samples older than DAYS_KEPT are ignored.
    """
    end = now_ms // HOUR_MS
    if not -24 <= end - previous.hour <= DAYS_KEPT * 24:
        # The rollup has expired, or a wrong clock dated it more than a day ahead.
        previous = Rollup()

    by_hour: dict[int, RollupBuilder] = {}
    coverage: dict[int, int] = {}
    for sample in samples:
        hour, offset_ms = divmod(sample[0], HOUR_MS)
        if end - hour <= DAYS_KEPT * 24:
            by_hour.setdefault(hour, RollupBuilder()).add(values_of(sample))
            eighth = offset_ms * EIGHTHS // HOUR_MS
            coverage[hour] = coverage.get(hour, 0) | (1 << eighth)
    first = previous.hour or min(by_hour, default=end)
    if first >= end:
        return None

    empty = RollupBuilder()
    new_hours = [by_hour.get(hour, empty).values() for hour in range(first, end)]
    hours, metrics_by_hour = _append_slots(previous.hours, previous.figures_by_hour, new_hours)
    in_hours = previous.in_hours + bytes(coverage.get(hour, 0) for hour in range(first, end))

    begin = end - len(in_hours)
    today = end // 24
    new_days = range(previous.day or begin // 24, today)
    days, metrics_by_day = _append_slots(
        previous.days,
        previous.figures_by_day,
        [_day_values(hours, metrics_by_hour, 24 * day - begin) for day in new_days],
    )
    in_days = previous.in_days + bytes(_measured_in_day(in_hours, 24 * day - begin) for day in new_days)
    return Rollup(
        end,
        hours[-HOURS_KEPT * _VALUES_PER_SLOT :],
        today,
        days[-DAYS_KEPT * _VALUES_PER_SLOT :],
        in_hours[-HOURS_KEPT:],
        in_days[-DAYS_KEPT:],
        _trim_metrics(metrics_by_hour, HOURS_KEPT),
        _trim_metrics(metrics_by_day, DAYS_KEPT),
    )


def rollup_intervals(rollup: Rollup) -> Iterator[LoadInterval]:
    """Yields a rollup's measured time spans with their loads, oldest first.

    Daily values are used only for the time before the hourly values start.
    """
    for day, values, mask in _numbered_slots(rollup.days, rollup.figures_by_day, rollup.day, rollup.in_days):
        for part in _measured_intervals(day * DAY_MS, DAY_MS, values, mask):
            if part.from_ms < rollup.from_ms:
                yield part._replace(to_ms=min(part.to_ms, rollup.from_ms))
    for hour, values, mask in _numbered_slots(
        rollup.hours, rollup.figures_by_hour, rollup.hour, rollup.in_hours
    ):
        yield from _measured_intervals(hour * HOUR_MS, HOUR_MS, values, mask)


def _measured_intervals(begin_ms: int, length_ms: int, values: Values, mask: int) -> Iterator[LoadInterval]:
    """Yields the time spans within an hour or a day in which load was measured, each with the same `values`.

    Each bit of `mask` stands for an eighth of the hour or day, and is set if that eighth has samples. Adjacent set bits
    form one span.
    """
    first: int | None = None
    for eighth in range(EIGHTHS + 1):
        if mask >> eighth & 1:
            if first is None:
                first = eighth
        elif first is not None:
            begin, end = (begin_ms + edge * length_ms // EIGHTHS for edge in (first, eighth))
            yield LoadInterval(begin, end, values)
            first = None


def read_loads(source: Source, feed: Feed, from_ms: int, to_ms: int) -> Iterator[LoadInterval | None]:
    """Yields a node's load in a time range, at a resolution that suits the range's length.

    The node's journal has per-minute samples, and "rollup" records with hourly and daily summaries. A short range
    prefers the samples and a long range the newest rollup; the other source fills in what is missing.

    Also yields None between batches, where an async caller can yield to the event loop.
    """
    end_ms = newest_ms(source, feed)
    if end_ms is None:
        return

    # Find the newest rollup. Without one, `rollup` stays empty.
    rollup = Rollup()
    for record in records(source, feed, end_ms - LOOK_BACK_MS, end_ms):
        if record is None:
            yield None
        elif record.kind == ROLLUP_KIND:
            rollup = parse_rollup(record.body) or rollup

    use_minutes = not rollup.hours or to_ms - from_ms <= MINUTES_SPAN_MS
    if use_minutes:
        # Minutes are available from the oldest unpruned record on. The rollup covers the time before it.
        minutes_from_ms = oldest_ms(source, feed) if feed.base.id else 0
        yield from _read_minutes(source, feed, from_ms, to_ms)
    else:
        # Minutes are needed only before and after the range that the rollup covers.
        minutes_from_ms = rollup.hour * HOUR_MS
        rollup_start_ms = min(rollup.from_ms, (rollup.day - len(rollup.days) // _VALUES_PER_SLOT) * DAY_MS)
        for first, last in ((from_ms, rollup_start_ms), (minutes_from_ms, to_ms)):
            if first < last:
                yield from _read_minutes(source, feed, first, last)

    # Cut the summaries off where the per-minute samples take over.
    for part in rollup_intervals(rollup):
        if part.from_ms < minutes_from_ms:
            yield part._replace(to_ms=min(part.to_ms, minutes_from_ms))


def _read_minutes(source: Source, feed: Feed, from_ms: int, to_ms: int) -> Iterator[LoadInterval | None]:
    """Yields each per-minute sample with the interval that it covers, and None between batches.

    The interval starts at the previous sample or at the node's start.
    """
    previous_ms = 0
    for record in records(source, feed, from_ms - GAP_MS, to_ms):
        if record is None:
            yield None
        elif record.kind == VITALS_KIND:
            at_ms = record.emitted_at_ms
            if at_ms >= from_ms:
                is_continuous = 0 < at_ms - previous_ms <= GAP_MS
                start_ms = previous_ms if is_continuous else at_ms
                yield LoadInterval(start_ms, at_ms, values_of(sample_of(record)))
            previous_ms = at_ms
        elif record.kind == STATE_CHANGED_KIND and (record.body or {}).get("from") is None:
            previous_ms = record.emitted_at_ms  # the node has just started


class LoadResampler:
    """Resamples load intervals, added in any order, into a time series with equal steps."""

    def __init__(self, from_ms: int, to_ms: int, steps: int) -> None:
        self._from_ms = from_ms
        self._to_ms = to_ms
        self._builders = [RollupBuilder() for _ in range(steps)]

    def add(self, part: LoadInterval) -> None:
        """Adds a load interval to every step of the time series whose midpoint lies within the interval.

        An interval that is shorter than a step is added to the step that contains the interval's midpoint.
        """
        steps = len(self._builders)
        step_ms = (self._to_ms - self._from_ms) / steps
        begin, end = ((at_ms - self._from_ms) / step_ms for at_ms in (part.from_ms, part.to_ms))
        if end - begin < 1:
            begin = floor((begin + end) / 2)
            end = begin + 1
        for step in range(max(0, ceil(begin - 0.5)), min(steps, ceil(end - 0.5))):
            self._builders[step].add(part.values)

    def time_series(self, shift_ms: int = 0) -> LoadCurve:
        """Returns the resampled load. `shift_ms` is how far the requester's clock is behind the node's."""
        step_values = [builder.values() for builder in self._builders]
        cpu, cpu_peak, mem, mem_peak, disk, *metric_columns = (
            [values[index] for values in step_values] for index in range(_VALUE_COUNT)
        )
        metrics = {
            metric.key: column
            for metric, column in zip(HOST_METRICS, metric_columns, strict=True)
            if set(column) != {None}
        }
        return LoadCurve(
            self._from_ms - shift_ms, self._to_ms - shift_ms, cpu, cpu_peak, mem, mem_peak, disk, metrics
        )


def values_of(sample: Sequence[int | None]) -> Values:
    """Converts one load sample to the format of aggregated load, which has an average and a maximum.

    The sample's CPU and memory usage each serve as both.
    """
    _, cpu, mem, disk = sample[:4]
    return cpu, cpu, mem, mem, disk, *parse_metrics(sample[6:])


def _append_slots(
    slots: bytes, metrics: Mapping[str, bytes], new: Sequence[Values]
) -> tuple[bytes, dict[str, bytes]]:
    """Encodes the load of the `new` hours or days, and returns (slots, metrics) with that data appended.

    `slots` has the packed CPU, memory and disk usage. `metrics` has the packed values of each other metric.
    """
    packed = bytearray(slots)
    for values in new:
        for value in values[:_VALUES_PER_SLOT]:
            if value is None:
                packed.append(UNKNOWN_BYTE)
            else:
                packed.append(min(_FULL_LOAD_UNITS, round(value / _PERMILLE_PER_UNIT)))

    extended = {}
    for index, metric in enumerate(HOST_METRICS, _VALUES_PER_SLOT):
        new_bytes = bytes(metric.to_byte(values[index]) for values in new)
        extended[metric.key] = metrics.get(metric.key, b"") + new_bytes
    return bytes(packed), extended


def _trim_metrics(metrics: Mapping[str, bytes], count: int) -> dict[str, bytes]:
    """Keeps the last `count` values of each metric, and strips unknown values from their start.

    Metrics with no value left are dropped.
    """
    trimmed = {key: slots[-count:].lstrip(bytes([UNKNOWN_BYTE])) for key, slots in metrics.items()}
    return {key: slots for key, slots in trimmed.items() if slots}


def _unpack_slots(slots: bytes, metrics: Mapping[str, bytes], selection: slice = _ALL) -> Iterator[Values]:
    """Yields the values of each packed hour or day."""
    count = len(slots) // _VALUES_PER_SLOT
    columns = [metrics.get(each.key, b"").rjust(count, bytes([UNKNOWN_BYTE])) for each in HOST_METRICS]
    for index in range(count)[selection]:
        loads = slots[index * _VALUES_PER_SLOT : (index + 1) * _VALUES_PER_SLOT]
        values = [None if units > _FULL_LOAD_UNITS else _PERMILLE_PER_UNIT * units for units in loads]
        if metrics:
            for metric, column in zip(HOST_METRICS, columns, strict=True):
                values.append(metric.from_byte(column[index - count]))
        yield values


def _numbered_slots(
    slots: bytes, metrics: Mapping[str, bytes], end: int, masks: bytes
) -> Iterator[tuple[int, Values, int]]:
    """Unpacks stored load into (number, values, mask) for each hour or day.

    The numbers count hours or days since 1970, and the last is `end - 1`. The bits of a mask show which eighths of the
    hour or day have samples.
    """
    numbers = range(end - len(slots) // _VALUES_PER_SLOT, end)
    return zip(numbers, _unpack_slots(slots, metrics), masks, strict=False)


def _day_values(hours: bytes, metrics: Mapping[str, bytes], first: int) -> Values:
    """Aggregates 24 hours of load into one day's values. `first` is the index of its first hour, and may be negative.

    It is negative if the day began before the stored data.
    """
    builder = RollupBuilder()
    for values in _unpack_slots(hours, metrics, slice(max(0, first), max(0, first + 24))):
        builder.add(values)
    return builder.values()


def _measured_in_day(in_hours: bytes, first: int) -> int:
    """Returns a bit mask that shows which eighths of a day have load samples.

    `in_hours` has one byte per hour, which is non-zero if the hour has samples. The day starts at the index `first`.
    """
    mask = 0
    for hour in range(max(0, first), min(len(in_hours), first + 24)):
        if in_hours[hour]:
            eighth = (hour - first) * EIGHTHS // 24
            mask |= 1 << eighth
    return mask
