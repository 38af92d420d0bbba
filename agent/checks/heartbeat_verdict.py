"""Judges a heartbeat by the runs that hosts have reported. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from agent.checks.reports import Runs, Verdict
from agent.core.lists.checks import DOWN, PENDING, UP
from agent.core.spec.check_rules import grace_ms, period_ms
from agent.core.spec.schedule import next_time
from agent.core.spec.spec_file import CheckSpec


def judge_heartbeat(
    check: CheckSpec,
    runs: Mapping[str, Runs],
    names: Mapping[str, str],
    required: Collection[str],
    known_ms: int,
    now_ms: int,
) -> Verdict:
    """Returns the verdict. `runs` and `names` are by node id. Each host in `required` has to report; without any, the last
    run of any host counts. `known_ms`: time since which the mesh has the check."""
    last = max(runs, key=lambda host: runs[host].ended_at_ms or 0, default="")
    timezone = check.timezone or runs.get(last, Runs()).timezone or "UTC"
    faults, deadlines = {}, []
    for host in required or [last]:
        own, where = runs.get(host, Runs()), f" on {names[host]}" if host else ""
        from_ms, period = own.good_at_ms or known_ms, period_ms(check)
        due_ms = next_time(str(check.heartbeat), timezone, from_ms) if period is None else from_ms + period
        if own.ended_at_ms is not None and not own.ok:
            faults[host] = f"failed{where}: {own.detail}"
        elif due_ms is not None and now_ms >= due_ms + grace_ms(check):
            faults[host] = f"no good run in time{where}"
        elif due_ms is not None:
            deadlines.append(due_ms + grace_ms(check))
    if faults:
        return Verdict(DOWN, "; ".join(faults.values()), tuple(filter(None, faults)))
    has_run = any(each.good_at_ms is not None for each in runs.values())
    return Verdict(UP if has_run else PENDING, "", tuple(required or runs), min(deadlines, default=None))
