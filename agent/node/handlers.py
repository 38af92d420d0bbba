"""Creates the objects that handle a node's RPC requests. `methods` and `served_lists` bind them to names."""

from collections.abc import Callable
from functools import cached_property

from agent.alerts.wiring.alert_setup import make_alerts
from agent.exec.exec_sessions import ExecSessions
from agent.exec.witness import Witnesses
from agent.jobs.job_methods import JobMethods
from agent.mesh.federation.fanout import Fanout
from agent.mesh.network.relay import Relay
from agent.node.gossip import Gossip
from agent.node.network import Network
from agent.node.reject_counters import RejectCounters
from agent.node.resources import NodeResources
from agent.node.workload import Workload
from agent.programs.reconciler.inputs import LocalFailure
from agent.protocol.api.watch import WatchFrame
from agent.rpc.admin.spec_methods import SpecMethods
from agent.rpc.history.change_methods import ChangeMethods
from agent.rpc.history.history_sources import HistorySources
from agent.rpc.history.load_history import LoadHistory, PastLoads
from agent.rpc.history.related_changes import NodeHealth, RelatedChanges
from agent.rpc.lists import Lists
from agent.rpc.local_node import LocalNode
from agent.rpc.logs.remote_logs import RemoteLogs
from agent.rpc.logs.service_methods import ServiceMethods
from agent.rpc.nodes.fleet_methods import FleetMethods
from agent.rpc.nodes.member_rows import MemberRows
from agent.rpc.nodes.missing_daemons import MissingDaemons
from agent.rpc.nodes.watchers import Watchers
from agent.rpc.routing.forward import Forwarder
from agent.rpc.routing.op_methods import OpMethods
from agent.rpc.routing.resolve import NodeResolver
from agent.rpc.routing.sshd_methods import SshdMethods
from agent.system.install.build_id import CodeWatch
lazy from agent.alerts.collect.alert_details import DetailSources
lazy from agent.alerts.collect.remote_rows import RemoteRows
lazy from agent.alerts.reports.report_sources import ReportSources
lazy from agent.alerts.wiring.alert_methods import AlertMethods
lazy from agent.alerts.wiring.contact_methods import ContactMethods
lazy from agent.checks.port_coverage import PortCoverage
lazy from agent.checks.suggester import Suggester
lazy from agent.images.image_watch import ImageWatch
lazy from agent.jobs.job_obstacles import JobObstacles
lazy from agent.metrics.exporter import Exporter
lazy from agent.rpc.admin.audit_methods import AuditMethods
lazy from agent.rpc.admin.chain_methods import ChainMethods
lazy from agent.rpc.admin.operator_methods import OperatorMethods
lazy from agent.rpc.doctor.doctor_methods import DoctorMethods, SelfChecks
lazy from agent.rpc.event_collector import EventCollector
lazy from agent.rpc.history.past_usage import PastUsage
lazy from agent.rpc.history.service_history import ServiceHistoryMethods
lazy from agent.rpc.logs.host_search import HostSearch
lazy from agent.rpc.logs.search_methods import SearchMethods
lazy from agent.rpc.nodes.node_page import NodePages
lazy from agent.rpc.nodes.node_table import NodeTable
lazy from agent.rpc.nodes.read_methods import ReadMethods
lazy from agent.rpc.nodes.watch_methods import WatchMethods
lazy from agent.rpc.routing.reach_methods import ReachMethods


def lazy[**Params, Result](get_handler: Callable[[], Callable[Params, Result]]) -> Callable[Params, Result]:
    """Returns a function that looks up a handler only when it is called, and passes the arguments on.

    The handler's coroutine or stream is returned as it is, so cancelling or closing it needs no forwarding.
    """

    def call(*args: Params.args, **kwargs: Params.kwargs) -> Result:
        return get_handler()(*args, **kwargs)

    return call


class NodeHandlers:
    """Creates and owns a node's RPC handlers.

    Handlers that aren't needed at startup are cached properties, which import their code at first use to save memory.
    Bind their methods with `lazy`. Their constructors may run late or never, so they must not subscribe to events, start
    tasks or record the state at startup.
    """

    def __init__(
        self,
        resources: NodeResources,
        gossip: Gossip,
        network: Network,
        workload: Workload,
        *,
        member_rows: MemberRows,
        code_watch: CodeWatch,
        relay: Relay,
        counters: RejectCounters,
    ) -> None:
        self.resources = resources
        self.gossip = gossip
        self.network = network
        self.workload = workload
        context = self.context = resources.context
        swim = self._swim = gossip.swim
        federation = self._federation = network.federation
        chains = self._chains = workload.chains
        self.relay = relay
        self._member_rows = member_rows
        self._code_watch = code_watch
        self._counters = counters
        self._name_of = gossip.names.name_of
        self._resolver = NodeResolver(context, swim, federation, federation.inventory)
        self._forwarder = Forwarder(context, self._resolver, federation.directory_client, network.router)
        self.fanout = self._new_fanout()
        self.lists = Lists(context, self.fanout)
        self._local_node = LocalNode(context, workload.engine, workload.assignments, self._name_of)
        self._missing_daemons = MissingDaemons(federation.inventory, swim, chains, workload.assignments)
        self._remote_logs = RemoteLogs(context, swim, self._resolver, self._forwarder, workload.last_copies)
        self.watchers = Watchers(swim.watch_changes(vitals=True))
        self._history_sources = HistorySources(context, self.fanout, self._resolver)
        self.load_history = LoadHistory(context, chains, self._history_sources)
        self._make_commands()
        self._make_lists()
        self._make_alerts()

    def _new_fanout(self) -> Fanout:
        """Returns a `Fanout` with its own concurrency limit, so that slow calls don't delay other methods."""
        return Fanout(self._swim, self._federation, self.network.router)

    def _make_commands(self) -> None:
        """Creates the handlers for signed operations, jobs, SSH connections and remote commands."""
        context = self.context
        forwarder = self._forwarder
        workload = self.workload
        engine = workload.engine
        ops = workload.ops
        self.op_methods = OpMethods(
            context,
            self._swim,
            forwarder,
            processor=ops,
            authority=self._chains.authority,
            duplicates=self._chains.duplicates,
            access=self._chains.access.own,
        )
        self.job_methods = JobMethods(workload.jobs, forwarder)
        self.sshd_methods = SshdMethods(context, forwarder, ops, self._name_of, context.settings.ssh_port)
        self.exec_sessions = ExecSessions(
            context,
            forwarder,
            ops,
            self.resources.shutdown,
            Witnesses(self._swim, self._new_fanout(), context.settings.ssh_port),
            workload.host_services,
            report_failure=lambda target, reason: engine.publish_nowait(
                LocalFailure("unconfirmed", target, reason)
            ),
        )

    def _make_lists(self) -> None:
        """Creates the handlers that gather rows from all nodes."""
        context = self.context
        swim = self._swim
        workload = self.workload
        fanout = self.fanout
        chains = self._chains
        name_of = self._name_of
        health = NodeHealth(
            self._local_node,
            workload.failed_services,
            workload.disks.problem_began_ms,
            workload.hardware.problem_began_ms,
        )
        self.changes = ChangeMethods(
            context,
            swim,
            fanout,
            self.lists,
            chains,
            name_of=name_of,
            host_services=workload.host_services,
            is_healthy=health.is_healthy,
            is_reporter=workload.failed_services.is_reporter,
            failed_units=workload.failed_services.unit_names,
        )
        self.related_changes = RelatedChanges(context, swim, fanout, self.changes, health)
        self.fleet_methods = FleetMethods(
            context,
            fanout,
            self.lists,
            local_node=self._local_node,
            missing_daemons=self._missing_daemons,
            past_loads=PastLoads(context, swim, chains, name_of),
            chains=chains,
            host_failures=workload.host_failures,
            last_copies=workload.last_copies,
            changes=self.related_changes.own_changes_if_ready,
        )
        self.spec_methods = SpecMethods(context, chains)
        self.service_methods = ServiceMethods(
            context, self._forwarder, self._remote_logs, workload.host_services, workload.engine.daemons
        )

    def _make_alerts(self) -> None:
        self.alerts = make_alerts(
            self.context,
            self.gossip.pool,
            self.resources.shutdown,
            self.workload.engine,
            self._chains,
            self.fanout,
            self._member_rows,
            self._federation.inventory,
            others=self._remote_rows,
            daemons_by_spec=self._missing_daemons.assigned_to_dead_node,
            turns=self.workload.jobs.turns,
            report_sources=self._report_sources,
        )

    @cached_property
    def _pages(self) -> NodePages:
        return NodePages(
            self.context,
            self._swim,
            resolver=self._resolver,
            table=self._table,
            local_node=self._local_node,
            chains=self._chains,
            last_copies=self.workload.last_copies,
            name_of=self._name_of,
            counters=self._counters.totals,
        )

    @cached_property
    def read_methods(self) -> ReadMethods:
        return ReadMethods(
            self.context,
            self._federation,
            self._forwarder,
            self._remote_logs,
            resolver=self._resolver,
            table=self._table,
            pages=self._pages,
            local_node=self._local_node,
            engine=self.workload.engine,
        )

    @cached_property
    def service_history(self) -> ServiceHistoryMethods:
        return ServiceHistoryMethods(
            self.context, self._chains.store, self._history_sources, self.workload.host_services
        )

    @cached_property
    def event_collector(self) -> EventCollector:
        return EventCollector(self.context, self.fanout)

    @cached_property
    def chain_methods(self) -> ChainMethods:
        return ChainMethods(
            self.context,
            self._swim,
            self._forwarder,
            chains=self._chains,
            assignments=self.workload.assignments,
            name_of=self._name_of,
        )

    @cached_property
    def audit_methods(self) -> AuditMethods:
        return AuditMethods(
            self.context,
            self.fanout,
            node_chains=self._chains,
            data=self.workload.data,
            name_of=self._name_of,
            jobs=self.workload.jobs.rows,
        )

    @cached_property
    def reach_methods(self) -> ReachMethods:
        return ReachMethods(self.context, self._new_fanout(), self.sshd_methods.caller_name)

    @cached_property
    def past_usage(self) -> PastUsage:
        return PastUsage(self.context, self._swim, self.fanout, self.lists, self._chains, self._name_of)

    @cached_property
    def operator_methods(self) -> OperatorMethods:
        return OperatorMethods(
            self._chains, self.workload.access.copied_lines, self.fanout.inventory, self.lists
        )

    @cached_property
    def _table(self) -> NodeTable:
        federation = self._federation
        return NodeTable(self.context.home, self._swim, federation, self._member_rows, federation.inventory)

    @cached_property
    def _watch_methods(self) -> WatchMethods:
        return WatchMethods(
            self.context,
            self._swim,
            self._federation,
            self._table,
            self._member_rows,
            self._federation.inventory,
            self.watchers,
            self._counters.totals,
        )

    @cached_property
    def alert_methods(self) -> AlertMethods:
        return AlertMethods(self.context, self.alerts, self.fanout, self._watch_methods.watch)

    @cached_property
    def contact_methods(self) -> ContactMethods:
        return ContactMethods(self.context, self.alerts, self.fanout, self.lists)

    @cached_property
    def search_methods(self) -> SearchMethods:
        workload = self.workload
        host_search = HostSearch(
            self.context,
            workload.engine,
            self._chains,
            local_node=self._local_node,
            host_services=workload.host_services,
            failures=self.fleet_methods.own_failures,
        )
        return SearchMethods(
            self.context,
            self._new_fanout(),
            host_search,
            self.alert_methods.alerts,
            self._name_of,
            self.changes.stored_rows,
            lambda hits: self._remote_logs.search(hits, self._missing_daemons.rows()),
        )

    @cached_property
    def doctor_methods(self) -> DoctorMethods:
        return DoctorMethods(
            SelfChecks(self.context, self._federation, self._chains, self._code_watch),
            self._swim,
            self.network.paths,
            local_node=self._local_node,
            fanout=self.fanout,
            chains=self._chains,
            name_conflicts=self.network.name_conflicts,
            version_checks=self.workload.access.version_checks,
            gate=self.workload.access.gate,
            alert_checks=self.contact_methods.doctor_checks,
            lists=self.lists,
        )

    @cached_property
    def image_watch(self) -> ImageWatch:
        return ImageWatch(self.context, self.resources.tasks.of("images"))

    @cached_property
    def suggester(self) -> Suggester:
        return Suggester(self.port_coverage)

    @cached_property
    def port_coverage(self) -> PortCoverage:
        workload = self.workload
        return PortCoverage(self._swim, self._chains, workload.host_services, workload.checks.of_mesh)

    @cached_property
    def job_obstacles(self) -> JobObstacles:
        return JobObstacles(self.context, self.fanout)

    def _remote_rows(self) -> RemoteRows:
        """Creates the reader through which alert rules get the lists of all nodes, such as their daemons and disks."""

        async def cause_in_log(node: int, name: str) -> str:
            swim = self._swim
            member = swim.local if node == swim.local.id else swim.members.get(node)
            if member is None or not member.present:
                return ""
            return await self.service_methods.cause_in_log(member, name)

        sources = DetailSources(
            self.lists.gather, self._pages.last_seen, cause_in_log, self.workload.checks.probe_again
        )
        return RemoteRows(self.context.mesh, self._federation, sources, lambda: self.alerts.spec.values())

    def _report_sources(self) -> ReportSources:

        async def frame() -> WatchFrame:
            return self.alert_methods.with_alerts(await self._watch_methods.whole_frame())

        return ReportSources(self.context.mesh, self.lists, frame)

    def exporter(self) -> Exporter:
        """Creates this node's Prometheus exporter."""
        return Exporter(
            self.context,
            self.alerts,
            table=self._table,
            local_node=self._local_node,
            missing_daemons=self._missing_daemons,
            fanout=self.fanout,
            checks=self.workload.checks,
            lists=self.lists,
            history=self.load_history,
        )
