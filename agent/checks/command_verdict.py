"""Computes the state of a command check from the results of its hosts. No I/O."""

from collections.abc import Mapping, Sequence
from math import inf
from typing import NamedTuple

from agent.checks.own_commands import command_stamp
from agent.checks.probers import Absence, Host, Roster
from agent.checks.reports import FRESH_PERIODS, NAMED, CommandResult, Verdict
from agent.protocol.lists.checks import DOWN, PENDING, STATES, UNKNOWN, UP
from agent.spec.check_rules import every_ms, timeout_ms
from agent.spec.spec_file import CheckSpec
from discovery.wording import some_names

SILENCE_GRACE_S = 60.0
"""Added to the lifetime of a result, so that a failed host is declared dead before its result expires."""
NEW_RESULT_WAIT_S = 60.0
"""Longest wait for a returning host's next result. Afterwards its previous result counts again."""
TRANSIT_S = 1.0
"""Time by which a result may seem newer than it is, because its age doesn't include the time in transit."""


class HostState(NamedTuple):
    """The state of a command check on one online host. Times are monotonic."""

    host: Host
    state: str
    since_s: float
    detail: str = ""
    expires_s: float = inf
    result: CommandResult | None = None
    result_s: float = 0.0


def host_states(
    check: CheckSpec,
    roster: Roster,
    results: Mapping[str, tuple[CommandResult, float]],
    absences: Mapping[str, Absence],
    before: Sequence[HostState],
    now_s: float,
) -> list[HostState]:
    """Returns a command check's state on each online host, worst first. `before` is the previous return value."""
    stamp = command_stamp(check)
    lifetime_s = (FRESH_PERIODS * every_ms(check) + timeout_ms(check)) / 1000 + SILENCE_GRACE_S
    previous = {each.host.key: each for each in before}
    states = []
    for host in roster.runners(check.on):
        if not host.present:
            continue
        result, result_s = results.get(host.key, (None, 0.0))
        expires_s = result_s + lifetime_s
        absence = absences.get(host.key)
        if result is None or result.stamp != stamp or result.state not in STATES or now_s >= expires_s:
            states.append(_without_result(host, previous.get(host.key), lifetime_s, now_s))
        elif absence is not None and _awaits_new_result(result, result_s, absence, now_s):
            states.append(
                HostState(host, PENDING, absence.back_s, expires_s=absence.back_s + NEW_RESULT_WAIT_S)
            )
        else:
            since_s = result_s - result.since_ms / 1000
            states.append(HostState(host, result.state, since_s, result.detail, expires_s, result, result_s))
    return sorted(states, key=lambda each: (STATES.index(each.state), each.host.name))


def _awaits_new_result(result: CommandResult, result_s: float, absence: Absence, now_s: float) -> bool:
    """Returns True if a host has just returned, and its last result may no longer hold."""
    if not absence.back_s <= now_s < absence.back_s + NEW_RESULT_WAIT_S:
        return False
    if result.state == UP:
        return result_s < absence.left_s
    # A run that began during the absence may have failed for the same cause, such as a lost network.
    began_s = result_s - result.took_ms / 1000
    return began_s < absence.back_s + TRANSIT_S


def _without_result(host: Host, previous: HostState | None, lifetime_s: float, now_s: float) -> HostState:
    """Returns the state of a host that has no result: pending for `lifetime_s` if it is new or back, and then unknown."""
    if previous is None:
        return HostState(host, PENDING, now_s, expires_s=now_s + lifetime_s)
    if previous.state == PENDING and now_s < previous.expires_s:
        return previous
    since_s = previous.since_s if previous.state == UNKNOWN else now_s
    return HostState(host, UNKNOWN, since_s, "no recent result")


def command_verdict(check: CheckSpec, roster: Roster, states: Sequence[HostState]) -> Verdict:
    """Returns a command check's overall state: the worst of the online hosts' `states`.

    Offline hosts are named in the reason but don't affect the state, because the `host down` alert reports them.
    """
    runners = roster.runners(check.on)
    if not runners:
        if roster.matches_only_read_only(check.on):
            names = sorted(host.name for host in roster.matching(check.on) if host.is_read_only)
            return Verdict(
                UNKNOWN, f"it selects only read-only hosts, which run no commands: {some_names(names, NAMED)}"
            )
        if roster.matching(check.on):
            return Verdict(
                UNKNOWN, f"no host that matches {check.on} may run commands; that needs max_role admin"
            )
        return Verdict(UNKNOWN, f"no host matches {check.on}")
    parts = _host_details(states)
    offline = sorted(host.name for host in runners if not host.present)
    if offline:
        parts.append(f"offline: {some_names(offline, NAMED)}")
    failing = tuple(each.host.key for each in states if each.state == DOWN)
    return Verdict(states[0].state if states else UNKNOWN, "; ".join(parts), failing)


def _host_details(states: Sequence[HostState]) -> list[str]:
    """Returns `host: detail` for the first few unhealthy hosts, or for the healthy hosts if none is unhealthy."""
    unhealthy = [each for each in states if each.state != UP]
    described = [each for each in unhealthy or states if each.detail]
    parts = [f"{each.host.name}: {each.detail}" for each in described[:NAMED]]
    if len(described) > NAMED:
        parts.append(f"and {len(described) - NAMED} more")
    return parts


def unrecovered_hosts(known: Sequence[str], runners: Sequence[str], states: Sequence[HostState]) -> list[str]:
    """Returns the ids of the hosts on which a command check has failed and not been up since.

    `known` is the previous return value, so a failing host stays listed while it is offline. Hosts that are no longer
    among the `runners` of the command are dropped.
    """
    failing = {each.host.key for each in states if each.state not in (UP, PENDING)}
    recovered = {each.host.key for each in states if each.state == UP}
    return sorted(failing.union(known).intersection(runners) - recovered)
