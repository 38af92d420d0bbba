"""Computes the state of a URL check from the results of the probing hosts. No I/O."""

from collections import Counter
from collections.abc import Container, Iterable, Sequence

from agent.checks.check_status import WAITING, CheckStatus, Now, TimedResult, median
from agent.checks.history import CONCLUSIVE_STATES
from agent.checks.probers import Roster, Target
from agent.checks.reports import FRESH_PERIODS, NAMED, Probed, Verdict
from agent.protocol.lists.checks import DOWN, PARTIAL, PENDING, UNKNOWN, UP
from agent.spec.check_rules import FAILURES
from agent.spec.secret_rights import may_use_secrets
from discovery.wording import some_names

type NamedResult = tuple[str, Probed]
"""The name of a probing host, and that host's result."""


def evaluate_probes(
    status: CheckStatus,
    target: Target,
    roster: Roster,
    results: Iterable[TimedResult],
    settled_s: float,
    now: Now,
) -> Verdict:
    """Returns the state of a URL check from each host's latest probe result, and updates `status`.

    Until the monotonic time `settled_s`, reports may still be missing.
    """
    max_age_s = FRESH_PERIODS * target.every_s
    fresh = [
        timed
        for timed in results
        if timed.result.stamp == target.stamp
        and now.s < timed.at_s + max_age_s
        and timed.host in roster.hosts
    ]
    status.results, is_complete = _select_results(status, target, fresh)
    for timed in status.results:
        status.due_s = min(status.due_s, timed.at_s + max_age_s)  # when this result expires
    _update_metrics(status)
    _update_reachability(status, roster, now)

    has_all_reports = is_complete and status.is_planned
    if now.s < settled_s and not has_all_reports:
        # A subset of the results could fire or resolve an alert by mistake.
        if status.verdict.state in CONCLUSIVE_STATES:
            return status.verdict
        # An empty `history.state` means that no state has been recorded for the check yet.
        return Verdict(UNKNOWN, WAITING) if status.history.state else Verdict(PENDING)

    if status.results:
        verdict = _evaluate_fresh(status, roster, target)
    else:
        verdict = _without_results(status, roster, max_age_s, now)
    _follow_outage(status, roster, target, verdict.state)
    # Hosts that saw the check fail and have sent no new result leave a recovery unconfirmed.
    if status.awaited:
        names = some_names(sorted(roster.hosts[key].name for key in status.awaited))
        parts = verdict.reason, f"no new result from {names}, where it last failed"
        verdict = verdict._replace(reason="; ".join(filter(None, parts)))
    return verdict._replace(hosts=verdict.hosts or status.owners)


def _evaluate_fresh(status: CheckStatus, roster: Roster, target: Target) -> Verdict:
    """Returns the state of a URL check that has fresh results, and records which hosts have reached the target."""
    hosts = roster.hosts
    history = status.history
    results = [(hosts[timed.host].name, timed.result) for timed in status.results]
    if target.is_per_host:
        failing = {timed.host for timed in status.results if timed.result.counts and timed.result.is_failing}
        return evaluate_each_host(results)._replace(hosts=tuple(sorted(failing.intersection(status.owners))))
    history.reached |= status.good_hosts
    return evaluate_results(
        results,
        # `history.failed` has the hosts that saw the current outage, and is cleared once recovery is confirmed.
        was_down=history.state == DOWN or bool(history.failed),
        by_name=target.is_name and not target.endpoint.is_dns_query,
        never_reached={
            hosts[timed.host].name for timed in status.results if timed.host not in history.reached
        },
    )


def _select_results(
    status: CheckStatus, target: Target, fresh: list[TimedResult]
) -> tuple[list[TimedResult], bool]:
    """Returns the probe results that decide a check's state, and True if every chosen host has sent a result."""
    chosen = [timed for timed in fresh if timed.host in status.probers]
    is_complete = len(chosen) == len(status.probers)
    is_warming_up = any(timed.result.is_first for timed in chosen)
    if chosen and (target.is_per_host or (is_complete and not is_warming_up)):
        return chosen, is_complete
    # During a handover the previous probers still count, so that the state doesn't flap.
    return fresh, is_complete


def _update_reachability(status: CheckStatus, roster: Roster, now: Now) -> None:
    """Records whether a failing target still responds or refuses connections, and since when."""
    answers = [
        timed.result.answer
        for timed in status.results
        if timed.result.counts and roster.hosts[timed.host].present
    ]
    answer = min(filter(None, answers), default="")  # ANSWERED sorts before REFUSED
    if answer != status.answer:
        status.answer = answer
        status.answer_s = now.s


def _follow_outage(status: CheckStatus, roster: Roster, target: Target, state: str) -> None:
    """Tracks in `history.failed` the hosts whose probes failed in a check's outage, until recovery is confirmed."""
    history = status.history
    status.awaited = _awaited(status, roster, target, state) if state in (UP, PARTIAL) else ()
    if state == DOWN:
        failing = {timed.host for timed in status.results if timed.result.is_failing}
        history.failed = sorted(failing.union(history.failed) - status.good_hosts)
    elif state in CONCLUSIVE_STATES and not status.awaited:
        history.failed = []


def _awaited(status: CheckStatus, roster: Roster, target: Target, state: str) -> tuple[str, ...]:
    """Returns the ids of the hosts whose next probe result is needed to confirm that a check has recovered.

    These are the hosts whose probes failed during the outage, and that are now offline or have yet to report.
    Without this rule, a check would recover just because its failing probes have stopped.
    """
    hosts = roster.hosts
    failed = status.history.failed
    succeeding = status.good_hosts
    if target.is_per_host:
        failed = [key for key in failed if key in status.owners and key not in succeeding]
    elif not succeeding.isdisjoint(failed):
        return ()  # a host that saw the outage now succeeds
    if state == UP and len(succeeding) >= target.max_probers:
        return ()  # a full set of other hosts succeeds
    # A provisional result (`is_first`), such as that of a host's first probe, doesn't count.
    reported_hosts = {timed.host for timed in status.results if not timed.result.is_first}

    def is_missing(key: str) -> bool:
        if not hosts[key].present:
            return True
        # Until the probing hosts are chosen (`is_planned`), any host may turn out to be one.
        may_be_prober = key in status.probers or not status.is_planned
        return may_be_prober and key not in reported_hosts

    return tuple(key for key in failed if key in hosts and is_missing(key))


def _without_results(status: CheckStatus, roster: Roster, fresh_s: float, now: Now) -> Verdict:
    """Returns the state of a URL check that has no recent results: pending while the first are expected, else
    unknown."""
    has_probers = bool(status.probers) or not status.is_planned
    if has_probers and status.verdict.state == PENDING and now.s < status.since_s + fresh_s:
        status.due_s = min(status.due_s, status.since_s + fresh_s)
        return Verdict(PENDING)
    if has_probers:
        return Verdict(UNKNOWN, "no host has a fresh result")
    on = status.check.on.strip()
    if not all(may_use_secrets(status.check, host) for host in roster.pool(status.check.on)):
        return Verdict(UNKNOWN, "no host that can probe it may hold its secrets; name one in `on`")
    if not on and roster.pool():
        return Verdict(UNKNOWN, "the hosts that can reach it are offline")
    if on:
        return Verdict(UNKNOWN, f"no host that matches {on} is available to probe it")
    return Verdict(UNKNOWN, "no host is available to probe it")


def _update_metrics(status: CheckStatus) -> None:
    """Updates a check's response time, last success and certificate from its current probe results."""
    successes = [timed for timed in status.results if not timed.result.failures]
    status.took_ms = median([timed.result.took_ms for timed in successes])
    if successes and status.verdict.state != DOWN:
        status.up_s = max(timed.at_s for timed in successes)
    certificates = [
        timed.result.certificate for timed in status.results if timed.result.certificate is not None
    ]
    if certificates:
        status.history.certificate = min(certificates)
    elif successes:
        status.history.certificate = None  # only a success shows that the target no longer uses TLS


def evaluate_results(
    results: Sequence[NamedResult],
    *,
    was_down: bool = False,
    by_name: bool = False,
    never_reached: Container[str] = (),
) -> Verdict:
    """Returns a URL check's state: down if it fails from most hosts, partial if from some, and up if from none.

    `by_name`: the target is a hostname, which may resolve differently on each host.
    `never_reached` names the hosts that have never probed the target successfully. They don't make it partial."""
    counted = [(host, result) for host, result in results if result.counts]
    if not counted:
        return Verdict(UNKNOWN, _why_unknown(results))
    if all(result.is_first for _, result in counted):
        return Verdict(PENDING, _early_failures(counted))
    if was_down:
        # A new prober whose failures are still below the threshold must not vote for a recovery.
        counted = [(host, result) for host, result in counted if not (result.is_first and result.failures)]
    verdict = _verdict_by_vote(counted, by_name=by_name)
    failing = [(host, result) for host, result in counted if result.is_failing]
    if verdict.state == PARTIAL and all(host in never_reached for host, _ in failing):
        return Verdict(UP, f"never reached {verdict.reason.removeprefix('only ')}")
    return verdict


def evaluate_each_host(results: Sequence[NamedResult]) -> Verdict:
    """Returns the state of a check whose target differs from host to host. It is down if it fails on any host."""
    failing = [(host, result) for host, result in results if result.counts and result.is_failing]
    if failing:
        return Verdict(DOWN, f"down from {_names(failing)}: {_details(failing)}")
    unable = [(host, result) for host, result in results if not result.counts]
    return evaluate_results(unable or results)


def _verdict_by_vote(counted: list[NamedResult], *, by_name: bool) -> Verdict:
    """Returns a check's state by majority vote: up if no probing host reports failure, and down if most do.

    `_minority_verdict` decides the cases in between. `by_name` is True if the target is a hostname.
    """
    failing = [(host, result) for host, result in counted if result.is_failing]
    if not failing:
        return Verdict(UP, _early_failures(counted))
    if 2 * len(failing) > len(counted):
        hosts = _names(failing) if len(counted) == 1 else f"{len(failing)} of {len(counted)} hosts"
        return Verdict(DOWN, f"down from {hosts}: {_details(failing)}")
    return _minority_verdict(counted, failing, by_name=by_name)


def _minority_verdict(
    counted: Sequence[NamedResult], failing: Sequence[NamedResult], *, by_name: bool
) -> Verdict:
    """Returns the state of a check for which at most half of the probing hosts have reached the failure threshold."""
    good_addresses = {result.address for _, result in counted if not result.failures}
    if not good_addresses and any(result.is_first for _, result in counted):
        return Verdict(PENDING)  # "only from" would claim that the target works from the other hosts
    bad_addresses = {result.address for _, result in failing}
    resolves_differently = "" not in bad_addresses and good_addresses.isdisjoint(bad_addresses)
    details = _details(failing)
    if by_name and good_addresses and resolves_differently:
        details = (
            f"the name resolves differently there ({some_names(sorted(bad_addresses), NAMED)}): {details}"
        )
    return Verdict(PARTIAL, f"only from {_names(failing)}: {details}")


def _early_failures(results: Sequence[NamedResult]) -> str:
    """Returns a warning for a check that is still up although most hosts' probes fail, or else an empty string.

    The warning is given only if the check is configured to need more consecutive `failures` than the default.
    """
    failed = [
        (host, result) for host, result in results if result.failures and result.failing_from > FAILURES
    ]
    if 2 * len(failed) <= len(results):
        return ""
    return f"failing, but not yet {failed[0][1].failing_from} times in a row: {_details(failed)}"


def _names(results: Iterable[NamedResult]) -> str:
    return some_names(sorted(host for host, _ in results), NAMED)


def _details(results: Sequence[NamedResult]) -> str:
    """Returns the most frequent error message, followed by the second most frequent and the hosts that report it."""
    counts = Counter(sorted(result.detail for _, result in results))  # sorted, to break ties alike everywhere
    details = [detail for detail, _ in counts.most_common(2)]
    if len(details) == 1:
        return details[0]
    first, second = details
    hosts = _names((host, result) for host, result in results if result.detail == second)
    return f"{first}; from {hosts}: {second}"


def _why_unknown(results: Sequence[NamedResult]) -> str:
    cut_off = [(host, result) for host, result in results if result.line_down]
    if cut_off:
        return f"the uplink of {_names(cut_off)} is down, or all public targets are: {_details(cut_off)}"
    return f"{_names(results)} can't probe: {_details(results)}" if results else ""
