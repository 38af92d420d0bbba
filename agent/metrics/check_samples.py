"""Builds the Prometheus metrics of health checks. Pure.

The labels contain only names and states, because the metrics can be read without a login.
"""

from collections.abc import Callable, Sequence

from agent.metrics.samples import PREFIX, Sample, seconds
from agent.protocol.lists.checks import DOWN, PARTIAL, STATES, UP, WARNING, HostResult, ListedCheck

LABELS = ("mesh", "check", "kind")


_CHECK_METRICS: tuple[tuple[str, str, Callable[[ListedCheck], float | None]], ...] = (
    ("check_up", "0 if the check is down, 1 if it is up, warning or partial; absent without a verdict.",
     lambda check: check.state != DOWN if check.state in (UP, WARNING, PARTIAL, DOWN) else None),
    ("check_uptime_ratio", "Share of the last 30 days in which the check was not down.", lambda check: check.uptime),
    ("check_certificate_expiry_timestamp_seconds", "Earliest expiry in the certificate chain, as Unix time.",
     lambda check: seconds(check.cert_expires_at_ms)),
)  # fmt: skip
_RESULT_METRICS: tuple[tuple[str, str, Callable[[HostResult], float | None]], ...] = (
    ("check_success", "1 if the last probe or run on the node succeeded.", lambda result: result.ok),
    (
        "check_duration_seconds",
        "Time that the last probe or run on the node took.",
        lambda result: seconds(result.took_ms),
    ),
    (
        "check_age_seconds",
        "Time since the last probe or run on the node.",
        lambda result: seconds(result.age_ms),
    ),
)


def check_samples(mesh: str, checks: Sequence[ListedCheck], only_node: str | None = None) -> list[Sample]:
    """Returns the metrics of a mesh's checks. `only_node` limits the per-node results to the node of that name."""
    labelled: list[tuple[tuple[str, ...], ListedCheck]] = []
    results: list[tuple[tuple[str, ...], HostResult]] = []
    states: dict[tuple[str, ...], float] = {}
    for check in checks:
        labels = (mesh, check.name, check.kind)
        labelled.append((labels, check))
        for state in STATES:
            states[mesh, check.name, check.kind, state] = float(check.state == state)
        for result in check.results:
            if only_node in (None, result.node):
                results.append(((*labels, result.node), result))

    samples = []
    for name, text, read_check in _CHECK_METRICS:
        samples.append(Sample(PREFIX + name, text, LABELS, _known_values(labelled, read_check)))
    samples.append(
        Sample(f"{PREFIX}check_state", "1 for the state that the check is in.", (*LABELS, "state"), states)
    )
    for name, text, read_result in _RESULT_METRICS:
        samples.append(Sample(PREFIX + name, text, (*LABELS, "node"), _known_values(results, read_result)))
    return [sample for sample in samples if sample.values]


def _known_values[T](
    rows: Sequence[tuple[tuple[str, ...], T]], read_value: Callable[[T], float | None]
) -> dict[tuple[str, ...], float]:
    """Returns a metric's values by label set, omitting the rows for which the value is None."""
    values = {}
    for labels, row in rows:
        value = read_value(row)
        if value is not None:
            values[labels] = float(value)
    return values
