"""Prometheus exporter: metrics of a node, and of its mesh as the node sees it, also in the OpenMetrics format."""

from __future__ import annotations

import asyncio
import contextlib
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
from agent.core.api.lists import Query
from agent.core.lists.alerts import ALERTS
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.list_spec import Row
from agent.core.lists.nodes import ListedNode, decode_node
from agent.core.lists.problem import Problem
from agent.mesh.federation.fanout import Fanout
from agent.metrics.check_samples import check_samples
from agent.metrics.host_samples import HostSamples
from agent.metrics.http_server import PageServer
from agent.metrics.last_days import LastDays
from agent.metrics.ping_urls import PingUrls
from agent.metrics.samples import Sample, build_samples
from agent.process.event_log import wall_ms
from agent.rpc.evaluated_rows import mesh_problems
from agent.rpc.lists import Lists
from agent.rpc.load_history import LoadHistory
from agent.rpc.local_node import LocalNode
from agent.rpc.missing_daemons import MissingDaemons
from agent.rpc.node_table import NodeTable
from discovery.identity import id_text
from discovery.member import Addr, addr_text

NODES_ASKED_MAX = 256
"""Most nodes with daemons that `/fleet` asks at each scrape. In a larger mesh it lists only the daemons of its own
node.
"""

PROBLEMS_KEPT_S = 3.0
"""Time for which the status page shows the same problems: anybody may load it, and that asks every host."""

VALUES_ON_LOOP_MAX = 1_500
"""Most values of a page that is rendered on the event loop. A larger page is rendered in a thread: 1,000 nodes take a third
of a second.
"""


OPEN_METRICS, PLAIN = "application/openmetrics-text", "text/plain"
VERSIONS = {OPEN_METRICS: ("1.0.0", "0.0.1"), PLAIN: ("0.0.4", "1.0.0")}
"""Versions of each format that our pages are valid in; the first one for clients that name none."""


def preferred_format(accepted: str) -> tuple[str, str]:
    """Returns format and version for an Accept header. A browser gets plain text, and a client without a wish
    OpenMetrics."""
    found: list[tuple[float, str, str]] = []
    for item in filter(str.strip, accepted.lower().split(",")):
        media, *fields = (part.strip() for part in item.split(";"))
        given = dict(field.partition("=")[::2] for field in fields)
        kind = PLAIN if media.startswith("text/") else OPEN_METRICS
        known = VERSIONS[kind]
        version = given.get("version", known[0]).strip('"')
        if media in (OPEN_METRICS, "application/*", "*/*") or kind == PLAIN:
            with contextlib.suppress(ValueError):
                weight = float(given.get("q", 1))
                if version in known and weight > 0:
                    found.append((weight, kind, version))
    if not found:
        return (PLAIN, VERSIONS[PLAIN][0]) if accepted.strip() else (OPEN_METRICS, VERSIONS[OPEN_METRICS][0])
    _, kind, version = max(found, key=lambda one: one[0])
    return kind, version


class _SampleCollector(Collector):
    """Samples of one page, for the Prometheus library."""

    def __init__(self, found: Iterable[Sample]) -> None:
        self._samples = found

    def collect(self) -> Iterable[CounterMetricFamily | GaugeMetricFamily]:
        for sample in self._samples:
            kind = CounterMetricFamily if sample.is_counter else GaugeMetricFamily
            family = kind(sample.name, sample.help, labels=sample.labels)
            for labels, value in sample.values.items():
                family.add_metric(labels, value)
            yield family


def render_page(found: Iterable[Sample], accepted: str) -> tuple[str, bytes]:
    """Content type and text of a page, in the format that the client's Accept header prefers."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_SampleCollector(found))
    kind, version = preferred_format(accepted)
    text = open_text(registry) if kind == OPEN_METRICS else plain_text(registry)  # type: ignore[no-untyped-call]
    return f"{kind}; version={version}; charset=utf-8", text


async def _rendered(found: list[Sample], accepted: str) -> tuple[str, bytes]:
    if sum(len(sample.values) for sample in found) > VALUES_ON_LOOP_MAX:
        return await asyncio.to_thread(render_page, found, accepted)
    return render_page(found, accepted)


class Exporter:
    """Serves `/metrics` about this node, `/fleet` about its mesh, `/` for people, and the ping URLs."""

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
        self._only_me = Query(mesh=context.mesh, nodes=(id_text(context.id),))
        self._last_days = LastDays(history)
        self._problems: dict[str, list[Problem]] = {}
        self._problems_s = float("-inf")
        self._gathering = asyncio.Lock()
        self._server = PageServer(
            {"/": self._status_page, "/metrics": self._node_page, "/fleet": self._fleet_page},
            PingUrls(checks).takers(),
        )

    async def serve(self, addr: Addr) -> None:
        """Listens at this address until it is cancelled. LocalError if that fails."""
        try:
            bound_addr = await self._server.start(addr)
            self._context.events.emit("metrics.ready", addr=addr_text(bound_addr))
            await asyncio.Event().wait()
        finally:
            await self._server.close()

    async def _node_page(self, accepted: str) -> tuple[str, bytes]:
        own_rows = [row for row in self._node_rows() if row.id == id_text(self._context.id)]
        firing: dict[str | None, int] = {self._context.name: self._firing()[self._context.name]}
        found = build_samples(self._context.mesh, own_rows, self._local_node.daemons(), (), firing)
        found += check_samples(self._context.mesh, await self._checks.rows(), self._context.name)
        found += await self._own_samples.read(self._only_me, own_rows)
        return await _rendered(found, accepted)

    async def _fleet_page(self, accepted: str) -> tuple[str, bytes]:
        nodes = self._node_rows()
        query = Query(mesh=self._context.mesh) if len(nodes) <= NODES_ASKED_MAX else self._only_me
        # In parallel, so that a silent host delays the page only once.
        of_mesh, of_hosts = await asyncio.gather(self._mesh_samples(), self._fleet_samples.read(query, nodes))
        return await _rendered(of_mesh + of_hosts, accepted)

    async def _mesh_samples(self) -> list[Sample]:
        await self._table.refresh_vitals()
        of_others, unlisted = await self._daemons_of_others()
        daemons = [*self._local_node.daemons(), *of_others]
        missing = [row for row in self._missing_daemons.rows() if row.get("wanted")]
        rows = self._node_rows()
        found = build_samples(self._context.mesh, rows, daemons, missing, self._firing(), unlisted)
        return found + check_samples(self._context.mesh, await self._checks.rows())

    async def _status_page(self, accepted: str) -> tuple[str, bytes]:
        from agent.metrics.status_page import CONTENT_TYPE, Snapshot, render_status

        ids = [row.id for row in self._node_rows() if row.is_host]
        _, checks, problems, days = await asyncio.gather(
            self._table.refresh_vitals(), self._checks.rows(), self._mesh_problems(), self._last_days.of(ids)
        )
        seen = Snapshot(
            self._context.mesh,
            self._context.name,
            wall_ms(),
            hosts=[row for row in self._node_rows() if row.is_host],
            days=days,
            checks=checks,
            problems=problems,
            alerts=[row for row in self._alert_rows() if row["state"] != "over"],
        )
        return CONTENT_TYPE, render_status(seen).encode()

    async def _mesh_problems(self) -> dict[str, list[Problem]]:
        async with self._gathering:
            if time.monotonic() - self._problems_s > PROBLEMS_KEPT_S:
                self._problems = await mesh_problems(
                    self._lists.gather, self._context.mesh, "observe", brief=True
                )
                self._problems_s = time.monotonic()
        return self._problems

    def _alert_rows(self) -> list[Row]:
        alerts, now_ms = self._alerts, wall_ms()
        return [
            alert_row(a, self._context.mesh, (), alerts.admin_state, now_ms)
            | {"cause": a.cause, "planned": a.planned}
            for a in alerts.known_alerts.alerts.values()
        ]

    def _firing(self) -> Counter[str | None]:
        """Number of firing alerts by node name; None is the key for alerts about no node."""
        return Counter(
            alert.node for alert in ALERTS.typed_rows(self._alert_rows()) if alert.state == "firing"
        )

    def _node_rows(self) -> list[ListedNode]:
        """Rows of all nodes in this mesh, absent ones included."""
        return [
            decode_node(row, clean_text=False)
            for row in self._table.rows(away=True)
            if row["mesh"] == self._context.mesh and row["source"] != "spawned"
        ]

    async def _daemons_of_others(self) -> tuple[list[Row], set[str]]:
        """Daemons of other nodes, and the names of nodes whose daemons are missing. Only nodes that have any, by
        gossip, are asked."""
        hosts = [m for m in self._fanout.live_members() if m.vitals is not None and m.vitals.daemons_total]
        if len(hosts) > NODES_ASKED_MAX:
            return [], {member.record.name for member in hosts}
        responses = await self._fanout.ask(hosts, DAEMONS.own_method, Query())
        rows = [{**row, "node_id": id_text(member.id)} for member, row in responses.rows()]
        return rows, set(responses.missing.names)
