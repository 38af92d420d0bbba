"""Builds the Prometheus metrics of nodes, daemons and alerts. Pure.

Every metric is labelled with its node. The number of time series depends only on the number of nodes, daemons and
alerts in the mesh.
"""

from collections.abc import Callable, Container, Iterable, Mapping
from typing import NamedTuple

from agent.protocol.host_metrics import HOST_METRICS, HostMetric
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.nodes import ListedNode
from discovery.lifecycle import State

PREFIX = "quarterdeck_"
NODE_LABELS = ("mesh", "node", "host", "kind")
"""Labels of every metric."""
SERVICE_LABELS = (*NODE_LABELS, "service")
LABEL_MAX_CHARS = 128
SERVICES_MAX = 20_000
GONE_STATES = frozenset({State.DEAD.word, State.LEAVING.word})
NO_ALERTS: Mapping[str | None, int] = {}
_UP = "1 if the daemon, or the adopted unit or container, runs on the node."
_RESTARTS = "Restarts of the service after a crash."
_MISSING = "Instances of the service that the spec wants and no node runs."
_UNKNOWN = "1 if the services of the node are missing on this page: it didn't respond, or wasn't queried."
_FIRING = "Alerts that are firing for it."


class Sample(NamedTuple):
    """One metric: its name, its help text, and its value for each set of labels."""

    name: str
    help: str
    labels: tuple[str, ...]
    values: dict[tuple[str, ...], float]
    is_counter: bool = False
    """True if the value only grows, until the service or its agent starts again. The name then gets the suffix `_total`."""


def _in_maintenance(row: ListedNode) -> bool:
    return row.state == State.DRAINING.word or row.maintenance not in (None, "active", "recovery")


def seconds(duration_ms: float | None) -> float | None:
    return None if duration_ms is None else duration_ms / 1000


def _is_stale(row: ListedNode) -> bool | None:
    return None if row.fresh is None else not row.fresh


def _is_degraded(row: ListedNode) -> bool:
    return row.state == State.DEGRADED.word


def _metric_reader(metric: HostMetric) -> Callable[[ListedNode], object]:
    return lambda row: metric.of(row.data)


_NODE_METRICS: tuple[tuple[str, str, Callable[[ListedNode], object]], ...] = (
    ("node_up", "1 if the node is present, 0 after it left or died.", lambda row: not _is_gone(row)),
    ("node_degraded", "1 if the node reports a problem with itself.", _is_degraded),
    ("node_maintenance", "1 if an operator has taken the node out of service.", _in_maintenance),
    ("node_stale", "1 if the node runs another version than the installed one.", _is_stale),
    ("node_cpu_ratio", "CPU usage of the host, 0 to 1.", lambda row: row.cpu),
    ("node_memory_ratio", "Memory usage of the host, 0 to 1.", lambda row: row.mem),
    ("node_disk_ratio", "Usage of the fullest local file system of the host, 0 to 1.", lambda row: row.disk),
    *((f"node_{each.metric}", f"{each.about[0].upper()}{each.about[1:]}.", _metric_reader(each))
        for each in HOST_METRICS),
    ("node_daemons", "Daemons assigned to the node.", lambda row: row.daemons.total),
    ("node_daemons_running", "Daemons that run on the node.", lambda row: row.daemons.running),
    ("node_rtt_seconds", "Round-trip time to the node, from the node that is scraped.",
        lambda row: seconds(row.rtt_ms)),
    ("node_host_uptime_seconds", "Uptime of the host.", lambda row: seconds(row.uptime_ms)),
)  # fmt: skip


def _is_gone(row: ListedNode) -> bool:
    return row.state in GONE_STATES


def build_samples(
    mesh: str,
    nodes: Iterable[ListedNode],
    daemons: Iterable[Mapping[str, object]],
    missing_daemons: Iterable[Mapping[str, object]] = (),
    firing: Mapping[str | None, int] = NO_ALERTS,
    unlisted: Container[str] = (),
) -> list[Sample]:
    """Builds all metrics of a mesh.

    `nodes` and `daemons` are rows as in `qd nodes` and `qd daemons`. `missing_daemons` lists daemons that should run but
    have no node. `firing` counts the firing alerts by node name, with None for alerts about no node. `unlisted` has
    the names of nodes whose daemons are not known. If a present and a departed node have the same labels,
    only the present one is shown.
    """
    samples = SampleSet()
    labels: dict[str | None, tuple[str, ...]] = {}
    daemon_rows = DAEMONS.decode(daemons)
    truncated_nodes = {daemon.node_id for daemon in daemon_rows[SERVICES_MAX:]}
    for row in sorted(nodes, key=_is_gone):
        label_values = node_labels(row)
        labels[row.id] = label_values
        _, node_name, _, _ = label_values
        for name, text, value_of in _NODE_METRICS:
            samples.add(name, text, NODE_LABELS, label_values, value_of(row))
        samples.add("alerts_firing", _FIRING, NODE_LABELS, label_values, firing.get(node_name, 0))
        is_unknown = node_name in unlisted or row.id in truncated_nodes
        samples.add("node_services_unknown", _UNKNOWN, NODE_LABELS, label_values, is_unknown)
    if None in firing:
        samples.add("alerts_firing", _FIRING, NODE_LABELS, (mesh, "", "", ""), firing[None])

    for daemon in daemon_rows[:SERVICES_MAX]:
        host_labels = labels.get(daemon.node_id)
        if host_labels is not None:
            service = (*host_labels, label_value(daemon.name))
            restarts = daemon.restarts
            samples.add("service_up", _UP, SERVICE_LABELS, service, daemon.state == "running")
            samples.add(
                "service_crash_restarts", _RESTARTS, SERVICE_LABELS, service, restarts, is_counter=True
            )

    for daemon in DAEMONS.decode(missing_daemons):
        missing = (daemon.wanted or 0) - (daemon.placed or 0)
        samples.add(
            "service_missing", _MISSING, ("mesh", "service"), (mesh, label_value(daemon.name)), missing
        )
    return list(samples.values())


class SampleSet(dict[str, Sample]):
    """Samples by name, in the order of their creation."""

    def add(
        self,
        name: str,
        text: str,
        labels: tuple[str, ...],
        label_values: tuple[str, ...],
        value: object,
        *,
        is_counter: bool = False,
    ) -> None:
        """Adds a value to a metric. Ignores the value if it isn't a number, or if the label set already has one."""
        sample = self.setdefault(name, Sample(PREFIX + name, text, labels, {}, is_counter))
        if isinstance(value, int | float):
            sample.values.setdefault(label_values, float(value))


def node_labels(row: ListedNode) -> tuple[str, ...]:
    return tuple(map(label_value, (row.mesh, row.name, row.host, row.kind)))


def label_value(value: object) -> str:
    return value[:LABEL_MAX_CHARS] if isinstance(value, str) else ""
