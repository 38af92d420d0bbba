"""Tests when a host reports its condition to its neighbours, and who may read all of a report."""

from __future__ import annotations

import pytest

from agent.programs.host_report import is_due, may_have_grown
from discovery.member import Vitals


@pytest.mark.parametrize(
    ("passed_s", "trouble", "reported", "due"),
    [
        (59, set(), set(), False),
        (60, set(), set(), True),
        (4, {"disk"}, set(), False),
        (5, {"disk"}, set(), True),
        (59, {"disk"}, {"disk"}, False),
        (59, set(), {"disk"}, False),
        (5, {"kernel 2"}, {"kernel 1"}, True),
        (9, {"memory"}, {"memory"}, False),
        (10, {"memory"}, {"memory"}, True),
    ],
)
def test_report_is_due_each_minute_and_soon_after_new_trouble(
    passed_s: float, trouble: set[str], reported: set[str], due: bool
) -> None:
    assert is_due(100 + passed_s, 100, frozenset(trouble), frozenset(reported)) is due


@pytest.mark.parametrize(
    ("now", "before", "grown"),
    [
        (Vitals(cpu=100, mem=500), Vitals(cpu=199, mem=401), False),
        (Vitals(cpu=100, mem=500), Vitals(cpu=100, mem=400), True),
        (Vitals(cpu=900, mem=500), Vitals(cpu=100, mem=500), True),
        (Vitals(cpu=100, mem=500), Vitals(), True),
    ],
)
def test_largest_processes_are_read_again_when_the_load_has_changed(
    now: Vitals, before: Vitals, grown: bool
) -> None:
    assert may_have_grown(now, before) is grown
