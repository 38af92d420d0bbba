"""Serves the metrics of a node and of its mesh, in the Prometheus text format or as OpenMetrics."""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Iterable

from prometheus_client.exposition import generate_latest as plain_text
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.openmetrics.exposition import generate_latest as open_text
from prometheus_client.registry import Collector, CollectorRegistry

from agent.alerts.wiring.alert_manager import AlertManager
from agent.alerts.wiring.alert_methods import alert_row
from agent.checks.check_manager import CheckManager
from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout
from agent.metrics.check_samples import check_samples
from agent.metrics.daily_usage import DailyUsageCache
from agent.metrics.host_samples import HostSamples
from agent.metrics.http_server import PageServer
from agent.metrics.ping_urls import PingUrls
from agent.metrics.samples import Sample, build_samples
from agent.protocol.api.lists import Query
from agent.protocol.lists.alerts import ALERTS
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.problem import Problem
from agent.rpc.doctor.evaluated_rows import mesh_problems
from agent.rpc.history.load_history import LoadHistory
from agent.rpc.lists import Lists
from agent.rpc.local_node import LocalNode
from agent.rpc.nodes.missing_daemons import MissingDaemons
from agent.rpc.nodes.node_table import NodeTable
from agent.system.runtime.event_log import wall_ms
from discovery.identity import id_text
from discovery.member import Addr, addr_text
lazy from agent.metrics.status_page import CONTENT_TYPE, Snapshot, render_status

logger = logging.getLogger(__name__)


NODES_QUERIED_MAX = 256
"""Maximum number of nodes that a scrape of `/fleet` queries. Above it, only this node's details are listed."""

PROBLEMS_CACHE_S = 3.0
"""Cache lifetime of the status page's problems. The page needs no login, and a refresh queries every host."""

VALUES_ON_LOOP_MAX = 1_500
"""Maximum number of values rendered on the event loop. Larger pages use a thread: 1,000 nodes take about 0.3 s."""


OPEN_METRICS = "application/openmetrics-text"
PLAIN = "text/plain"
VERSIONS = {OPEN_METRICS: ("1.0.0", "0.0.1"), PLAIN: ("0.0.4", "1.0.0")}
"""The supported versions of each format. The first is the default."""


def preferred_format(accept_header: str) -> tuple[str, str]:
    """Returns (media type, version) for an Accept header.

    Browsers get plain text, and clients without a preference get OpenMetrics.
    """
    candidates: list[tuple[float, str, str]] = []
    for item in filter(str.strip, accept_header.lower().split(",")):
        media, *fields = (part.strip() for part in item.split(";"))
        parameters = dict(field.partition("=")[::2] for field in fields)
        kind = PLAIN if media.startswith("text/") else OPEN_METRICS
        versions = VERSIONS[kind]
        version = parameters.get("version", versions[0]).strip('"')
        if media in (OPEN_METRICS, "application/*", "*/*") or kind == PLAIN:
            with contextlib.suppress(ValueError):
                weight = float(parameters.get("q", 1))
                if version in versions and weight > 0:
                    candidates.append((weight, kind, version))
    if not candidates:
        kind = PLAIN if accept_header.strip() else OPEN_METRICS
        return kind, VERSIONS[kind][0]
    _, kind, version = max(candidates, key=lambda candidate: candidate[0])
    return kind, version


class _SampleCollector(Collector):
    """Adapts one page's samples to the collector interface of `prometheus_client`."""

    def __init__(self, samples: Iterable[Sample]) -> None:
        self._samples = samples

    def collect(self) -> Iterable[CounterMetricFamily | GaugeMetricFamily]:
        for sample in self._samples:
            kind = CounterMetricFamily if sample.is_counter else GaugeMetricFamily
            family = kind(sample.name, sample.help, labels=sample.labels)
            for labels, value in sample.values.items():
                family.add_metric(labels, value)
            yield family


def render_page(samples: Iterable[Sample], accept_header: str) -> tuple[str, bytes]:
    """Returns (content type, body) of a metrics page, in the format that the Accept header prefers."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_SampleCollector(samples))
    kind, version = preferred_format(accept_header)
    text = open_text(registry) if kind == OPEN_METRICS else plain_text(registry)  # type: ignore[no-untyped-call]
    return f"{kind}; version={version}; charset=utf-8", text


async def _render_without_blocking(samples: list[Sample], accept_header: str) -> tuple[str, bytes]:
    if sum(len(sample.values) for sample in samples) > VALUES_ON_LOOP_MAX:
        return await asyncio.to_thread(render_page, samples, accept_header)
    return render_page(samples, accept_header)


class Exporter:
    """Serves this node's metrics at `/metrics`, the mesh's at `/fleet`, the status page at `/`, and the ping URLs."""

    def __init__(
        self,
        context: NodeContext,
        alerts: AlertManager,
        *,
        table: NodeTable,
        local_node: LocalNode,
        missing_daemons: MissingDaemons,
        fanout: Fanout,
        checks: CheckManager,
        lists: Lists,
        history: LoadHistory,
    ) -> None:
        self._context = context
        self._alerts = alerts
        self._table = table
        self._local_node = local_node
        self._missing_daemons = missing_daemons
        self._fanout = fanout
        self._checks = checks
        self._lists = lists
        self._own_samples = HostSamples(lists)
        self._fleet_samples = HostSamples(lists)
        self._local_query = Query(mesh=context.mesh, nodes=(id_text(context.id),))
        self._daily_usage = DailyUsageCache(history)
        self._problems: dict[str, list[Problem]] = {}
        self._problems_read_s = float("-inf")
        self._problems_lock = asyncio.Lock()
        self._server = PageServer(
            {"/": self._status_page, "/metrics": self._node_page, "/fleet": self._fleet_page},
            PingUrls(checks).handlers(),
        )

    async def serve(self, addr: Addr) -> None:
        """Serves requests until cancelled. Raises LocalError if the address can't be bound."""
        try:
            bound_addr = await self._server.start(addr)
            self._context.events.emit("metrics.ready", addr=addr_text(bound_addr))
            await asyncio.Event().wait()
        finally:
            await self._server.close()

    async def _node_page(self, accept_header: str) -> tuple[str, bytes]:
        own_rows = [row for row in self._node_rows() if row.id == id_text(self._context.id)]
        firing: dict[str | None, int] = {self._context.name: self._firing_counts()[self._context.name]}
        samples = build_samples(self._context.mesh, own_rows, self._local_node.daemons(), (), firing)
        samples += check_samples(self._context.mesh, await self._checks.rows(), self._context.name)
        samples += await self._own_samples.read(self._local_query, own_rows)
        return await _render_without_blocking(samples, accept_header)

    async def _fleet_page(self, accept_header: str) -> tuple[str, bytes]:
        nodes = self._node_rows()
        query = Query(mesh=self._context.mesh) if len(nodes) <= NODES_QUERIED_MAX else self._local_query
        # In parallel, so that a silent host delays the page only once.
        mesh_samples, host_samples = await asyncio.gather(
            self._mesh_samples(), self._fleet_samples.read(query, nodes)
        )
        return await _render_without_blocking(mesh_samples + host_samples, accept_header)

    async def _mesh_samples(self) -> list[Sample]:
        await self._table.refresh_vitals()
        remote_daemons, unlisted = await self._remote_daemons()
        daemons = [*self._local_node.daemons(), *remote_daemons]
        missing = [row for row in self._missing_daemons.rows() if row.get("wanted")]
        rows = self._node_rows()
        samples = build_samples(self._context.mesh, rows, daemons, missing, self._firing_counts(), unlisted)
        return samples + check_samples(self._context.mesh, await self._checks.rows())

    async def _status_page(self, accept_header: str) -> tuple[str, bytes]:
        ids = [row.id for row in self._node_rows() if row.is_host]
        _, checks, problems, days = await asyncio.gather(
            self._table.refresh_vitals(),
            self._checks.rows(),
            self._mesh_problems(),
            self._daily_usage.get(ids),
        )
        snapshot = Snapshot(
            self._context.mesh,
            self._context.name,
            wall_ms(),
            hosts=[row for row in self._node_rows() if row.is_host],
            days=days,
            checks=checks,
            problems=problems,
            alerts=[row for row in self._alert_rows() if row["state"] != "over"],
        )
        return CONTENT_TYPE, render_status(snapshot).encode()

    async def _mesh_problems(self) -> dict[str, list[Problem]]:
        async with self._problems_lock:
            if time.monotonic() - self._problems_read_s > PROBLEMS_CACHE_S:
                self._problems = await mesh_problems(
                    self._lists.gather, self._context.mesh, "observe", brief=True
                )
                self._problems_read_s = time.monotonic()
        return self._problems

    def _alert_rows(self) -> list[Row]:
        alerts = self._alerts
        now_ms = wall_ms()
        return [
            alert_row(alert, self._context.mesh, (), alerts.admin_state, now_ms)
            | {"cause": alert.cause, "planned": alert.planned}
            for alert in alerts.known_alerts.alerts.values()
        ]

    def _firing_counts(self) -> Counter[str | None]:
        """Returns the number of firing alerts by node name. Alerts without a node are counted under None."""
        return Counter(alert.node for alert in ALERTS.decode(self._alert_rows()) if alert.state == "firing")

    def _node_rows(self) -> list[ListedNode]:
        """Returns the rows of all nodes in this mesh, including offline nodes."""
        return [
            ListedNode.decode(row, clean_text=False)
            for row in self._table.rows(away=True)
            if row["mesh"] == self._context.mesh and row["source"] != "spawned"
        ]

    async def _remote_daemons(self) -> tuple[list[Row], set[str]]:
        """Returns (rows, unlisted): the other nodes' daemons, and the names of the nodes whose daemons are unknown.

        Only nodes that have daemons according to gossip are queried.
        """
        hosts = [
            member
            for member in self._fanout.live_members()
            if member.vitals is not None and member.vitals.daemons_total
        ]
        if len(hosts) > NODES_QUERIED_MAX:
            logger.debug("not querying the daemons of %s nodes: too many", len(hosts))
            return [], {member.record.name for member in hosts}
        responses = await self._fanout.call_all(hosts, DAEMONS.own_method, Query())
        rows = [{**row, "node_id": id_text(member.id)} for member, row in responses.rows()]
        return rows, set(responses.missing.names)
