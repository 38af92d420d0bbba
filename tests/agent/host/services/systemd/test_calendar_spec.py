"""Counting the times at which an `OnCalendar=` is due."""

import calendar

import pytest

from agent.host.services.systemd.calendar_spec import count_elapses

MONDAY_S = calendar.timegm((2026, 3, 30, 0, 0, 0))


@pytest.mark.parametrize(
    ("spec", "count"),
    [
        ("*-*-* *:*:00", 1440),
        ("*-*-* *:*:*", 86_400),
        ("*-*-* *:*:00/20", 4320),
        ("*-*-* *:00/15:00", 96),
        ("*-*-* *:09,39:00", 48),
        ("*-*-* 08..17/3:00:00.500000 UTC", 4),
        ("Mon..Fri *-*-* 06,18:00:00 UTC", 2),
        ("Sat,Sun *-*-* 06:00:00 UTC", 0),
        ("Tue *-*-* 01,03:00:00 Europe/Berlin", 1),
        ("*-*-01 *:00:00 UTC", 0),
        ("*-03~02 12:00:00 UTC", 1),
        ("Mon *-03~07/1 12:00:00 UTC", 1),
        ("2025-*-* *:00:00", 0),
        ("*-*-* *:30:00 CEST", 24),
    ],
)
def test_count_for_one_day(spec, count):
    assert count_elapses(spec, MONDAY_S, MONDAY_S + 86_400) == count


@pytest.mark.parametrize("spec", ["", "daily", "Foo *-*-* 00:00:00", "*-*-* *:x:00"])
def test_invalid_spec_is_refused(spec):
    with pytest.raises(ValueError):
        count_elapses(spec, MONDAY_S, MONDAY_S + 60)
