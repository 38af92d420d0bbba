"""Limit for subjects that change again and again."""

from agent.host.changes.change import Change
from agent.host.changes.damper import SINGLE_PER_DAY, Damper
from discovery.time_units import HOUR_MS


def test_subject_that_changes_too_often_is_listed_once_an_hour() -> None:
    damper, passed = Damper(), list[Change]()
    for minute in range(60):
        at_ms = minute * 60_000
        passed += damper.admit([Change(at_ms, "file", "/etc/x", str(minute), str(minute + 1))], at_ms)
    assert len(passed) == SINGLE_PER_DAY and not damper.is_due(HOUR_MS - 1)
    assert damper.is_due(HOUR_MS)
    assert damper.admit([], HOUR_MS) == [Change(59 * 60_000, "file", "/etc/x", str(SINGLE_PER_DAY), "60")]
    assert not damper.is_due(2 * HOUR_MS)


def test_busy_subject_holds_no_other_one_back() -> None:
    damper = Damper()
    for count in range(SINGLE_PER_DAY + 5):
        damper.admit([Change(count, "file", "/etc/x", None, "1")], count)
    other = Change(99, "file", "/etc/y", None, "1")
    assert damper.admit([other], 99) == [other]
