"""Computes the state of a URL check from the results of the probing hosts. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Sequence

from agent.checks.reports import Probed, Verdict
from agent.core.lists.checks import DOWN, PARTIAL, PENDING, UNKNOWN, UP
from agent.spec.check_rules import FAILURES
from discovery.wording import some_names

FRESH_PERIODS = 3
"""Number of probe intervals after which a result is too old to use."""
NAMED = 3
"""Maximum number of hosts or addresses named in the reason for a check's state."""
NamedResult = tuple[str, Probed]
"""The name of a probing host, and that host's result."""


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
    """Returns the state of a check whose target is a different one on each host: down if it fails on any host."""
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
