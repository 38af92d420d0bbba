"""Tests of what an aggregator holds on to."""

import pytest
from msgspec.structs import replace

from agent.checks.aggregator import Aggregator
from agent.checks.check_rows import check_rows
from agent.checks.check_status import Now
from agent.checks.probers import Host, Roster
from agent.checks.reports import Runs
from agent.protocol.lists.checks import check_problems
from agent.protocol.lists.listing import Query
from agent.protocol.lists.problem import Rank
from agent.spec.spec_file import CheckSpec

NOW = Now(1000.0, 1_800_000_000_000)
STAYS, GOES = Host(id=1, name="stays"), Host(id=2, name="goes")


def ended(ago_ms: int, *, ok: bool) -> Runs:
    return Runs(ended_at_ms=NOW.ms - ago_ms, ok=ok, good_at_ms=NOW.ms - ago_ms if ok else None)


@pytest.mark.parametrize(("ok", "state"), [(True, "up"), (False, "down")])
def test_report_by_a_ping_url_outlives_the_host_that_took_it(ok: bool, state: str) -> None:
    aggregator = Aggregator()
    aggregator.set_checks([CheckSpec(name="nas", heartbeat="1d", token="nas-ping")], NOW)
    aggregator.put_runs("nas", STAYS.key, ended(2000, ok=not ok), first_hand=True)
    aggregator.put_runs("nas", GOES.key, ended(1000, ok=ok), first_hand=True)
    aggregator.roster = Roster([STAYS])
    aggregator.prune()
    aggregator.evaluate_due(NOW)
    (row,) = check_rows(aggregator, Query(), lambda *_: False, NOW)
    assert (row.state, [result.node for result in row.results]) == (state, ["a forgotten host"])

    aggregator.put_runs("nas", STAYS.key, ended(0, ok=True), first_hand=True)
    aggregator.prune()
    assert list(aggregator.runs["nas"]) == [STAYS.key]


def test_late_heartbeat_names_the_away_host_that_took_its_reports() -> None:
    aggregator, before = Aggregator(), NOW._replace(ms=NOW.ms - 600_000)
    aggregator.set_checks([CheckSpec(name="nas", heartbeat="1m", grace="1m", token="nas-ping")], before)
    aggregator.put_runs("nas", GOES.key, ended(300_000, ok=True), first_hand=True)
    aggregator.roster = Roster([STAYS, replace(GOES, present=False)])
    aggregator.evaluate_due(NOW)
    verdict = aggregator.statuses["nas"].verdict
    assert verdict.state == "down" and verdict.reason.endswith("; goes, which receives its pings, is offline")


def test_job_that_has_never_reported_is_a_note() -> None:
    aggregator = Aggregator()
    aggregator.set_checks([CheckSpec(name="nas", heartbeat="30d", token="nas-ping")], NOW)
    aggregator.evaluate_due(NOW)
    ((trouble,),) = map(check_problems, check_rows(aggregator, Query(), lambda *_: False, NOW))
    assert (trouble.rank, trouble.text) == (Rank.NOTE, "nas is pending: no report yet")
