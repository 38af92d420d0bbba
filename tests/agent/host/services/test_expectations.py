"""Compares the model of expected services with a plain reading of the manual, for any history of one service."""

from hypothesis import given
from hypothesis import strategies as st

from agent.host.services.expectations import Boot, Expectations, Observation

MINUTE_MS = 60_000
BOOT = Boot("boot", 1000 * MINUTE_MS)
RUNS = st.tuples(
    st.sampled_from([0, 9, 10]),
    st.sampled_from(["ended", "stranded", "stopped", "noted", "released"]),
    st.sampled_from([0, 4, 5, 59, 60]),
    st.booleans(),
)
"""Minutes of a run, how it ends, minutes until the next start, and whether the agent restarts meanwhile."""


@given(st.lists(RUNS, max_size=8))
def test_service_is_missing_only_if_it_was_expected_and_nobody_stopped_it(runs):
    stored = [{}]
    model = Expectations({}, stored.append)
    is_expected = False
    for run_minutes, status, down_minutes, restarts_agent in runs:
        assert model.update("host", BOOT, {"app": Observation("running", run_minutes * MINUTE_MS)}) == {}
        if restarts_agent:
            model = Expectations(stored[-1], stored.append)
        reason = "" if status == "stopped" else "a reason"
        end = Observation(status, reason=reason, down_ms=down_minutes * MINUTE_MS)
        verdict = model.update("host", BOOT, {"app": end}).get("app")

        is_expected = is_expected or run_minutes >= 10
        is_outage = status == "ended" or (status == "stranded" and down_minutes >= 5)
        assert (verdict is not None and verdict.is_missing) == (is_expected and is_outage)
        if status == "released" or (status in ("stopped", "noted") and down_minutes >= 60):
            is_expected = False
