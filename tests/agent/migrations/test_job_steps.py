"""A host's report on a job has a working time, whichever release wrote it."""

from types import SimpleNamespace

import pytest

from agent.jobs.job_state import STEP_KIND
from agent.migrations import upgrade


@pytest.mark.parametrize(
    ("fields", "turn_ms"), [({}, 4000), ({"at_ms": 0}, 0), ({"turn_ms": 0}, 0), ({"turn_ms": 7}, 7)]
)
def test_report_without_a_working_time_counts_from_its_begin(fields, turn_ms):
    record = SimpleNamespace(kind=STEP_KIND, body={"began_ms": 1000, "at_ms": 5000} | fields)
    upgrade(record)
    assert record.body["turn_ms"] == turn_ms
