"""Adds the hosts of a command check, and their results, to its row in `qd checks`. No I/O."""

from collections.abc import Callable

from msgspec.structs import replace

from agent.checks.check_status import CheckStatus, Now
from agent.checks.command_verdict import HostState
from agent.checks.probers import Host, Roster
from agent.protocol.lists.checks import DOWN, UNKNOWN, CheckHost, HostResult, ListedCheck
from agent.spec.check_rules import FAILURES, every_ms


def with_command_results(
    row: ListedCheck,
    status: CheckStatus,
    roster: Roster,
    is_absent: Callable[[str, CheckStatus], bool],
    now: Now,
) -> ListedCheck:
    """Adds to a command check's row the hosts that must run the command, and their results.

    Online hosts are listed first, from the worst state to the best. `is_absent(host_id, status)` returns True if a host
    is unresponsive or has only just come back online.
    """
    online_states = status.host_states
    hosts = [
        CheckHost(each.host.name, each.host.key, each.state == DOWN and is_absent(each.host.key, status))
        for each in online_states
    ]
    offline = [host for host in roster.runners(status.check.on) if not host.present]
    away = [CheckHost(host.name, host.key, absent=True) for host in offline]
    are_all_offline_as_expected = not online_states and bool(offline) and all(map(_may_be_offline, offline))
    has_offline_failure = any(host.key in status.history.failed for host in offline)
    return replace(
        row,
        hosts=hosts + away,
        # `away` is set only if no host can run the command now.
        away=[] if online_states else away,
        results=_host_results(status, now),
        # `lost` means that the check has unexpectedly stopped being monitored.
        lost=row.state == UNKNOWN and not are_all_offline_as_expected,
        every_ms=every_ms(status.check),
        failures=status.check.failures or FAILURES,
        # `in_doubt` keeps the alert open: a failing host that went offline hasn't recovered.
        in_doubt=row.state != DOWN and has_offline_failure,
    )


def _host_results(status: CheckStatus, now: Now) -> list[HostResult]:
    """Returns the result of each host that has details to show, sorted by host name."""
    results = [_host_result(each, now) for each in status.host_states if each.detail]
    return sorted(results, key=lambda result: result.node)


def _may_be_offline(host: Host) -> bool:
    return host.planned or host.may_stay_off or not host.is_server


def _host_result(state: HostState, now: Now) -> HostResult:
    listed = HostResult(
        node=state.host.name,
        node_id=state.host.key,
        ok=False,
        detail=state.detail,
        state=state.state,
        since_ms=round((now.s - state.since_s) * 1000),
    )
    if state.result is None:
        return listed
    age_ms = round((now.s - state.result_s) * 1000)
    return replace(listed, ok=state.result.ok, took_ms=state.result.took_ms, age_ms=age_ms)
