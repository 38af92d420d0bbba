"""Tests when a report is due, who has claimed it, and what it counts."""

import random
from collections import Counter
from datetime import datetime
from typing import Any

import msgspec
import pytest

from agent.alerts.records.alert_record import FUTURE_MS, Alert
from agent.alerts.reports.report_record import (
    COUNTED_MAX,
    OVERLAP_MS,
    TITLES_MAX,
    KnownReports,
    ReportRecord,
    Tally,
    due_time,
    with_alerts,
)
from discovery.time_units import DAY_MS


def at(text: str) -> int:
    return round(datetime.fromisoformat(f"2026-03-{text}Z").timestamp() * 1000)


@pytest.mark.parametrize(
    ("added", "now", "due"),
    [
        ("01 00:00", "23 06:59", None),
        ("01 00:00", "23 07:00", "23 07:00"),
        ("01 00:00", "24 07:00", "23 07:00"),
        ("01 00:00", "24 07:01", None),
        ("23 07:01", "23 08:00", None),
        ("01 00:00", "30 06:30", "30 06:00"),  # summer time
    ],
)
def test_report_is_due_for_a_day_from_its_time(added: str, now: str, due: str | None) -> None:
    assert due_time("0 8 * * mon", "Europe/Berlin", at(added), at(now)) == (due and at(due))


def known(*records: tuple[bytes, ReportRecord]) -> KnownReports:
    found = KnownReports("phone")
    for writer, record in records:
        found.apply(writer, msgspec.to_builtins(record))
    found.apply(b"a", {"contact": "phone", "due_ms": "soon"})
    return found


def test_claim_lasts_until_its_own_host_gives_it_back() -> None:
    claim, back = ReportRecord("phone", 5, is_claimed=True), ReportRecord("phone", 5)
    assert known((b"a", claim), (b"b", back)).is_claimed(5)
    assert not known((b"a", claim), (b"a", back)).is_claimed(5)
    assert not known((b"a", claim)).is_claimed(4)
    assert not known((b"a", ReportRecord("mail", 5, is_claimed=True))).is_claimed(5)


def test_tally_from_a_clock_that_is_ahead_is_ignored() -> None:
    now_ms = at("23 07:00")
    tallies = [Tally(ms, ms) for ms in (now_ms - 2 * DAY_MS, now_ms + DAY_MS, now_ms - 9 * DAY_MS)]
    assert known(*((b"a", ReportRecord("phone", tally=each)) for each in tallies)).tally(now_ms) == tallies[0]


def alert(subject: str, owed_ms: int | None, **more: Any) -> Alert:
    about = {"name": "down", "row": subject, "subject": subject}
    return Alert(id=f"{subject} {owed_ms}", **about, began_ms=0, owed_ms=owed_ms, **more)


def test_alert_counts_once_however_often_the_tally_is_carried() -> None:
    alerts = [alert("old", 10), alert("shop", 11), alert("shop", 25), alert("later", 31)]
    alerts += [
        alert("muted", None),
        alert("its host", 12, covered=["phone"]),
        alert("window", 12, state="report"),
    ]
    carried = with_alerts(with_alerts(Tally(10, 10), alerts, 20), alerts, 30)
    assert carried == with_alerts(Tally(10, 10), alerts, 30)
    assert (carried.since_ms, carried.until_ms, carried.fired) == (10, 30, {"down: shop": 2})


def test_alert_whose_record_comes_after_the_report_is_in_the_next_one() -> None:
    early, late = alert("blog", 18), alert("shop", 19)
    first = with_alerts(Tally(10, 10), [early], 20)
    second = with_alerts(first.emptied(), [early, late], 30)
    third = with_alerts(second.emptied(), [early, late], 40)
    assert [each.fired for each in (first, second, third)] == [{"down: blog": 1}, {"down: shop": 1}, {}]


def test_each_alert_is_in_one_report_however_late_its_record_comes(rng: random.Random) -> None:
    alerts = [alert(f"c{number}", rng.randrange(1, DAY_MS)) for number in range(TITLES_MAX)]
    written_ms = {each.id: each.owed_ms + rng.randrange(OVERLAP_MS) for each in alerts}
    tally, told = Tally(0, 0), Counter()
    for now_ms in (*sorted(rng.sample(range(DAY_MS), 200)), 2 * DAY_MS):
        tally = with_alerts(tally, [each for each in alerts if written_ms[each.id] <= now_ms], now_ms)
        if now_ms > DAY_MS or rng.random() < 0.5:
            told.update(tally.fired)
            tally = tally.emptied()
    assert told == {f"down: {each.subject}": 1 for each in alerts} and not tally.counted


def test_more_alerts_than_a_tally_remembers_are_not_counted_twice() -> None:
    alerts = [alert("shop", at_ms) for at_ms in range(1, COUNTED_MAX + 8)]
    first = with_alerts(Tally(0, 0), alerts, 2 * COUNTED_MAX)
    stored = known((b"a", ReportRecord("phone", tally=first.emptied()))).tally(2 * COUNTED_MAX)
    assert first.fired == {"down: shop": len(alerts)} and stored == first.emptied()
    assert with_alerts(stored, alerts, 3 * COUNTED_MAX).fired == {}


def test_titles_past_the_limit_are_counted() -> None:
    tally = with_alerts(Tally(0, 0), [alert(f"c{number}", 1) for number in range(TITLES_MAX + 7)], 2)
    assert (len(tally.fired), tally.others) == (TITLES_MAX, 7)


@pytest.mark.parametrize(
    ("fields", "counts"),
    [({}, True), ({"doubtful": True}, False), ({"doubtful": True, "covered": ["a"], "told_ms": 20}, True)],
)
def test_doubtful_or_covered_alert_counts_only_if_it_was_sent(fields, counts):
    assert bool(with_alerts(Tally(0, 0), [alert("shop", 20, **fields)], 20).fired) == counts


def test_other_alerts_are_carried_until_a_report_empties_the_tally():
    carried = with_alerts(Tally(0, 10, others=3), [], 20)
    emptied = carried.emptied()
    assert (carried.others, emptied.others, emptied.since_ms) == (3, 0, 20)
    records = [(b"a", ReportRecord("phone", tally=each)) for each in (carried, emptied)]
    assert known(*records).tally(20 - FUTURE_MS) == emptied


def test_first_report_covers_a_week():
    assert known().tally(8 * DAY_MS) == Tally(DAY_MS, DAY_MS)
