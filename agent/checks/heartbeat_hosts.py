"""Decides which hosts must each report a heartbeat that has no `on` selector. No I/O.

Hosts that have reported in the same three periods in a row each run the job. A job that moves overlaps for less time.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from agent.checks.heartbeat_verdict import next_period
from agent.checks.history import History
from agent.checks.reports import Runs
from agent.spec.check_rules import grace_ms
from agent.spec.spec_file import CheckSpec


def with_streak(check: CheckSpec, before: Runs, runs: Runs) -> Runs:
    """Returns `runs` with `streak_ms` set: the time since which the job has run without missing a scheduled run.

    `runs` has a newly completed run, and `before` is the previous state.
    """
    due_ms, period_ms = next_period(check, before, _started_ms(before))
    continues = before.streak_ms is not None and _started_ms(runs) < due_ms + period_ms // 2
    return replace(runs, streak_ms=before.streak_ms if continues else _started_ms(runs))


def expected_hosts(history: History) -> dict[str, int]:
    """Returns the hosts that must each report a heartbeat, as {host id: Unix time from which its next run is awaited}."""
    return {key: ms for key, ms in history.expected.items() if ms > history.released.get(key, 0)}


def update_expected(
    check: CheckSpec,
    history: History,
    runs: Mapping[str, Runs],
    online_ms: Mapping[str, int],
    acked_ms: int | None,
    now_ms: int,
) -> None:
    """Updates, in a heartbeat's history, which hosts must each report the job. Mappings are keyed by host id.

    `runs` omits hosts that were removed from the mesh. `online_ms` has the time at which each host came back online, or
    the current time if it is offline. `acked_ms` is when the heartbeat's firing alert was acknowledged.
    """
    expected = expected_hosts(history)
    for key in runs.keys() - expected.keys():
        if _runs_alongside_another(check, key, runs, history.released.get(key, 0)):
            expected[key] = _started_ms(runs[key])
    # A returning host gets a new period, but an absence doesn't end an earlier failure.
    for key in (expected.keys() & online_ms.keys()).difference(history.failed):
        expected[key] = max(expected[key], online_ms[key])
    history.expected |= expected

    kept = expected.keys() & runs.keys()
    if acked_ms is not None:
        kept -= {key for key in kept if _has_stopped(check, runs[key], expected[key], acked_ms, now_ms)}
    # A job that is left on one host may move again.
    released = expected.keys() - kept if len(kept) > 1 else expected.keys()
    history.released |= {key: max(expected[key], now_ms) for key in released}


def _runs_alongside_another(check: CheckSpec, host: str, runs: Mapping[str, Runs], from_ms: int) -> bool:
    own = runs[host]
    for key, other in runs.items():
        if key == host or own.streak_ms is None or other.streak_ms is None:
            continue
        second_ms, _ = next_period(check, own, max(own.streak_ms, other.streak_ms, from_ms))
        third_ms, period_ms = next_period(check, own, second_ms)
        # The margin allows for hosts that don't start the job at the same moment.
        if min(_started_ms(own), _started_ms(other)) >= third_ms - period_ms // 4:
            return True
    return False


def _has_stopped(check: CheckSpec, runs: Runs, from_ms: int, acked_ms: int, now_ms: int) -> bool:
    """Returns True if a host has stopped reporting a heartbeat, and the acknowledgement at `acked_ms` covers that."""
    due_ms, _ = next_period(check, runs, max(from_ms, runs.ended_at_ms or 0))
    late_ms = due_ms + grace_ms(check)
    return late_ms <= (acked_ms if runs.ok else now_ms)


def _started_ms(runs: Runs) -> int:
    """Returns the start of the latest completed run."""
    return max(0, (runs.ended_at_ms or 0) - (runs.took_ms or 0))
