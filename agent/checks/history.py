"""The history of one check: its state changes, and uptime summaries per half hour and per day. No I/O.

Individual probes aren't stored. The histories of two aggregators can be merged in any order, and repeatedly."""

import struct
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from agent.checks import day_archive
from agent.checks.quorum_log import QuorumLog
from agent.checks.reports import Certificate, UnixMs
from agent.protocol.lists.checks import (
    DISABLED,
    DOWN,
    PARTIAL,
    RETENTION_DAYS,
    UP,
    WARNING,
    CheckHistory,
    Period,
    StateChange,
    uptime_of,
)
from discovery.time_units import DAY_MS, MINUTE_MS

HALF_HOUR_MS = 30 * MINUTE_MS
HALF_HOURS = 48
DAYS = 30
RECENT = 24
"""Number of half hours shown in a check's uptime bar."""
CHANGES_MAX = 60
OUTAGES_MS = DAY_MS
OUTAGES_MAX = 8
REASON_CHARS = 200
CONCLUSIVE_STATES = (UP, WARNING, PARTIAL, DOWN)
"""The check states whose time counts towards uptime."""
RECORDED_STATES = (*CONCLUSIVE_STATES, DISABLED)
_PACKED = struct.Struct("<IIIff")


class Summary(NamedTuple):
    """The time that a check spent in each state during one half hour or day."""

    up_ms: int = 0
    partial_ms: int = 0
    down_ms: int = 0
    took_ms: float = 0.0
    """Mean duration of the successful probes or runs; 0 if there were none."""
    weight: float = 0.0
    """Observed time multiplied by the number of reporting hosts. In a merge, the summary with more weight wins."""

    @property
    def monitored_ms(self) -> int:
        return self.up_ms + self.partial_ms + self.down_ms

    def as_period(self, at_ms: int) -> Period:
        return Period(at_ms, self.up_ms, self.partial_ms, self.down_ms, round(self.took_ms, 1) or None)


def _worst_state_letter(summary: Summary) -> str:
    if summary.down_ms:
        return "d"
    if summary.partial_ms:
        return "p"
    if summary.up_ms:
        return "u"
    return "-"


class Summaries(msgspec.Struct, array_like=True):
    """Uptime summaries of consecutive periods, packed into bytes because a thousand checks have 78,000 of them."""

    first: UnixMs = 0
    """Index of the first stored period, counted from 1970."""
    packed: bytearray = msgspec.field(default_factory=bytearray)

    def get(self, number: int) -> Summary:
        at = (number - self.first) * _PACKED.size
        is_held = 0 <= at <= len(self.packed) - _PACKED.size
        return Summary(*_PACKED.unpack_from(self.packed, at)) if is_held else Summary()

    def last(self, count: int, until: int) -> Iterator[tuple[int, Summary]]:
        """Yields (period index, summary) for the last `count` periods, up to and including the index `until`."""
        return ((number, self.get(number)) for number in range(until - count + 1, until + 1))

    def put(self, number: int, summary: Summary, count: int, newest: int) -> None:
        """Stores the summary of the period with the index `number`, keeping `count` periods up to the index `newest`."""
        first = max(0, newest - count + 1)  # a host without a hardware clock may boot in 1970
        if first != self.first or len(self.packed) != count * _PACKED.size:
            kept = b"".join(_PACKED.pack(*each) for _, each in self.last(count, first + count - 1))
            self.first = first
            self.packed = bytearray(kept)
        _PACKED.pack_into(self.packed, (number - first) * _PACKED.size, *summary)


class History(msgspec.Struct, omit_defaults=True):
    """The data about one check that is saved to disk and shared between aggregators."""

    stamp: int
    """Checksum of the check's URL or schedule. When it changes, `known_ms`, `certificate` and `reached` are reset."""
    known_ms: UnixMs
    """Unix time at which the check, with its current target, was added to the spec."""
    certificate: Certificate | None = None
    """The TLS certificate that was last seen. Kept while the target is down."""
    changes: list[StateChange] = []
    half_hours: Summaries = msgspec.field(default_factory=Summaries)
    days: Summaries = msgspec.field(default_factory=Summaries)
    required: dict[str, UnixMs] = {}
    """Unix time since which each host must report the heartbeat, by host id. A new host thus gets a full period."""
    moves: dict[int, UnixMs] = {}
    """Unix time at which a heartbeat's schedule or hosts were edited, keyed by a checksum of the new settings."""
    failed: list[str] = []
    """Ids of the hosts whose probes failed during the check's current outage. Cleared once recovery is confirmed."""
    removed_ms: UnixMs = 0
    """Unix time at which the check was removed from the spec; 0 while it is in the spec."""
    archive: bytes = b""
    """The summaries of completed days, packed by `day_archive`."""
    quorum: QuorumLog = QuorumLog()
    reached: frozenset[str] = frozenset()
    """Ids of the hosts that have probed the current URL successfully."""
    expected: dict[str, UnixMs] = {}
    """For each host that runs a heartbeat's job alongside another, the Unix time from which its next run is awaited."""
    released: dict[str, UnixMs] = {}
    """Unix time at which each host last ceased to be `expected`."""

    @property
    def state(self) -> str:
        """The check's last recorded state; empty if none was recorded yet."""
        return self.changes[-1].state if self.changes else ""

    @property
    def changed_ms(self) -> int:
        return self.changes[-1].at_ms if self.changes else 0

    @property
    def _newest_day(self) -> int:
        return self.days.first + DAYS - 1

    def _packed_days(self, count: int, before: int) -> bytes:
        """Packs the last `count` daily summaries for the archive, if they have data and precede the day `before`."""
        return day_archive.pack(
            day_archive.ArchivedDay(number, day.weight, day.up_ms, day.partial_ms, day.down_ms)
            for number, day in self.days.last(count, self._newest_day)
            if day.weight > 0 and number < before
        )

    def _turn_to(self, today: int) -> None:
        """Advances the daily uptime summaries to `today`. After a date jump, earlier days are reloaded from the archive."""
        if today == self._newest_day:
            return
        self.archive = day_archive.merge(self.archive, self._packed_days(1, self._newest_day + 1))
        self.days.put(today, self.days.get(today), DAYS, today)
        for day in day_archive.days_between(self.archive, today - DAYS + 1, today):
            if day.weight > self.days.get(day.number).weight:
                summary = Summary(day.up_ms, day.partial_ms, day.down_ms, weight=day.weight)
                self.days.put(day.number, summary, DAYS, today)

    def _tiers(self) -> tuple[tuple[Summaries, int, int], ...]:
        return (self.half_hours, HALF_HOUR_MS, HALF_HOURS), (self.days, DAY_MS, DAYS)

    def record(
        self, state: str, reason: str, now_ms: int, passing_ms: float, *, has_quorum: bool = True
    ) -> bool:
        """Records a check's state, and returns True if the state has changed.

        Hosts notice an outage or recovery one after the other, so a `partial` state between up and down is dropped if
        it lasted less than `passing_ms`."""
        changes = self.changes
        if state not in RECORDED_STATES or state == self.state:
            return False
        is_between = len(changes) > 1 and self.state == PARTIAL and changes[-2].state != state
        if is_between and now_ms - changes[-1].at_ms < passing_ms:
            changes.pop()
        # Changes stay in order, unless the last one has the date of a clock that was far ahead.
        at_ms = self.changed_ms + 1 if now_ms <= self.changed_ms < now_ms + HALF_HOUR_MS else now_ms
        self.changes = [*changes, StateChange(at_ms, state, reason[:REASON_CHARS])][-CHANGES_MAX:]
        if not has_quorum and state != DISABLED:
            self.quorum = self.quorum.extended(minority_changes=[at_ms])
        return True

    def spend(self, state: str, ms: int, took_ms: float | None, hosts: int, now_ms: int) -> None:
        """Records that the check was in `state` for another `ms` milliseconds, in its half-hourly and daily uptime.

        `took_ms` is the check's response time, if known, and updates the mean response time. `hosts` is the number of
        hosts that contributed results; more hosts increase the summary's `weight`. Time in an inconclusive state,
        such as `unknown`, isn't counted.
        """
        if state not in CONCLUSIVE_STATES or ms <= 0:
            return
        self._turn_to(now_ms // DAY_MS)
        for summaries, period_ms, count in self._tiers():
            number = now_ms // period_ms
            old = summaries.get(number)
            times = {UP: old.up_ms, PARTIAL: old.partial_ms, DOWN: old.down_ms}
            times[UP if state == WARNING else state] += ms
            up_ms, partial_ms, down_ms = (min(DAY_MS, each) for each in times.values())
            # A running mean, weighted by the time in which the check wasn't down.
            share = ms / (ms + old.up_ms + old.partial_ms) if old.took_ms else 1.0
            mean_ms = old.took_ms if took_ms is None else old.took_ms + (took_ms - old.took_ms) * share
            new = Summary(up_ms, partial_ms, down_ms, mean_ms, old.weight + ms * max(1, hosts))
            summaries.put(number, new, count, number)

    def merge(self, other: History, now_ms: int) -> None:
        """Merges another aggregator's history of the same check into this history. Entries dated in the future are
        ignored, except in the archive: this host's clock may be behind after a boot."""
        if other.stamp == self.stamp:
            self.known_ms = min(self.known_ms, other.known_ms)
            self.certificate = self.certificate or other.certificate
            self.reached |= other.reached
        self.expected |= {key: max(ms, self.expected.get(key, ms)) for key, ms in other.expected.items()}
        self.released |= {key: max(ms, self.released.get(key, ms)) for key, ms in other.released.items()}
        self.required |= {key: min(ms, self.required.get(key, ms)) for key, ms in other.required.items()}
        self.moves |= {key: min(ms, self.moves.get(key, ms)) for key, ms in other.moves.items()}
        if other.failed and (not self.failed or other.changed_ms >= self.changed_ms):
            self.failed = other.failed
        self._merge_changes(other, now_ms)
        self._merge_summaries(other, now_ms)

    def _merge_changes(self, other: History, now_ms: int) -> None:
        latest_ms = now_ms + HALF_HOUR_MS
        periods = [(start_ms, end_ms) for start_ms, end_ms in other.quorum.periods if end_ms <= latest_ms]
        self.quorum = self.quorum.extended(periods, other.quorum.minority_changes)
        theirs = [each for each in other.changes if each.at_ms <= latest_ms and each.state in RECORDED_STATES]
        self.changes = self.quorum.merge_changes([self.changes, theirs], now_ms)[-CHANGES_MAX:]

    def _merge_summaries(self, other: History, now_ms: int) -> None:
        """Keeps, for each period, the uptime summary that is based on more observations."""
        # The other history may lack its archive, which is stored in a separate file. So all of its days are added.
        for days in (other.archive, other._packed_days(DAYS, now_ms // DAY_MS)):
            self.archive = day_archive.merge(self.archive, days)
        self._turn_to(now_ms // DAY_MS)
        for (mine, period_ms, count), (given, _, _) in zip(self._tiers(), other._tiers(), strict=True):
            for number, summary in given.last(count, now_ms // period_ms):
                if summary.weight > mine.get(number).weight:
                    mine.put(number, summary, count, now_ms // period_ms)

    def uptime(self, now_ms: int) -> float | None:
        """Returns the fraction of the monitored time in the last 30 days in which the check wasn't down; None without
        data."""
        return uptime_of(day for _, day in self.days.last(DAYS, now_ms // DAY_MS))

    def recent(self, now_ms: int) -> str:
        """Returns one letter per recent half hour, oldest first, for the check's worst state in that half hour.

        The letters are `u` (up), `p` (partly down), `d` (down) and `-` (no data).
        """
        return "".join(
            _worst_state_letter(each) for _, each in self.half_hours.last(RECENT, now_ms // HALF_HOUR_MS)
        )

    def recent_outages(self, now_ms: int) -> list[StateChange]:
        """Returns the check's recent state changes to `down`, oldest first, for the list of recent failures."""
        recent = [each for each in self.changes if now_ms - each.at_ms < OUTAGES_MS]
        return [each for each in recent if each.state == DOWN][-OUTAGES_MAX:]

    def listed(self, now_ms: int, since_ms: int | None = None) -> CheckHistory:
        """Returns the history for `qd check`. `since_ms` extends the 30 daily summaries back to that time."""
        half_hours, days = (
            [
                each.as_period(number * period_ms)
                for number, each in summaries.last(count, now_ms // period_ms)
            ]
            for summaries, period_ms, count in self._tiers()
        )
        if since_ms is None:
            return CheckHistory(half_hours, days, list(self.changes))
        return CheckHistory(half_hours, self._days_since(since_ms, now_ms), list(self.changes), now_ms)

    def total(self, since_ms: int, until_ms: int, now_ms: int) -> Period:
        """Returns the sum of the daily summaries from `since_ms` through `until_ms`."""
        days = [day for day in self._days_since(since_ms, now_ms) if since_ms <= day.at_ms <= until_ms]
        up_ms = sum(day.up_ms for day in days)
        partial_ms = sum(day.partial_ms for day in days)
        return Period(since_ms, up_ms, partial_ms, sum(day.down_ms for day in days), None)

    def _days_since(self, since_ms: int, now_ms: int) -> list[Period]:
        today = now_ms // DAY_MS
        completed_days = min(today - since_ms // DAY_MS, RETENTION_DAYS)
        days = dict(self.days.last(max(DAYS, completed_days + 1), today))
        for day in day_archive.unpack(self.archive):
            if day.number in days and day.weight > days[day.number].weight:
                days[day.number] = Summary(day.up_ms, day.partial_ms, day.down_ms)
        return [summary.as_period(number * DAY_MS) for number, summary in days.items()]
