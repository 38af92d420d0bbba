"""Gives five hosts a month's events in about 25 minutes, and tests that what they take levels off.

Each day has the events of `month.days`, at their real speed. Each night the date and the time since the boot jump by a day
in all processes, so limits by age and hourly work act as in a real month. 53 calm days before the month fill
the journals.

MONTH_DAYS=6 gives a shorter run, which finds only fast growth. `pytest -s` shows the figures.
"""

import contextlib
import json
import os
import time
from pathlib import Path
from statistics import median

import pytest

from tests.fleet.month import readings
from tests.fleet.month.clock import DAY_S
from tests.fleet.month.days import HOSTS, STEADY, Month
from tests.fleet.month.readings import (
    ALLOCATED,
    DESCRIPTORS,
    FILES,
    LIST,
    MEMORY,
    OWN_MEMORY,
    RECORDS,
    THREADS,
    Reading,
)

DAYS = int(os.environ.get("MONTH_DAYS", "30"))
pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800 + 180 * DAYS)]
GROWTH = {
    ALLOCATED: (1.0, 0.5),
    # Resident memory also has the allocators' gaps, which grow with each new peak, and so with the machine's load.
    MEMORY: (1.0, 2.5),
    OWN_MEMORY: (1.0, 2),
    DESCRIPTORS: (1.0, 3),
    THREADS: (1.0, 1),
    RECORDS: (1.03, 0),
    FILES: (1.0, 0.5),
    LIST: (1.5, 10),
}
"""Factor and amount by which a figure of the last third may exceed that of the second."""


def test_five_hosts_take_no_more_at_the_end_of_a_month_than_in_its_middle(tmp_path: Path) -> None:
    mornings: list[Reading] = []
    with contextlib.ExitStack() as stack:
        month, began = Month(tmp_path, DAYS, stack), time.monotonic()
        month.begin()
        for _ in range(DAYS):
            month.live_day()
            month.pass_time(DAY_S)
            mornings.append(readings.read(month))
            for host in STEADY:
                taken = [
                    f"{value:.1f} {unit}" for (unit, name), value in mornings[-1].items() if name == host
                ]
                print(
                    f"day {month.day}, {time.monotonic() - began:.0f} s, {host}:",
                    "; ".join(taken),
                    flush=True,
                )
        defects = [event for name in HOSTS for event in month.fleet.agents[name].of("node.defect")]
    print(dict(month.counts), len(month.receiver.received), "messages")
    third, grown = DAYS // 3, []
    for unit, subject in mornings[0]:
        values = [morning[unit, subject] for morning in mornings]
        # other work of the agents can only add to the time of a list
        first, middle, last = map(
            min if unit == LIST else median, (values[:third], values[-2 * third : -third], values[-third:])
        )
        line = f"{subject}: {first:.1f}, {middle:.1f}, {last:.1f} {unit}"
        print(line)
        if last > middle * GROWTH[unit][0] + GROWTH[unit][1]:
            grown.append(f"{line}; by day: {[round(value, 1) for value in values]}")
    assert not defects, json.dumps(defects, indent=1)
    assert not grown
    assert len(month.receiver.received) >= 2 * DAYS
