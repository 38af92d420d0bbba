"""Loads over days: rolled up by the hour in the chain itself, and told again at even steps."""

from itertools import pairwise

import msgspec
import pytest

from agent.chain.journal.load_records import Sample
from agent.chain.journal.load_rollup import (
    DAYS_KEPT,
    HOURS_KEPT,
    ROLLUP_KIND,
    LoadCurve,
    LoadResampler,
    Rollup,
    extend_rollup,
    parse_rollup,
    read_loads,
    rollup_intervals,
)
from agent.chain.journal.postmortem import STATE_CHANGED_KIND, VITALS_KIND
from agent.chain.record import DISPATCHED, Record
from agent.chain.verify import Feed
from agent.protocol.host_metrics import HOST_METRICS
from discovery.time_units import DAY_MS, HOUR_MS
from tests.agent.chain.journal.test_load_records import NONE, Chain, record

MINUTE_MS = 60_000
BEGIN_MS = 20_000 * DAY_MS


def minutes(first_hour: int, hours: int, cpu: int = 200) -> list[Sample]:
    """A sample a minute; the first of each hour is twice as high."""
    return [
        (BEGIN_MS + first_hour * HOUR_MS + at * MINUTE_MS, cpu * (2 if at % 60 == 0 else 1), 500, 900, 1, 1)
        for at in range(hours * 60)
    ]


def run(hours: int, before: Rollup | None = None, first_hour: int = 0, cpu: int = 200) -> Rollup:
    """A node that lives so long, and rolls up every hour."""
    rolled = before or Rollup()
    for hour in range(first_hour, first_hour + hours):
        ended = BEGIN_MS + (hour + 1) * HOUR_MS
        rolled = extend_rollup(rolled, minutes(hour, 1, cpu), ended + 5_000) or rolled
    return rolled


def test_hour_keeps_what_was_usual_and_what_was_most() -> None:
    (hour,) = rollup_intervals(run(1))
    assert (hour.from_ms, hour.to_ms) == (BEGIN_MS, BEGIN_MS + HOUR_MS)
    assert hour.values == [205, 400, 500, 500, 900]


def test_hour_under_way_is_not_rolled_up_and_one_that_is_done_not_twice() -> None:
    assert extend_rollup(Rollup(), minutes(0, 1), BEGIN_MS + HOUR_MS - 1) is None
    assert extend_rollup(run(1), minutes(0, 1), BEGIN_MS + HOUR_MS + MINUTE_MS) is None


@pytest.mark.slow
def test_year_of_hours_stays_small_and_reaches_back_to_its_first_day() -> None:
    rolled = Rollup()
    for day in range(398):  # a day at a time and eight samples an hour, which is much less work
        ended = BEGIN_MS + (day + 1) * DAY_MS
        samples = [(at, 205, 500, 900, 1, 1) for at in range(ended - DAY_MS, ended, HOUR_MS // 8)]
        rolled = extend_rollup(rolled, samples, ended + 5_000) or rolled
    rolled = run(48, rolled, first_hour=24 * 398)
    assert len(rolled.hours) + len(rolled.days) == 5 * (HOURS_KEPT + DAYS_KEPT)
    reported = list(rollup_intervals(rolled))
    assert reported[0].from_ms == BEGIN_MS + (400 - DAYS_KEPT) * DAY_MS
    assert reported[-1].to_ms == BEGIN_MS + 400 * DAY_MS
    assert all(one.to_ms == next.from_ms for one, next in pairwise(reported))
    assert all(part.values[0] == 205 for part in reported)


def hours_of(rolled: Rollup) -> list[tuple[float, float]]:
    return [
        ((part.from_ms - BEGIN_MS) / HOUR_MS, (part.to_ms - BEGIN_MS) / HOUR_MS)
        for part in rollup_intervals(rolled)
    ]


def test_time_without_the_node_is_a_gap() -> None:
    assert hours_of(run(2, run(2), first_hour=30)) == [(0, 1), (1, 2), (30, 31), (31, 32)]
    assert hours_of(run(2, run(2), first_hour=24 * 30)) == [(0, 3), (720, 721), (721, 722)]


def test_hour_of_which_the_node_ran_a_part_is_known_for_that_part() -> None:
    at_both_ends = [sample for sample in minutes(0, 1) if not 20 <= sample[0] // MINUTE_MS % 60 < 40]
    rolled = extend_rollup(Rollup(), at_both_ends, BEGIN_MS + HOUR_MS)
    assert rolled is not None and hours_of(rolled) == [(0, 0.375), (0.625, 1)]


def test_figures_begin_with_the_upgrade_and_are_kept_by_hour_and_day() -> None:
    measured, rolled = [150, 250, 10, 0, 1000, None, 5_000_000, 0, 17, 2**36], run(24)
    for day in range(1, 10):
        ended = BEGIN_MS + (day + 1) * DAY_MS
        samples: list[Sample] = [
            (at, 1, 1, 1, 1, 1, *measured) for at in range(ended - DAY_MS, ended, HOUR_MS // 2)
        ]
        body = msgspec.structs.asdict(extend_rollup(rolled, samples, ended) or rolled)
        rolled = parse_rollup(body) or Rollup()
    assert "temperature" not in rolled.figures_by_hour and len(rolled.figures_by_day["load"]) == 9
    spread = LoadResampler(BEGIN_MS, ended, 10)
    for part in rollup_intervals(rolled):
        spread.add(part)
    for figure, value in zip(HOST_METRICS, measured, strict=True):
        wanted = None if value is None else [None, *[pytest.approx(value, rel=0.05)] * 9]
        assert spread.time_series().figures.get(figure.key) == wanted


def test_what_a_clock_in_the_future_wrote_is_dropped() -> None:
    ahead = run(3, first_hour=24 * 365)
    reported = list(rollup_intervals(run(1, ahead)))
    assert [part.from_ms for part in reported] == [BEGIN_MS]


def test_clock_that_began_in_1970_costs_no_years_of_gaps() -> None:
    early: list[Sample] = [(at * MINUTE_MS, 100, 100, 100, 1, 1) for at in range(60)]
    rolled = extend_rollup(Rollup(), [*early, *minutes(0, 1)], BEGIN_MS + HOUR_MS)
    assert rolled is not None and len(rolled.hours) == 5


def test_record_that_makes_no_sense_is_none() -> None:
    assert parse_rollup({"hour": 5, "hours": b"12345", "in_hours": b"1"}) == Rollup(
        5, b"12345", in_hours=b"1"
    )
    for body in (None, {"hour": "x"}, {"hours": b"1234"}, {"hours": bytes(5 * HOURS_KEPT + 5)}, {"hour": -1}):
        assert parse_rollup(body) is None


# --- told from a chain


def chain_of(hours: int, rolled_up: bool = True) -> Chain:
    records: list[Record] = []
    rolled = Rollup()
    for hour in range(hours):
        for at_ms, cpu, mem, disk, *_ in minutes(hour, 1):
            assert cpu is not None and mem is not None and disk is not None
            body = {"cpu": cpu / 1000, "mem": mem / 1000, "disk": disk / 1000}
            records.append(record(len(records) + 1, at_ms, VITALS_KIND, **body))
        ended = BEGIN_MS + (hour + 1) * HOUR_MS
        rolled = extend_rollup(rolled, minutes(hour, 1), ended) or rolled
        if rolled_up:
            body = {"hour": rolled.hour, "hours": rolled.hours, "day": rolled.day, "days": rolled.days}
            number = len(records) + 1
            records.append(
                Record(
                    id=number,
                    kind=ROLLUP_KIND,
                    emitted_at_ms=ended,
                    disposition=DISPATCHED,
                    prev=bytes(32),
                    body=body,
                )
            )
    return Chain(*records)


def reported(chain: Chain, from_hour: int, to_hour: int, steps: int, base: int = 0) -> LoadCurve:
    from_ms, to_ms = BEGIN_MS + from_hour * HOUR_MS, BEGIN_MS + to_hour * HOUR_MS
    spread = LoadResampler(from_ms, to_ms, steps)
    after = NONE._replace(id=base)
    for part in read_loads(chain, Feed(1, "node/1", b"w", after, chain.head), from_ms, to_ms):
        if part is not None:
            spread.add(part)
    return spread.time_series()


def test_day_is_told_by_its_minutes() -> None:
    course = reported(chain_of(30), 6, 30, 24 * 12)
    assert course.cpu.count(None) == 0
    assert max(value or 0 for value in course.cpu_most) == 400 and course.mem[0] == 500


def test_week_is_told_without_reading_it() -> None:
    chain = chain_of(24 * 7)
    course = reported(chain, 0, 24 * 7, 7)
    assert course.cpu == [205] * 7 and course.cpu_most == [400] * 7
    assert chain.read < 1_000


def test_cut_chain_still_tells_its_hours() -> None:
    chain = chain_of(20)
    cut = len(chain.rows) - 90
    chain.rows = {number: row for number, row in chain.rows.items() if number > cut}
    assert reported(chain, 0, 20, 20, cut).cpu.count(None) == 0


def test_chain_of_an_earlier_build_is_told_by_its_minutes_however_long() -> None:
    course = reported(chain_of(48, rolled_up=False), 0, 48, 48)
    assert course.cpu.count(None) == 0


def test_time_before_the_first_record_is_unknown() -> None:
    assert reported(chain_of(3), -3, 3, 6).cpu[:2] == [None] * 2


def test_hour_after_a_start_shows_nothing_of_the_time_before() -> None:
    """The node runs for the first 20 minutes of two hours, and from minute 90 on."""
    ran = [sample for sample in minutes(0, 2) if not 20 <= (sample[0] - BEGIN_MS) // MINUTE_MS < 90]
    records: list[Record] = []
    for at_ms, *_ in ran:
        if at_ms == BEGIN_MS + 90 * MINUTE_MS:
            start = {"from": None, "to": "joining"}
            records.append(record(len(records) + 1, at_ms - 5_000, STATE_CHANGED_KIND, **start))
        records.append(record(len(records) + 1, at_ms, VITALS_KIND))
    rolled = extend_rollup(Rollup(), ran, BEGIN_MS + 2 * HOUR_MS)
    assert rolled is not None
    records.append(
        record(len(records) + 1, BEGIN_MS + 2 * HOUR_MS, ROLLUP_KIND, **msgspec.structs.asdict(rolled))
    )
    by_minute = reported(Chain(*records), 1, 2, 60).cpu
    assert by_minute == [None] * 29 + [250] * 30 + [None]
    assert reported(Chain(*records), 0, 2, 24).cpu == [250] * 4 + [None] * 13 + [250] * 7
