"""Computes a heartbeat's state from the job runs that hosts have reported. No I/O."""

from collections.abc import Container, Mapping
from functools import lru_cache
from typing import NamedTuple

from agent.checks.reports import Runs, Verdict
from agent.protocol.lists.checks import DOWN, PENDING, UNKNOWN, UP
from agent.spec.check_rules import grace_ms, period_ms
from agent.spec.schedule import check_timezone, local_text, next_time
from agent.spec.spec_file import CheckSpec
from agent.system.home.host_home import GROUP
from discovery.time_units import HOUR_MS, MINUTE_MS
from discovery.wording import counted, some_names

ZONE_OFFSETS_MS = range(-12 * HOUR_MS, 14 * HOUR_MS + 1, 30 * MINUTE_MS)
"""The UTC offsets of the world's time zones, in steps of half an hour."""
NEVER_MS = 2**53
REASONS_MAX = 3
EARLY_MIN_MS = 5_000
EARLY_MAX_MS = MINUTE_MS
"""Bounds of the time by which a run may precede its schedule, because the job's clock is ahead."""
WORST_FIRST = (DOWN, UNKNOWN, PENDING, UP)
NEVER_REPORTED = "no run was ever reported"
GROUP_HINT = f"if the job doesn't run as root, its user has to be in the group {GROUP}"


class HeartbeatHistory(NamedTuple):
    """The fields of a heartbeat's history that are needed to compute its current state."""

    known_ms: int
    """Unix time at which the heartbeat was added to the spec."""
    moved_ms: int = 0
    """Unix time at which the heartbeat's schedule or hosts were last edited; 0 if never."""
    was_down: bool = False
    expected: Mapping[str, int] = {}
    """The Unix time from which the next run is awaited, for each host that runs the job alongside another."""
    failed: Container[str] = ()
    """Ids of the `expected` hosts on which the heartbeat was down."""


class _HostVerdict(NamedTuple):
    """A heartbeat's state on one host, and the Unix time until which that state holds without a new report."""

    state: str
    reason: str
    until_ms: int = NEVER_MS


def evaluate_heartbeat(
    check: CheckSpec,
    runs: Mapping[str, Runs],
    names: Mapping[str, str],
    required: Mapping[str, int],
    past: HeartbeatHistory,
    now_ms: int,
) -> Verdict:
    """Returns a heartbeat's state, which is the worst state among the hosts that must report it.

    All mappings are keyed by host id. `required` has the Unix time from which each host must report. If it is empty, the
    latest run on any host decides, together with the hosts in `past.expected`."""
    # The host id "" is a placeholder for a heartbeat that no host has reported yet.
    latest_host = max(sorted(runs), key=lambda host: _recency(runs[host]), default="")
    verdicts = _evaluate_hosts(check, runs, required, latest_host, past, now_ms)

    state = min((each.state for each in verdicts.values()), key=WORST_FIRST.index)
    worst = {host: each.reason for host, each in verdicts.items() if each.state == state}
    next_change_ms = min(each.until_ms for each in verdicts.values())
    # None means that the state doesn't expire with time.
    until_ms = next_change_ms if next_change_ms < NEVER_MS else None
    if check.token:
        # A heartbeat with a token is reported over HTTP. The receiving host doesn't run the job, so no host is named.
        # A token excludes the `on` selector, so `required` is empty and `latest_host` has the only verdict.
        is_late = state == DOWN and runs.get(latest_host, Runs()).ok
        return Verdict(state, worst[latest_host], (), until_ms, ping_host=latest_host if is_late else "")
    reason = _reason(worst, names)
    if NEVER_REPORTED in worst.values():
        # The hint names the Unix group that a non-root user needs in order to report.
        reason += f"; {GROUP_HINT}"
    reporting_hosts = required or runs
    hosts = worst if state == DOWN else reporting_hosts
    return Verdict(state, reason, tuple(filter(None, hosts)), until_ms)


def _evaluate_hosts(
    check: CheckSpec,
    runs: Mapping[str, Runs],
    required: Mapping[str, int],
    latest_host: str,
    past: HeartbeatHistory,
    now_ms: int,
) -> dict[str, _HostVerdict]:
    """Returns a heartbeat's state on each host that must report it, by host id.

    `required` maps these hosts to the Unix time from which they must report. If it is empty, the expected hosts and
    `latest_host`, which has the most recent run, are evaluated.
    """
    latest_zone = runs[latest_host].timezone if runs else ""
    deciding_hosts = required or dict.fromkeys((latest_host, *past.expected), 0)
    verdicts = {}
    for host, from_ms in sorted(deciding_hosts.items()):
        host_runs = runs.get(host, Runs())
        zone = _schedule_zone(check, host_runs.timezone or latest_zone)
        # `known_ms` is when the heartbeat was added to the spec. A host that became required later counts from
        # `from_ms` instead; 0 changes nothing.
        host_past = past._replace(known_ms=max(past.known_ms, from_ms))
        if host in past.expected:
            moved_ms = max(past.moved_ms, past.expected[host])
            host_past = host_past._replace(moved_ms=moved_ms, was_down=host in past.failed)
        verdicts[host] = _evaluate_host(check, host_runs, zone, host_past, now_ms)
    return verdicts


def _schedule_zone(check: CheckSpec, reported_zone: str) -> str:
    """Returns the time zone in which a heartbeat's schedule is interpreted; empty if not known yet."""
    if check.timezone:
        return check.timezone
    if check.token:
        return "UTC"  # a report over HTTP doesn't include the job's time zone
    return _known_zone(reported_zone)


def _recency(runs: Runs) -> tuple[int, bool, int]:
    """Returns a sort key for finding the most recent run of a heartbeat's job.

    The end time comes first, because a run that has only started must not resolve an alert. At equal end times, a
    failed run counts as more recent.
    """
    return runs.ended_at_ms or 0, not runs.ok, runs.started_at_ms or 0


def _evaluate_host(
    check: CheckSpec, runs: Runs, zone: str, past: HeartbeatHistory, now_ms: int
) -> _HostVerdict:
    """Returns a heartbeat's state on one host: down if the latest run failed, or if a successful run is overdue."""
    if runs.ended_at_ms is not None and not runs.ok:
        return _HostVerdict(DOWN, runs.detail or "the last run has failed")
    # The deadline counts from the last success, or from when the check was added or edited.
    good_ms = _last_success_ms(check, runs, zone)
    from_ms = max(past.moved_ms, past.known_ms if good_ms is None else good_ms)
    due_ms = _due_on_host_ms(check, runs, zone, from_ms, was_down=past.was_down)
    late_ms = due_ms + grace_ms(check)
    if now_ms >= late_ms:
        return _HostVerdict(DOWN, _overdue_reason(runs, zone))

    if good_ms is not None:
        if past.was_down and from_ms > good_ms and now_ms >= _due_ms(check, zone, good_ms) + grace_ms(check):
            # Only an edit of the check has moved the deadline, which is no recovery.
            return _HostVerdict(PENDING, "no run since the check was changed", late_ms)
        return _HostVerdict(UP, _not_ended(runs.unended_ms, zone), late_ms)

    # The job has never completed, and isn't overdue yet.
    if _is_running(runs):
        return _HostVerdict(PENDING, _not_ended(runs.started_at_ms, zone), late_ms)
    period_ends_ms = min(late_ms, from_ms + _period_after(check, zone, due_ms))
    if now_ms < period_ends_ms:
        return _HostVerdict(PENDING, "no report yet", period_ends_ms)
    return _HostVerdict(UNKNOWN, "no report yet, still within the grace period", late_ms)


def _due_on_host_ms(check: CheckSpec, runs: Runs, zone: str, after_ms: int, *, was_down: bool) -> int:
    """Returns when a host's job is next due, allowing for cron's use of a system clock that may be wrong or have jumped."""
    due_ms = _due_ms(check, zone, after_ms + runs.run_error_ms) - runs.run_error_ms
    is_rescheduled = runs.clock_error_ms != runs.run_error_ms and period_ms(check) is None
    if not is_rescheduled or was_down or due_ms >= NEVER_MS:
        return due_ms
    # The deadline has moved with the step, and may now lie between two of cron's runs.
    return _due_ms(check, zone, due_ms + runs.clock_error_ms - EARLY_MIN_MS) - runs.clock_error_ms


def _last_success_ms(check: CheckSpec, runs: Runs, zone: str) -> int | None:
    """Returns the time at which a heartbeat's job counts as having last succeeded; None if it never has.

    This is normally the end of the last successful run. If that run started and ended just before a scheduled time, the
    scheduled time is returned instead, so that the slightly early run isn't reported as missed.
    """
    if runs.good_at_ms is None or period_ms(check) is not None or runs.run_error_ms:
        return runs.good_at_ms
    due_ms = _due_ms(check, zone, runs.good_at_ms)
    gap_ms = _period_after(check, zone, due_ms)
    # A second per minute of the schedule's period, and never so much that a slow run counts as the next one.
    tolerance_ms = min(max(gap_ms // 60, EARLY_MIN_MS), EARLY_MAX_MS, gap_ms // 3)
    started_ms = runs.good_at_ms - (runs.took_ms or 0)
    return due_ms if due_ms - started_ms <= tolerance_ms else runs.good_at_ms


def next_period(check: CheckSpec, runs: Runs, after_ms: int) -> tuple[int, int]:
    """Returns (Unix time of the job's next scheduled run after `after_ms`, ms from that run to the following one)."""
    zone = _schedule_zone(check, runs.timezone)
    due_ms = _due_ms(check, zone, after_ms)
    return due_ms, _period_after(check, zone, due_ms)


def next_ping_deadline_ms(check: CheckSpec, after_ms: int) -> int:
    """Returns the Unix time by which a working job has sent its first ping after `after_ms`."""
    return _due_ms(check, _schedule_zone(check, ""), after_ms) + grace_ms(check)


def _is_running(runs: Runs) -> bool:
    return runs.started_at_ms is not None and runs.started_at_ms > (runs.ended_at_ms or 0)


def _overdue_reason(runs: Runs, zone: str) -> str:
    if _is_running(runs):
        return _not_ended(runs.started_at_ms, zone)
    if runs.good_at_ms is None:
        return NEVER_REPORTED
    return f"no run since {local_text(runs.good_at_ms, zone or 'UTC')}"


def _not_ended(started_at_ms: int | None, zone: str) -> str:
    if started_at_ms is None:
        return ""
    return f"the run of {local_text(started_at_ms, zone or 'UTC')} has not ended"


def _due_ms(check: CheckSpec, zone: str, after_ms: int) -> int:
    """Returns the Unix time at which a heartbeat's job is next due after `after_ms`."""
    period = period_ms(check)
    return _next_in_schedule(str(check.heartbeat), zone, after_ms) if period is None else after_ms + period


def _period_after(check: CheckSpec, zone: str, due_ms: int) -> int:
    """Returns the milliseconds between a job's scheduled run at `due_ms` and its next scheduled run."""
    period = period_ms(check)
    if period is not None:
        return period
    if due_ms >= NEVER_MS:
        return 0
    schedule = str(check.heartbeat)
    zone = zone or "UTC"
    first_ms = _next_in_schedule(schedule, zone, due_ms - 1)
    return first_ms if first_ms >= NEVER_MS else _next_in_schedule(schedule, zone, first_ms) - first_ms


@lru_cache(4096)
def _next_in_schedule(schedule: str, zone: str, after_ms: int) -> int:
    """Returns the schedule's next time after `after_ms`. If `zone` is unknown, returns the latest such time in any
    zone, because a wrong guess could fire a false alert."""
    if zone:
        return next_time(schedule, zone, after_ms) or NEVER_MS
    return max(
        (next_time(schedule, "UTC", after_ms + offset) or NEVER_MS) - offset for offset in ZONE_OFFSETS_MS
    )


@lru_cache(64)
def _known_zone(name: str) -> str:
    """Returns `name` if this host's time zone database has that zone, otherwise an empty string."""
    try:
        check_timezone(name)
    except ValueError:
        return ""
    return name


def _reason(reasons: Mapping[str, str], names: Mapping[str, str]) -> str:
    """Joins the hosts' reasons into one line, such as `on a, b: exit status 1`. Both mappings are keyed by host id."""
    hosts_by_reason: dict[str, list[str]] = {}
    for host, reason in reasons.items():
        if not reason:
            continue
        hosts = hosts_by_reason.setdefault(reason, [])
        if host:  # the id is empty if no host has ever reported
            hosts.append(names.get(host, host))
    groups = list(hosts_by_reason.items())
    parts = [
        f"on {some_names(hosts, REASONS_MAX)}: {reason}" if hosts else reason
        for reason, hosts in groups[:REASONS_MAX]
    ]
    omitted = sum(len(hosts) for _, hosts in groups[REASONS_MAX:])
    if omitted:
        parts.append(f"and on {counted(omitted, 'more host')}")
    return "; ".join(parts)
