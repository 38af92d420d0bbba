"""Load history of a node over days and months: its samples by the minute, summarised by hour and by day. Pure.

Once an hour a node writes a record to its own chain with the hours of the last week and the days of the last
year, a byte for each figure. So a reader needs only the newest of these records, whatever was deleted at the old end.
Each node with a copy of the chain can show the history when the node itself is gone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import reduce
from math import ceil, floor
from operator import or_
from typing import Any, NamedTuple

import msgspec

from agent.chain.journal.load_records import (
    Sample,
    Source,
    figures_in,
    newest_ms,
    oldest_ms,
    records,
    sample_of,
)
from agent.chain.journal.postmortem import STATE_CHANGED_KIND, VITALS_KIND
from agent.chain.verify import RecordRef
from agent.core.host_metrics import HOST_METRICS, UNKNOWN_BYTE

ROLLUP_KIND = "node.loads"
"""Kind of the record with a `Rollup` as its body."""
HOUR_MS, DAY_MS = 3_600_000, 24 * 3_600_000
HOURS_KEPT, DAYS_KEPT = 8 * 24, 366
MINUTES_SPAN_MS = 26 * HOUR_MS
"""Maximum time span that is shown from the samples by the minute. A longer one is shown by hours and days."""
GAP_MS = 132_000
"""Maximum time between two samples of a node that runs; after a longer one, it did not run in between."""
LOOK_BACK_MS = 2 * HOUR_MS
"""Time before the end of a chain within which there is a rollup record."""
STEPS_MOST = 2_000
EIGHTHS = 8
"""Parts of an hour or a day for which a rollup says whether anything was measured."""
_VALUES_PER_SLOT = 5
_VALUES = _VALUES_PER_SLOT + len(HOST_METRICS)
_ALL = slice(None)

Values = Sequence[int | None]
"""Average and maximum CPU, average and maximum memory, and disk, in permille; then the averages of `HOST_METRICS`, if
any were recorded. None if a value is unknown."""


class Part(NamedTuple):
    """Load during a time span, in Unix milliseconds by the node's clock."""

    from_ms: int
    to_ms: int
    values: Values


class Rollup(msgspec.Struct, frozen=True):
    """Load by hour and by day, five bytes each: `Values` in half percents, 255 for None. The last hour ends
    where the hour `hour` begins, and the last day where the day `day` begins, both counted from 1970 in UTC."""

    hour: int = 0
    hours: bytes = b""
    day: int = 0
    days: bytes = b""
    in_hours: bytes = b""
    """One byte per hour: its bits say in which eighths of the hour something was measured. Rollups of versions up to
    0.2.0 lack it; their hours count as measured throughout."""
    in_days: bytes = b""
    """The same per day."""
    figures_by_hour: dict[str, bytes] = {}
    """For each of `HOST_METRICS`, one byte per hour, from the first hour in which it was measured. New in 0.4.0."""
    figures_by_day: dict[str, bytes] = {}

    @property
    def from_ms(self) -> int:
        """Returns the begin of the first hour."""
        return (self.hour - len(self.hours) // _VALUES_PER_SLOT) * HOUR_MS


class LoadCurve(msgspec.Struct, frozen=True):
    """Load in equal steps from `from_ms` to `to_ms`, in permille; None if nothing was recorded. The fields
    `…_most` hold the maximum of each step."""

    from_ms: int
    to_ms: int
    cpu: list[int | None]
    cpu_most: list[int | None]
    mem: list[int | None]
    mem_most: list[int | None]
    disk: list[int | None]
    figures: dict[str, list[int | None]] = {}
    """The averages of those `HOST_METRICS` that were recorded, by their keys, as nodes send them."""


class RollupBuilder:
    """Averages and maxima of several loads."""

    def __init__(self) -> None:
        self._sums, self._counts, self._most = [0] * _VALUES, [0] * _VALUES, [0] * _VALUES

    def add(self, values: Values) -> None:
        for at, value in enumerate(values):
            if value is not None:
                self._sums[at] += value
                self._counts[at] += 1
                self._most[at] = max(self._most[at], value)

    def values(self) -> list[int | None]:
        return [
            None if not count else self._most[at] if at in (1, 3) else round(self._sums[at] / count)
            for at, count in enumerate(self._counts)
        ]


def parse_rollup(body: Any) -> Rollup | None:
    """Returns the rollup in a record's body, or None if it is malformed."""
    try:
        found = msgspec.convert(body, Rollup)
    except msgspec.ValidationError:
        return None
    sound = all(
        len(slots) % _VALUES_PER_SLOT == 0 and len(slots) <= most * _VALUES_PER_SLOT and 0 <= end < 2**31
        for slots, most, end in ((found.hours, HOURS_KEPT, found.hour), (found.days, DAYS_KEPT, found.day))
    ) and (len(found.in_hours) <= HOURS_KEPT and len(found.in_days) <= DAYS_KEPT)
    figures = (*found.figures_by_hour.values(), *found.figures_by_day.values())
    return found if sound and all(len(each) <= DAYS_KEPT for each in figures) else None


def extend_rollup(before: Rollup, found: Iterable[Sample], now_ms: int) -> Rollup | None:
    """Returns `before` with the hours that have ended since, or None if none has. `found` has at least the
    samples since then. Samples dated more than a day ahead come from a wrong clock and are dropped, and so are
    samples older than all days."""
    end = now_ms // HOUR_MS
    if not -24 <= end - before.hour <= DAYS_KEPT * 24:
        before = Rollup()
    by_hour: dict[int, RollupBuilder] = {}
    measured: dict[int, int] = {}
    for sample in found:
        if end - (hour := sample[0] // HOUR_MS) <= DAYS_KEPT * 24:
            by_hour.setdefault(hour, RollupBuilder()).add(values_of(sample))
            measured[hour] = measured.get(hour, 0) | 1 << sample[0] % HOUR_MS * EIGHTHS // HOUR_MS
    first = before.hour or min(by_hour, default=end)
    if first >= end:
        return None
    empty = RollupBuilder()
    new_hours = [by_hour.get(hour, empty).values() for hour in range(first, end)]
    hours, figures_by_hour = _with_slots(before.hours, before.figures_by_hour, new_hours)
    in_hours = _masks(before.in_hours, before.hours) + bytes(
        measured.get(hour, 0) for hour in range(first, end)
    )
    begin, today = end - len(in_hours), end // 24
    new_days = range(before.day or begin // 24, today)
    days, figures_by_day = _with_slots(
        before.days,
        before.figures_by_day,
        [_of_day(hours, figures_by_hour, 24 * day - begin) for day in new_days],
    )
    in_days = _masks(before.in_days, before.days) + bytes(
        _measured_in_day(in_hours, 24 * day - begin) for day in new_days
    )
    return Rollup(
        end,
        hours[-HOURS_KEPT * _VALUES_PER_SLOT :],
        today,
        days[-DAYS_KEPT * _VALUES_PER_SLOT :],
        in_hours[-HOURS_KEPT:],
        in_days[-DAYS_KEPT:],
        _latest(figures_by_hour, HOURS_KEPT),
        _latest(figures_by_day, DAYS_KEPT),
    )


def parts(rolled: Rollup) -> Iterator[Part]:
    """Yields the parts of a rollup, oldest first: days, then hours from the point where the hours begin. Leaves out
    the time in which nothing was measured."""
    for day, values, mask in _numbered(rolled.days, rolled.figures_by_day, rolled.day, rolled.in_days):
        for part in _measured_parts(day * DAY_MS, DAY_MS, values, mask):
            if part.from_ms < rolled.from_ms:
                yield part._replace(to_ms=min(part.to_ms, rolled.from_ms))
    for hour, values, mask in _numbered(rolled.hours, rolled.figures_by_hour, rolled.hour, rolled.in_hours):
        yield from _measured_parts(hour * HOUR_MS, HOUR_MS, values, mask)


def _measured_parts(begin_ms: int, length_ms: int, values: Values, mask: int) -> Iterator[Part]:
    """Yields the eighths of an hour or a day that have measured values, joined where they touch."""
    first: int | None = None
    for eighth in range(EIGHTHS + 1):
        if mask >> eighth & 1:
            first = eighth if first is None else first
        elif first is not None:
            begin, end = (begin_ms + edge * length_ms // EIGHTHS for edge in (first, eighth))
            yield Part(begin, end, values)
            first = None


def read_loads(
    source: Source, chain: str, writer: bytes, base: RecordRef, head: RecordRef, from_ms: int, to_ms: int
) -> Iterator[Part | None]:
    """Yields the load of a node in a time span, from its chain, as finely as is useful for the span. It yields
    None in between, where a caller that must not block for long can pause."""
    end_ms = newest_ms(source, chain, writer, head)
    if end_ms is None:
        return
    rolled = Rollup()
    for record in records(source, chain, writer, base, head, end_ms - LOOK_BACK_MS, end_ms):
        if record is None:
            yield None
        elif record.kind == ROLLUP_KIND:
            rolled = parse_rollup(record.body) or rolled
    fine = not rolled.hours or to_ms - from_ms <= MINUTES_SPAN_MS
    if fine:
        # The chain has every minute since its oldest record. Only before that, hours have to do.
        known_ms = oldest_ms(source, chain, writer, base, head) if base.id else 0
        yield from _read_minutes(source, chain, writer, base, head, from_ms, to_ms)
    else:
        known_ms = rolled.hour * HOUR_MS
        begin_ms = min(rolled.from_ms, (rolled.day - len(rolled.days) // _VALUES_PER_SLOT) * DAY_MS)
        for first, last in ((from_ms, begin_ms), (known_ms, to_ms)):
            if first < last:
                yield from _read_minutes(source, chain, writer, base, head, first, last)
    for part in parts(rolled):
        if part.from_ms < known_ms:
            yield part._replace(to_ms=min(part.to_ms, known_ms))


def _read_minutes(
    source: Source, chain: str, writer: bytes, base: RecordRef, head: RecordRef, from_ms: int, to_ms: int
) -> Iterator[Part | None]:
    """Yields each sample of a time span with the time for which it stands: since the one before, or since the start of
    the node. Yields None as `read_loads` does."""
    before_ms = 0
    for record in records(source, chain, writer, base, head, from_ms - GAP_MS, to_ms):
        if record is None:
            yield None
        elif record.kind == VITALS_KIND:
            at_ms = record.emitted_at_ms
            if at_ms >= from_ms:
                yield Part(
                    before_ms if 0 < at_ms - before_ms <= GAP_MS else at_ms,
                    at_ms,
                    values_of(sample_of(record)),
                )
            before_ms = at_ms
        elif record.kind == STATE_CHANGED_KIND and (record.body or {}).get("from") is None:
            before_ms = record.emitted_at_ms  # the node has just started


class LoadSpread:
    """Spreads parts, in any order, over equal steps of time."""

    def __init__(self, from_ms: int, to_ms: int, steps: int) -> None:
        self._from_ms, self._to_ms = from_ms, to_ms
        self._piles = [RollupBuilder() for _ in range(steps)]

    def add(self, part: Part) -> None:
        """Adds a part to each step whose middle it covers. A part shorter than a step goes to the step that
        contains its own middle."""
        steps = len(self._piles)
        step_ms = (self._to_ms - self._from_ms) / steps
        begin, end = ((at_ms - self._from_ms) / step_ms for at_ms in (part.from_ms, part.to_ms))
        if end - begin < 1:
            begin = floor((begin + end) / 2)
            end = begin + 1
        for step in range(max(0, ceil(begin - 0.5)), min(steps, ceil(end - 0.5))):
            self._piles[step].add(part.values)

    def course(self, shift_ms: int = 0) -> LoadCurve:
        """Returns the result. `shift_ms` is how far the clock of the requester is behind that of the node."""
        pile_values = [pile.values() for pile in self._piles]
        cpu, cpu_most, mem, mem_most, disk, *more = (
            [each[at] for each in pile_values] for at in range(_VALUES)
        )
        figures = {
            figure.key: column
            for figure, column in zip(HOST_METRICS, more, strict=True)
            if set(column) != {None}
        }
        return LoadCurve(
            self._from_ms - shift_ms, self._to_ms - shift_ms, cpu, cpu_most, mem, mem_most, disk, figures
        )


def values_of(sample: Sequence[int | None]) -> Values:
    """Returns the values of a `Sample`."""
    _, cpu, mem, disk = sample[:4]
    return cpu, cpu, mem, mem, disk, *figures_in(sample[6:])


def _with_slots(
    slots: bytes, figures: Mapping[str, bytes], new: Sequence[Values]
) -> tuple[bytes, dict[str, bytes]]:
    """Returns packed hours or days and their figures, with further ones at their end."""
    loads = (value for values in new for value in values[:_VALUES_PER_SLOT])
    return slots + bytes(UNKNOWN_BYTE if value is None else min(200, round(value / 5)) for value in loads), {
        figure.key: figures.get(figure.key, b"") + bytes(figure.to_byte(values[at]) for values in new)
        for at, figure in enumerate(HOST_METRICS, _VALUES_PER_SLOT)
    }


def _latest(figures: Mapping[str, bytes], count: int) -> dict[str, bytes]:
    """Returns the last slots of each figure, from the first in which it is known."""
    kept = {key: slots[-count:].lstrip(bytes([UNKNOWN_BYTE])) for key, slots in figures.items()}
    return {key: slots for key, slots in kept.items() if slots}


def _slots(slots: bytes, figures: Mapping[str, bytes], some: slice = _ALL) -> Iterator[Values]:
    """Yields the values of each packed hour or day."""
    count = len(slots) // _VALUES_PER_SLOT
    columns = [figures.get(each.key, b"").rjust(count, bytes([UNKNOWN_BYTE])) for each in HOST_METRICS]
    for at in range(count)[some]:
        loads = slots[at * _VALUES_PER_SLOT : (at + 1) * _VALUES_PER_SLOT]
        more = (
            each.from_byte(column[at - count]) for each, column in zip(HOST_METRICS, columns, strict=True)
        )
        yield [*(None if value > 200 else 5 * value for value in loads), *(more if figures else ())]


def _masks(masks: bytes, slots: bytes) -> bytes:
    """Returns one mask for each slot. Older slots, which have none, count as measured throughout."""
    return masks.rjust(len(slots) // _VALUES_PER_SLOT, b"\xff")


def _numbered(
    slots: bytes, figures: Mapping[str, bytes], end: int, masks: bytes
) -> Iterator[tuple[int, Values, int]]:
    """Returns the number, the values and the mask of each slot; the last slot is the one before `end`."""
    numbers = range(end - len(slots) // _VALUES_PER_SLOT, end)
    return zip(numbers, _slots(slots, figures), _masks(masks, slots), strict=False)


def _of_day(hours: bytes, figures: Mapping[str, bytes], first: int) -> Values:
    """Returns the values of the day that begins at hour `first` of `hours`. The day may have begun before them."""
    pile = RollupBuilder()
    for values in _slots(hours, figures, slice(max(0, first), max(0, first + 24))):
        pile.add(values)
    return pile.values()


def _measured_in_day(in_hours: bytes, first: int) -> int:
    """Returns the mask of the day that begins at hour `first` of `in_hours`."""
    hours = range(max(0, first), min(len(in_hours), first + 24))
    return reduce(or_, (1 << (hour - first) * EIGHTHS // 24 for hour in hours if in_hours[hour]), 0)
