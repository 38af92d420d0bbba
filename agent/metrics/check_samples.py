"""Metrics of checks. Their labels have names and states only, because the port has no login. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from agent.core.lists.checks import DOWN, PARTIAL, STATES, UP, WARNING, HostResult, ListedCheck
from agent.metrics.samples import PREFIX, Sample, seconds

LABELS = ("mesh", "check", "kind")


_OF_CHECK: tuple[tuple[str, str, Callable[[ListedCheck], float | None]], ...] = (
    ("check_up", "0 if the check is down, 1 if it is up, warning or partial; absent without a verdict.",
     lambda check: check.state != DOWN if check.state in (UP, WARNING, PARTIAL, DOWN) else None),
    ("check_uptime_ratio", "Share of the last 30 days in which the check was not down.", lambda check: check.uptime),
    ("check_certificate_expiry_timestamp_seconds", "Earliest expiry in the certificate chain, as Unix time.",
     lambda check: seconds(check.cert_expires_at_ms)),
)  # fmt: skip
_OF_RESULT: tuple[tuple[str, str, Callable[[HostResult], float | None]], ...] = (
    ("check_success", "1 if the last probe or run on the node succeeded.", lambda result: result.ok),
    (
        "check_duration_seconds",
        "Time that the last probe or run on the node took.",
        lambda r: seconds(r.took_ms),
    ),
    ("check_age_seconds", "Time since the last probe or run on the node.", lambda r: seconds(r.age_ms)),
)


def check_samples(mesh: str, checks: Sequence[ListedCheck], only_node: str | None = None) -> list[Sample]:
    """Returns the metrics of a mesh's checks. `only_node`: the name of the node whose own results are wanted, beside the
    verdicts."""
    found = []
    labelled: list[tuple[tuple[str, ...], ListedCheck]] = [
        ((mesh, check.name, check.kind), check) for check in checks
    ]
    for name, text, of_check in _OF_CHECK:
        values = {
            labels: float(value) for labels, check in labelled if (value := of_check(check)) is not None
        }
        found.append(Sample(PREFIX + name, text, LABELS, values))
    states = {(*labels, state): float(check.state == state) for labels, check in labelled for state in STATES}
    found.append(
        Sample(f"{PREFIX}check_state", "1 for the state that the check is in.", (*LABELS, "state"), states)
    )
    results = [
        ((*labels, result.node), result)
        for labels, check in labelled
        for result in check.results
        if only_node in (None, result.node)
    ]
    for name, text, of_result in _OF_RESULT:
        figures = {
            labels: float(value) for labels, result in results if (value := of_result(result)) is not None
        }
        found.append(Sample(PREFIX + name, text, (*LABELS, "node"), figures))
    return [sample for sample in found if sample.values]
