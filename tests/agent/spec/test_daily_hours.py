"""Daily hours follow the clocks of their zone."""

from datetime import datetime

import pytest

from agent.spec.daily_hours import read_hours


def unix_ms(time):
    return round(datetime.fromisoformat(f"2026-{time}").timestamp() * 1000)


@pytest.mark.parametrize(
    ("hours", "now", "opens"),
    [
        ("08:00-22:00", "01-05 21:59:59+01", "01-05 21:59:59+01"),
        ("08:07-22:00", "01-05 22:00+01", "01-06 08:07+01"),
        ("22:00-06:00", "01-05 05:00+01", "01-05 05:00+01"),
        ("00:00-24:00", "01-05 23:59+01", "01-05 23:59+01"),
        ("08:00-22:00", "03-28 23:00+01", "03-29 08:00+02"),
        ("02:30-08:00", "03-28 23:00+01", "03-29 03:00+02"),
        ("02:10-02:40", "03-28 23:00+01", "03-30 02:10+02"),
        ("02:10-02:40", "10-25 02:50+02", "10-25 02:10+01"),
    ],
)
def test_next_opening(hours, now, opens):
    assert read_hours(hours, "Europe/Berlin").next_open_ms(unix_ms(now)) == unix_ms(opens)


def test_zone_that_the_sender_lacks_holds_nothing_back():
    assert read_hours("08:00-09:00", "Mars/Olympus").next_open_ms(5) == 5
