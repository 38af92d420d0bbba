"""Schedules as in a crontab, also in the nights when the clocks change."""

from datetime import datetime

import pytest

from agent.spec.schedule import check_schedule, check_timezone, last_time, local_text, next_time

BERLIN = "Europe/Berlin"


def ms(text):
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def times(schedule, since, count):
    found = [ms(since)]
    for _ in range(count):
        found.append(next_time(schedule, BERLIN, found[-1]))
    return found[1:]


def test_time_that_the_clocks_skip_comes_right_after_the_gap():
    assert [local_text(at, BERLIN) for at in times("30 2 * * *", "2027-03-27T12:00Z", 2)] == [
        "Sun 2027-03-28 03:00 CEST",
        "Mon 2027-03-29 02:30 CEST",
    ]


def test_time_that_the_clocks_repeat_counts_once():
    assert [local_text(at, BERLIN) for at in times("30 2 * * *", "2027-10-30T12:00Z", 2)] == [
        "Sun 2027-10-31 02:30 CEST",
        "Mon 2027-11-01 02:30 CET",
    ]


@pytest.mark.parametrize("schedule", ["30 2 * * *", "0 3 * * *", "15 * * * *", "@daily"])
@pytest.mark.parametrize("day", ["2027-03-27", "2027-10-30"])
def test_last_and_next_time_agree_at_each_moment_of_such_a_night(schedule, day):
    due = times(schedule, f"{day[:-2]}25T23:00Z" if "-03-" in day else f"{day[:-2]}28T23:00Z", 80)
    for now in range(ms(f"{day}T22:00Z"), ms(f"{day}T22:00Z") + 7 * 3_600_000, 15 * 60_000):
        assert last_time(schedule, BERLIN, now) == max(at for at in due if at <= now)
        assert next_time(schedule, BERLIN, now) == min(at for at in due if at > now)


@pytest.mark.parametrize(
    "text", ["", "3am", "61 * * * *", "0 3 30 2 *", "@reboot", "0 3 * * 1#1-2", "² * * * *"]
)
def test_text_that_is_no_schedule_is_refused_with_advice(text):
    with pytest.raises(ValueError, match="; "):
        check_schedule(text)


@pytest.mark.parametrize("name", ["", "Berlin", "Europe", "../../etc/passwd", "localtime", "a\0", "zone.tab"])
def test_unknown_time_zone_is_refused_with_an_example(name):
    with pytest.raises(ValueError, match=BERLIN):
        check_timezone(name)


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("0 3 * * Sunday", "0 3 * * 0"),
        ("0 3 * * sat-sun", "0 3 * * 6,0"),
        ("0 3 * * friday-monday,wed", "0 3 * * 5,6,0,1,3"),
        ("0 3 * * 5-0", "0 3 * * 5,6,0"),
        ("0 3 1-6 january,sept tues", "0 3 1-6 1,9 2"),
        ("0 3 * * sun-sun", "0 3 * * 0"),
        ("0 3 * * 1-7/2", "0 3 * * 1,3,5,7"),
    ],
)
def test_whole_names_and_ranges_over_the_weekend_are_read_as_meant(written: str, meant: str) -> None:
    assert times(written, "2027-01-01T00:00Z", 20) == times(meant, "2027-01-01T00:00Z", 20)
