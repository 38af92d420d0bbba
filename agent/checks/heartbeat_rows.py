"""Adds a heartbeat's last failure, and the host that receives its pings, to its row in `qd checks`. No I/O."""

from collections.abc import Callable

from msgspec.structs import replace

from agent.checks.aggregator import Aggregator
from agent.checks.check_status import CheckStatus, Now
from agent.checks.pauses import pause_at
from agent.checks.probers import Host
from agent.checks.reports import FailedRun
from agent.protocol.lists.checks import LastFailure, ListedCheck, PingHost
from agent.spec.spec_file import CheckSpec
from discovery.time_units import HOUR_MS

FAILURE_SHOWN_MS = 12 * HOUR_MS


def recent_failure(aggregator: Aggregator, check: CheckSpec, now: Now) -> tuple[Host, FailedRun] | None:
    """Returns a heartbeat's latest failed run with the reporting host, unless the run is old or ended in a pause."""
    if not check.enabled:
        return None
    # Resuming a disabled check restarts its schedule. Earlier failures were not to be reported.
    resumed_ms = max(aggregator.statuses[check.name].history.moves.values(), default=0)
    # With a token, `runs_of` has only the latest ping's host, but another host may have received the failure.
    runs_by_host = aggregator.runs.get(check.name, {}) if check.token else aggregator.runs_of(check)
    failures = []
    for key, runs in runs_by_host.items():
        host = aggregator.roster.hosts.get(key)
        run = runs.failure
        if host is None or run is None or abs(now.ms - run.ended_at_ms) > FAILURE_SHOWN_MS:
            continue
        if run.ended_at_ms >= resumed_ms and not pause_at(check, run.ended_at_ms).is_on:
            failures.append((host, run))
    return max(failures, key=lambda failure: failure[1].ended_at_ms, default=None)


def with_failure(row: ListedCheck, check: CheckSpec, host: Host, run: FailedRun) -> ListedCheck:
    # The host that receives a ping doesn't run the job.
    reason = run.detail if check.token else f"on {host.name}: {run.detail}"
    failure = LastFailure(run.ended_at_ms, reason, host.name, host.key)
    return replace(row, last_failure=failure, failure_lines=list(run.lines))


def with_ping_host(
    row: ListedCheck,
    aggregator: Aggregator,
    status: CheckStatus,
    is_absent: Callable[[str, CheckStatus], bool],
) -> ListedCheck:
    """Adds `ping_host` to a heartbeat's row: the host that received the job's last report over HTTP."""
    key = next(iter(aggregator.runs_of(status.check)), "")
    host = aggregator.roster.hosts.get(key)
    if host is None:
        return row
    is_late = bool(status.verdict.ping_host)
    absent = not host.present or (is_late and is_absent(key, status))
    planned = not host.present and (host.planned or host.may_stay_off)
    return replace(row, ping_host=PingHost(host.name, key, absent, planned))
