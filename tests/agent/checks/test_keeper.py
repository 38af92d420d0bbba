"""Tests of what a keeper holds on to."""

from __future__ import annotations

import pytest

from agent.checks.check_rows import check_rows
from agent.checks.keeper import Keeper, Now
from agent.checks.probers import Host, Roster
from agent.checks.reports import Runs
from agent.core.lists.listing import Query
from agent.spec.spec_file import CheckSpec

NOW = Now(1000.0, 1_800_000_000_000)
STAYS, GOES = Host(id=1, name="stays"), Host(id=2, name="goes")


def ended(ago_ms: int, *, ok: bool) -> Runs:
    return Runs(ended_at_ms=NOW.ms - ago_ms, ok=ok, good_at_ms=NOW.ms - ago_ms if ok else None)


@pytest.mark.parametrize(("ok", "state"), [(True, "up"), (False, "down")])
def test_report_by_a_ping_url_outlives_the_host_that_took_it(ok: bool, state: str) -> None:
    keeper = Keeper()
    keeper.set_checks([CheckSpec(name="nas", heartbeat="1d", token="nas-ping")], NOW)
    keeper.put_runs("nas", STAYS.key, ended(2000, ok=not ok), first_hand=True)
    keeper.put_runs("nas", GOES.key, ended(1000, ok=ok), first_hand=True)
    keeper.roster = Roster([STAYS])
    keeper.prune()
    keeper.judge_due(NOW)
    (row,) = check_rows(keeper, Query(), lambda *_: False, NOW)
    assert (row.state, [result.node for result in row.results]) == (state, ["a forgotten host"])

    keeper.put_runs("nas", STAYS.key, ended(0, ok=True), first_hand=True)
    keeper.prune()
    assert list(keeper.runs["nas"]) == [STAYS.key]
