"""Creates all RPC methods that a node serves over its SSH links. `agent.core.rights` defines who may call each."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from agent.alerts.wiring.alert_setup import make_alerts
from agent.core.api.alerts import (
    ALERT_RULES,
    OWN_ALERTS,
    OWN_TEST_CONTACT,
    OWN_UNSENDABLE,
    TEST_ALERT,
    TEST_CONTACT,
    UNSENDABLE,
)
from agent.core.api.audit import AUDIT, OWN_CHAINS, OWN_REFUSALS
from agent.core.api.commands import SELF_TEST
from agent.core.api.doctor import DOCTOR
from agent.core.api.events import EVENTS, FOLLOW, OTHERS_EVENTS, OWN_EVENTS
from agent.core.api.history import OWN_SERVICE_HISTORY, SERVICE_HISTORY
from agent.core.api.logs import DAEMON_LOG
from agent.core.api.masking import MASK_SECRETS
from agent.core.api.meshes import MESHES
from agent.core.api.node_page import LAST, NODE
from agent.core.api.nodes import NODES, RESOLVE
from agent.core.api.reach import OWN_REACH, REACH
from agent.core.api.search import OWN_SEARCH, SEARCH
from agent.core.api.specs import READS_SPEC, SPEC, SPEC_TEXT, UnconfirmedChange
from agent.core.api.user_chains import HOLDERS, TAIL
from agent.core.api.watch import WATCH, WatchFrame
from agent.core.lists.alerts import ALERTS
from agent.core.lists.chains import CHAINS
from agent.core.lists.changes import CHANGES
from agent.core.lists.checks import CHECKS
from agent.core.lists.contacts import CONTACTS
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.defects import DEFECTS
from agent.core.lists.disks import DISKS, DU, ListedDisk, ListedEntry
from agent.core.lists.failures import FAILURES
from agent.core.lists.hardware import HARDWARE
from agent.core.lists.jobs import JOBS
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Query, Report, UnreadSource
from agent.core.lists.operators import OPERATORS
from agent.core.lists.orders import ORDERS
from agent.core.lists.patches import PATCHES
from agent.core.lists.processes import PROCESSES, USAGE
from agent.core.lists.secrets import SECRETS
from agent.core.lists.services import SERVICES
from agent.core.lists.specs import SPECS
from agent.core.lists.unconfirmed import UNCONFIRMED
from agent.core.lists.unwatched import UNWATCHED
from agent.exec.exec_sessions import ExecSessions
from agent.exec.self_test import SelfTest
from agent.exec.witness import Witnesses
from agent.host.disks.folder_walks import with_containers
from agent.jobs.job_methods import JobMethods
from agent.mesh.access.guard import Guard
from agent.mesh.federation.fanout import Fanout
from agent.mesh.network.relay import Relay
from agent.node.gossip import Gossip
from agent.node.network import Network
from agent.node.reject_counters import RejectCounters
from agent.node.resources import NodeResources
from agent.node.workload import Workload
from agent.process.build_id import CodeWatch
from agent.programs import build_support
from agent.programs.reconciler.inputs import LocalFailure
from agent.rpc.change_methods import ChangeMethods
from agent.rpc.fleet_methods import FleetMethods
from agent.rpc.forward import Forwarder
from agent.rpc.greet_methods import GreetMethods
from agent.rpc.history_sources import HistorySources
from agent.rpc.lists import Lists
from agent.rpc.load_history import LoadHistory, PastLoads
from agent.rpc.local_node import LocalNode
from agent.rpc.mask_secrets import mask_secrets
from agent.rpc.member_methods import MemberMethods
from agent.rpc.member_rows import MemberRows
from agent.rpc.missing_daemons import MissingDaemons
from agent.rpc.op_methods import OpMethods
from agent.rpc.related_changes import NodeHealth, RelatedChanges
from agent.rpc.remote_logs import RemoteLogs
from agent.rpc.resolve import NodeResolver
from agent.rpc.service_methods import ServiceMethods
from agent.rpc.spec_methods import SpecMethods
from agent.rpc.sshd_methods import SshdMethods
from agent.rpc.unwatched import Sources, Unwatched
from agent.rpc.watchers import Watchers
from discovery.errors import Refused
from discovery.links import Handler, Link
from discovery.rpc import Declaration, StreamMethod

if TYPE_CHECKING:
    from agent.alerts.collect.remote_rows import RemoteRows
    from agent.alerts.reports.report_sources import ReportSources
    from agent.alerts.wiring.alert_methods import AlertMethods
    from agent.alerts.wiring.contact_methods import ContactMethods
    from agent.metrics.exporter import Exporter
    from agent.rpc.audit_methods import AuditMethods
    from agent.rpc.chain_methods import ChainMethods
    from agent.rpc.doctor_methods import DoctorMethods
    from agent.rpc.event_collector import EventCollector
    from agent.rpc.node_page import NodePages
    from agent.rpc.node_table import NodeTable
    from agent.rpc.operator_methods import OperatorMethods
    from agent.rpc.past_usage import PastUsage
    from agent.rpc.reach_methods import ReachMethods
    from agent.rpc.read_methods import ReadMethods
    from agent.rpc.search_methods import SearchMethods
    from agent.rpc.service_history import ServiceHistoryMethods
    from agent.rpc.watch_methods import WatchMethods


class NodeMethods:
    """Creates and owns a node's RPC handlers. `table()` returns them by name, for incoming and outgoing links alike."""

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
        self._resources = resources
        self._gossip = gossip
        self._network = network
        self._workload = workload
        context = self._context = resources.context
        swim = gossip.swim
        federation = network.federation
        self._relay = relay
        self._member_rows = member_rows
        self._code_watch = code_watch
        self._counters = counters
        self._name_of = gossip.names.name_of
        self._resolver = NodeResolver(context, swim, federation, federation.inventory)
        self._forwarder = Forwarder(context, self._resolver, federation.directory_client, network.router)
        self._fanout = self._new_fanout()
        self.lists = Lists(context, self._fanout)
        self._local_node = LocalNode(context, workload.engine, workload.assignments, self._name_of)
        self._missing_daemons = MissingDaemons(
            federation.inventory, swim, workload.chains, workload.assignments
        )
        self._remote_logs = RemoteLogs(context, swim, self._resolver, self._forwarder, workload.last_copies)
        self.watchers = Watchers(swim.watch_changes(vitals=True))
        self._history_sources = HistorySources(context, self._fanout, self._resolver)
        self._load_history = LoadHistory(context, workload.chains, self._history_sources)
        self._make_commands()
        self._make_lists()
        self._make_alerts(member_rows)
        self._serve_lists()

    def _new_fanout(self) -> Fanout:
        """Returns a `Fanout` with its own concurrency limit, so that slow calls don't delay other methods."""
        return Fanout(self._gossip.swim, self._network.federation, self._network.router)

    def _make_commands(self) -> None:
        """Creates the handlers for signed operations, jobs, SSH connections and remote commands."""
        context = self._context
        forwarder = self._forwarder
        workload = self._workload
        engine = workload.engine
        ops = workload.ops
        self._op_methods = OpMethods(
            context,
            self._gossip.swim,
            forwarder,
            processor=ops,
            authority=workload.chains.authority,
            invitations=workload.access.invitations,
            duplicates=workload.chains.duplicates,
        )
        self._job_methods = JobMethods(workload.jobs, forwarder)
        self._sshd_methods = SshdMethods(context, forwarder, ops, self._name_of, context.settings.ssh_port)
        self.exec_sessions = ExecSessions(
            context,
            forwarder,
            ops,
            self._resources.shutdown,
            Witnesses(self._gossip.swim, self._new_fanout(), context.settings.ssh_port),
            report_failure=lambda target, reason: engine.publish_nowait(
                LocalFailure("unconfirmed", target, reason)
            ),
        )

    def _make_lists(self) -> None:
        """Creates the handlers that gather rows from all nodes."""
        context = self._context
        swim = self._gossip.swim
        workload = self._workload
        fanout = self._fanout
        chains = workload.chains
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
        self._related_changes = RelatedChanges(context, swim, fanout, self.changes, health)
        self._fleet_methods = FleetMethods(
            context,
            fanout,
            self.lists,
            local_node=self._local_node,
            missing_daemons=self._missing_daemons,
            past_loads=PastLoads(context, swim, chains, name_of),
            chains=chains,
            host_failures=workload.host_failures,
            last_copies=workload.last_copies,
            changes=self._related_changes.own_changes_if_ready,
        )
        self._spec_methods = SpecMethods(context, chains)
        self._service_methods = ServiceMethods(
            context,
            self._forwarder,
            self._remote_logs,
            workload.host_services,
            workload.engine.daemons,
        )

    def _serve_lists(self) -> None:
        """Registers the functions that read and gather the rows of each list.

        The lambdas delay the creation of a handler until its list is requested.
        """
        serve = self.lists.serve
        fleet = self._fleet_methods
        workload = self._workload

        async def unconfirmed(query: Query) -> Report[UnconfirmedChange]:
            return Report([*self.exec_sessions.unconfirmed_rows(), *workload.chains.trial.rows()])

        async def services(query: Query) -> Report[Row]:
            if query.brief and query.all:
                return await workload.host_services.states()
            if query.brief:
                return workload.host_services.brief(await workload.failed_services.services())
            return await workload.host_services.services(query.all, query.units, usage=query.usage)

        async def disks(query: Query) -> Report[ListedDisk]:
            report = await workload.disks.report(query)
            workload.folders.prepare_alerts()
            return report

        async def folder_entries(query: Query) -> Report[ListedEntry]:
            return await with_containers(
                await workload.folders.report(query), workload.host_services.container_at
            )

        serve(DISKS, disks)
        serve(DU, folder_entries)
        serve(USAGE, lambda query: self._past_usage.own(query), lambda query: self._past_usage.gather(query))
        serve(HARDWARE, workload.hardware.rows)
        unwatched = Unwatched(self._context, self._gossip.swim, self._fanout, self.lists, self._sources())
        serve(UNWATCHED, unwatched.own, unwatched.gather)
        serve(
            DEFECTS,
            lambda query: self._doctor_methods.own_defects(query),
            lambda query: self._doctor_methods.defects(query),
        )
        serve(SERVICES, services, fleet.services)
        serve(PROCESSES, workload.host_services.processes)
        serve(UNCONFIRMED, unconfirmed)
        serve(DAEMONS, fleet.own_daemons, fleet.daemons)
        serve(FAILURES, fleet.own_failures, fleet.failures)
        serve(CHANGES, self.changes.own_changes, self.changes.changes)
        serve(ALERTS, gather=lambda query: self._alert_methods.alerts(query))
        serve(CHAINS, gather=lambda query: self._audit_methods.chains(query))
        serve(CHECKS, gather=workload.checks.gather)
        serve(JOBS, gather=self._job_methods.jobs)
        serve(PATCHES, workload.patches.patches)
        serve(
            OPERATORS,
            lambda query: self._operator_methods.own_operators(query),
            lambda query: self._operator_methods.operators(query),
        )
        serve(ORDERS, gather=lambda query: self._chain_methods.orders(query))
        serve(
            CONTACTS,
            lambda query: self._contact_methods.own_contacts(query),
            lambda query: self._contact_methods.contacts(query),
        )
        serve(SECRETS, gather=lambda query: self._chain_methods.secrets(query))
        serve(SPECS, gather=self._spec_methods.specs)

    # An idle agent uses none of the following handlers, so each is imported and created at its first request.

    @cached_property
    def _pages(self) -> NodePages:
        from agent.rpc.node_page import NodePages

        return NodePages(
            self._context,
            self._gossip.swim,
            resolver=self._resolver,
            table=self._table,
            local_node=self._local_node,
            chains=self._workload.chains,
            last_copies=self._workload.last_copies,
            name_of=self._name_of,
            counters=self._counters.totals,
        )

    @cached_property
    def _read_methods(self) -> ReadMethods:
        from agent.rpc.read_methods import ReadMethods

        return ReadMethods(
            self._context,
            self._network.federation,
            self._forwarder,
            self._remote_logs,
            resolver=self._resolver,
            table=self._table,
            pages=self._pages,
            local_node=self._local_node,
            engine=self._workload.engine,
        )

    @cached_property
    def _service_history(self) -> ServiceHistoryMethods:
        from agent.rpc.service_history import ServiceHistoryMethods

        return ServiceHistoryMethods(
            self._context, self._workload.chains.store, self._history_sources, self._workload.host_services
        )

    @cached_property
    def _event_collector(self) -> EventCollector:
        from agent.rpc.event_collector import EventCollector

        return EventCollector(self._context, self._fanout)

    @cached_property
    def _chain_methods(self) -> ChainMethods:
        from agent.rpc.chain_methods import ChainMethods

        return ChainMethods(
            self._context,
            self._gossip.swim,
            self._forwarder,
            chains=self._workload.chains,
            assignments=self._workload.assignments,
            name_of=self._name_of,
        )

    @cached_property
    def _audit_methods(self) -> AuditMethods:
        from agent.rpc.audit_methods import AuditMethods

        return AuditMethods(
            self._context,
            self._fanout,
            chains=self._workload.chains,
            data=self._workload.data,
            name_of=self._name_of,
            jobs=self._workload.jobs.rows,
        )

    @cached_property
    def _reach_methods(self) -> ReachMethods:
        from agent.rpc.reach_methods import ReachMethods

        return ReachMethods(self._context, self._new_fanout(), self._sshd_methods.caller_name)

    @cached_property
    def _past_usage(self) -> PastUsage:
        from agent.rpc.past_usage import PastUsage

        return PastUsage(
            self._context, self._gossip.swim, self._fanout, self.lists, self._workload.chains, self._name_of
        )

    @cached_property
    def _operator_methods(self) -> OperatorMethods:
        from agent.rpc.operator_methods import OperatorMethods

        return OperatorMethods(
            self._workload.chains, self._workload.access.copied_lines, self._fanout.inventory, self.lists
        )

    @cached_property
    def _table(self) -> NodeTable:
        from agent.rpc.node_table import NodeTable

        return NodeTable(
            self._context.home,
            self._gossip.swim,
            self._network.federation,
            self._member_rows,
            self._network.federation.inventory,
        )

    @cached_property
    def _watch_methods(self) -> WatchMethods:
        from agent.rpc.watch_methods import WatchMethods

        return WatchMethods(
            self._context,
            self._gossip.swim,
            self._network.federation,
            self._table,
            self._member_rows,
            self._network.federation.inventory,
            self.watchers,
            self._counters.totals,
        )

    @cached_property
    def _alert_methods(self) -> AlertMethods:
        from agent.alerts.wiring.alert_methods import AlertMethods

        return AlertMethods(self._context, self.alerts, self._fanout, self._watch_methods.watch)

    @cached_property
    def _contact_methods(self) -> ContactMethods:
        from agent.alerts.wiring.contact_methods import ContactMethods

        return ContactMethods(self._context, self.alerts, self._fanout, self.lists)

    @cached_property
    def _search_methods(self) -> SearchMethods:
        from agent.rpc.host_search import HostSearch
        from agent.rpc.search_methods import SearchMethods

        workload = self._workload
        host_search = HostSearch(
            self._context,
            workload.engine,
            workload.chains,
            local_node=self._local_node,
            host_services=workload.host_services,
            failures=self._fleet_methods.own_failures,
        )
        return SearchMethods(
            self._context,
            self._new_fanout(),
            host_search,
            self._alert_methods.alerts,
            self._name_of,
            self.changes.stored_rows,
            lambda hits: self._remote_logs.search(hits, self._missing_daemons.rows()),
        )

    @cached_property
    def _doctor_methods(self) -> DoctorMethods:
        from agent.rpc.doctor_methods import DoctorMethods, SelfChecks

        network = self._network
        chains = self._workload.chains
        return DoctorMethods(
            SelfChecks(self._context, network.federation, chains, self._code_watch),
            self._gossip.swim,
            network.paths,
            local_node=self._local_node,
            fanout=self._fanout,
            chains=chains,
            name_conflicts=network.name_conflicts,
            alert_checks=self._contact_methods.doctor_checks,
            lists=self.lists,
        )

    @cached_property
    def _suggestion_handlers(self) -> dict[str, Any]:
        """The handlers of the list `suggestions`, built at first use. They decode their requests themselves."""
        from agent.checks.suggester import Suggester  # late: only `qd suggest` needs these
        from agent.core.lists.suggestions import SUGGESTIONS

        workload = self._workload
        suggester = Suggester(
            self._gossip.swim, workload.chains, workload.host_services, workload.checks.of_mesh
        )
        self.lists.serve(SUGGESTIONS, suggester.report)
        return self.lists.methods_of(SUGGESTIONS)

    @cached_property
    def _config_handlers(self) -> dict[str, Any]:
        """The handlers of the list `config`, built at first use."""
        from agent.core.lists.config import CONFIG, ListedSetting  # late: only `qd config` needs these
        from agent.rpc.setting_rows import setting_rows

        async def report(query: Query) -> Report[ListedSetting]:
            context = self._context
            tags = self._gossip.swim.local.record.tags
            actual = {"name": context.name, "port": context.local_addr[1], "tag": tags}
            return Report(setting_rows(context.host_settings, actual))

        self.lists.serve(CONFIG, report)
        return self.lists.methods_of(CONFIG)

    def _sources(self) -> Sources:
        """Returns the callbacks from which the list `unwatched` reads the state of this agent's monitoring."""
        workload = self._workload
        readers = (
            workload.disks,
            workload.hardware,
            workload.patches,
            workload.checks,
            self.changes.tracker,
            self._resources.failures,
        )

        def unread_sources() -> list[UnreadSource]:
            unread = list(workload.failed_services.unwatched())
            for reader in readers:
                unread += reader.unread()
            return unread

        def source_names() -> list[str]:
            return [
                *workload.host_services.sources(),
                *workload.hardware.names(),
                *workload.patches.names(),
                *(disk.row.mount for disk in workload.disks.disks),
            ]

        def duplicate_keys() -> dict[str, str]:
            return {text.partition(" at ")[0]: text for text in workload.chains.duplicates.problems()}

        return Sources(
            unread_sources,
            source_names,
            workload.host_services.states,
            duplicate_keys,
            self.alerts.waiting_contacts,
        )

    def _make_alerts(self, member_rows: MemberRows) -> None:
        self.alerts = make_alerts(
            self._context,
            self._gossip.pool,
            self._resources.shutdown,
            self._workload.engine,
            self._workload.chains,
            member_rows,
            self._network.federation.inventory,
            others=self._remote_rows,
            daemons_by_spec=self._missing_daemons.assigned_to_dead_node,
            turns=self._workload.jobs.turns,
            report_sources=self._report_sources,
        )

    def _remote_rows(self) -> RemoteRows:
        """Creates the reader through which alert rules get the lists of all nodes, such as their daemons and disks."""
        # Imported late, because these load the views, which only nodes that send notifications need.
        from agent.alerts.collect.alert_details import DetailSources
        from agent.alerts.collect.remote_rows import RemoteRows

        async def cause_in_log(node: int, name: str) -> str:
            swim = self._gossip.swim
            member = swim.local if node == swim.local.id else swim.members.get(node)
            if member is None or not member.present:
                return ""
            return await self._service_methods.cause_in_log(member, name)

        sources = DetailSources(
            self.lists.gather, self._pages.last_seen, cause_in_log, self._workload.checks.probe_again
        )
        return RemoteRows(
            self._context.mesh,
            self._network.federation,
            sources,
            lambda: self.alerts.spec.values(),
        )

    def _report_sources(self) -> ReportSources:
        # Imported late, because only the node that sends reports needs it.
        from agent.alerts.reports.report_sources import ReportSources

        async def frame() -> WatchFrame:
            return self._alert_methods.with_alerts(await self._watch_methods.whole_frame())

        return ReportSources(self._context.mesh, self.lists, frame)

    def exporter(self) -> Exporter:
        """Creates this node's Prometheus exporter."""
        from agent.metrics.exporter import Exporter  # late: only a node with --metrics needs it

        return Exporter(
            self._context,
            self.alerts,
            table=self._table,
            local_node=self._local_node,
            missing_daemons=self._missing_daemons,
            fanout=self._fanout,
            checks=self._workload.checks,
            lists=self.lists,
            history=self._load_history,
        )

    def table(self) -> dict[str, Handler]:
        """Returns all RPC handlers by method name, each wrapped in its permission check."""
        context = self._context
        guard = Guard(
            context.id,
            context.name,
            context.settings.max_role,
            self._record_refusal,
            self._workload.access.lock_outs.is_expelled,
            context.settings.restriction,
        )
        masking = MASK_SECRETS.serve(partial(mask_secrets, guard, context.folder.secrets))
        return guard.protect({**self._peer_methods(), **self._client_methods(), **masking})

    def _record_refusal(self, refusal: Refused, method: str, link: Link, target: str) -> None:
        caller = self._sshd_methods.caller_name(link.login)
        self._workload.ops.record_refused_login(refusal, method, target, link.login, caller)

    def _peer_methods(self) -> dict[str, Handler]:
        """Returns the methods that nodes call on each other for membership, keys and replication."""
        network = self._network
        workload = self._workload
        pool = self._gossip.pool
        members = MemberMethods(pool, network.federation, network.connections, network.router)
        return {
            **READS_SPEC.serve(build_support.reads_spec),
            **members.methods(),
            **network.paths.methods(),
            **network.federation.directory_server.methods(),
            **network.keys.methods(),
            **workload.access.invitations.methods(),
            **workload.access.lock_outs.methods(),
            **GreetMethods(network.seeds, network.federation.backbone, self._fanout).methods(),
            **network.federation.inventory_sync.methods(),
            **network.federation.watch.sync.methods(),
            **self._relay.methods(),
            **workload.chains.replicas.methods(),
            **workload.data.methods(),
            **workload.last_copies.methods(),
            **workload.snapshots.methods(),
            **workload.secrets.methods(),
            **workload.checks.methods(),
        }

    def _client_methods(self) -> dict[str, Handler]:
        """Returns the methods that commands and consoles call, and the `own_*` methods that supply each node's share."""
        with_changes = self._related_changes.with_changes
        return {
            **self._op_methods.methods(),
            **self._fleet_methods.methods(),
            **_lazy_methods(
                lambda: self._read_methods.methods(), NODES, MESHES, EVENTS, FOLLOW, DAEMON_LOG, RESOLVE
            ),
            **NODE.serve(with_changes(lambda link, request: self._read_methods.node(link, request))),
            **LAST.serve(with_changes(lambda link, request: self._read_methods.last(link, request))),
            **_lazy_methods(lambda: self._event_collector.methods(), OWN_EVENTS, OTHERS_EVENTS),
            **_lazy_methods(lambda: self._chain_methods.methods(), SPEC, HOLDERS, TAIL),
            **SPEC_TEXT.serve(self._spec_methods.spec_text),
            **_lazy_methods(lambda: self._audit_methods.methods(), AUDIT, OWN_REFUSALS, OWN_CHAINS),
            **_lazy_list("suggestions", lambda: self._suggestion_handlers),
            **_lazy_list("config", lambda: self._config_handlers),
            **DOCTOR.serve(lambda link, request: self._doctor_methods.doctor(link, request)),
            **SELF_TEST.serve(SelfTest(self._context).run),
            **self._load_history.methods(),
            **_lazy_methods(lambda: self._service_history.methods(), SERVICE_HISTORY, OWN_SERVICE_HISTORY),
            **self.lists.methods(),
            **self._job_methods.methods(),
            **_lazy_methods(lambda: self._reach_methods.methods(), REACH, OWN_REACH),
            **self._service_methods.methods(),
            **self._sshd_methods.methods(),
            **self.exec_sessions.methods(),
            **_lazy_methods(
                lambda: self._alert_methods.methods(),
                UNSENDABLE,
                OWN_UNSENDABLE,
                ALERT_RULES,
                WATCH,
                OWN_ALERTS,
                TEST_ALERT,
            ),
            **_lazy_methods(lambda: self._contact_methods.methods(), TEST_CONTACT, OWN_TEST_CONTACT),
            **_lazy_methods(lambda: self._search_methods.methods(), SEARCH, OWN_SEARCH),
        }


def _lazy_methods(
    handlers: Callable[[], Mapping[str, Any]], *methods: Declaration[Any, Any]
) -> dict[str, Handler]:
    """Returns a handler for each call or stream in `methods`, which delegates to the entry in `handlers()`.

    `handlers` isn't called until a request arrives, so it can import the code that serves the methods.
    """

    def delegate(method: Declaration[Any, Any]) -> Handler:
        async def call(link: Link, params: object) -> object:
            return await handlers()[method.name](link, params)

        async def stream(link: Link, params: object) -> AsyncIterator[object]:
            async with contextlib.aclosing(handlers()[method.name](link, params)) as items:
                async for item in items:
                    yield item

        return stream if isinstance(method, StreamMethod) else call

    return {method.name: delegate(method) for method in methods}


def _lazy_list(name: str, handlers: Callable[[], dict[str, Any]]) -> dict[str, Handler]:
    """Returns the two methods of a list whose code is loaded at the first request."""

    async def stream(link: Link, params: object) -> AsyncIterator[object]:
        async for frame in handlers()[name](link, params):
            yield frame

    async def own(link: Link, params: object) -> object:
        return await handlers()[f"own_{name}"](link, params)

    return {name: stream, f"own_{name}": own}
