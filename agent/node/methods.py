"""The table of all methods that a node serves over its SSH links, each with the logins that may call it."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from agent.alerts.alert_methods import AlertMethods
from agent.alerts.alert_setup import make_alerts
from agent.core.reconciler.inputs import LocalFailure
from agent.engine import build_support
from agent.exec.confirm_methods import ConfirmMethods
from agent.exec.exec_sessions import ExecSessions
from agent.exec.jobs.job_methods import JobMethods
from agent.exec.self_test import SelfTest
from agent.mesh.network.call_params import (
    ANY_ROLE,
    ANYBODY,
    CARRIERS,
    HOME,
    JOIN,
    KNOCK,
    MEMBER,
    MESH,
    READERS,
    calls,
    streams,
)
from agent.mesh.network.relay import Relay
from agent.mesh.network.ssh_join import answer_join
from agent.node.base import Base
from agent.node.gossip import Gossip
from agent.node.network import Network
from agent.node.reject_counters import RejectCounters
from agent.node.workload import Workload
from agent.process.build_id import CodeWatch
from agent.rpc.audit_methods import AuditMethods
from agent.rpc.chain_methods import ChainMethods
from agent.rpc.change_methods import ChangeMethods
from agent.rpc.doctor_methods import DoctorMethods, SelfChecks
from agent.rpc.event_collector import EventCollector
from agent.rpc.fanout import Fanout
from agent.rpc.fleet_methods import FleetMethods
from agent.rpc.forward import Forwarder
from agent.rpc.host_search import HostSearch
from agent.rpc.load_history import LoadHistory, PastLoads
from agent.rpc.local_node import LocalNode
from agent.rpc.member_methods import MemberMethods
from agent.rpc.member_rows import MemberRows
from agent.rpc.missing_daemons import MissingDaemons
from agent.rpc.node_page import NodePages
from agent.rpc.node_table import NodeTable
from agent.rpc.node_trouble import NodeTrouble
from agent.rpc.op_methods import OpMethods
from agent.rpc.reach_methods import ReachMethods
from agent.rpc.read_methods import ReadMethods
from agent.rpc.remote_logs import RemoteLogs
from agent.rpc.resolve import NodeResolver
from agent.rpc.search_methods import SearchMethods
from agent.rpc.service_methods import ServiceMethods
from agent.rpc.spec_methods import SpecMethods
from agent.rpc.sshd_methods import SshdMethods
from agent.rpc.trouble_changes import TroubleChanges
from agent.rpc.watch_methods import Watchers, WatchMethods
from discovery.links import Handler

if TYPE_CHECKING:
    from agent.alerts.metrics.exporter import Exporter
    from agent.alerts.remote_rows import RemoteRows


class NodeMethods:
    """The methods of one node. `table()` is what its listener serves, and its own links too."""

    def __init__(
        self,
        base: Base,
        gossip: Gossip,
        network: Network,
        workload: Workload,
        *,
        member_rows: MemberRows,
        code_watch: CodeWatch,
        relay: Relay,
        counters: RejectCounters,
    ) -> None:
        context, pool, swim, name_of = base.context, gossip.pool, gossip.swim, gossip.names.name_of
        connections, router, federation = network.connections, network.router, network.federation
        engine, chains, assignments = workload.engine, workload.chains, workload.assignments
        ops, data, inventory = workload.ops, workload.data, federation.inventory
        self._context, self._federation, self._relay, self._chains, self._data = (
            context,
            federation,
            relay,
            chains,
            data,
        )
        self._last_copies, self._snapshots = workload.last_copies, workload.snapshots
        self._keys, self._invitations = network.keys, network.invitations
        self._answer_join = partial(answer_join, pool)
        self.watchers = Watchers()

        resolver = NodeResolver(context, swim, federation, inventory)
        table = self._table = NodeTable(context.home, swim, federation, member_rows, inventory)
        local_node = self._local_node = LocalNode(context, engine, assignments, name_of)
        pages = NodePages(
            context,
            swim,
            resolver=resolver,
            table=table,
            local_node=local_node,
            chains=chains,
            last_copies=workload.last_copies,
            name_of=name_of,
            counters=counters.counted,
        )
        forwarder = Forwarder(context, resolver, federation.directory_client, router)
        fanout = self._fanout = Fanout(swim, federation, router)
        self._missing_daemons = MissingDaemons(inventory, swim, chains, assignments)
        self._member_methods = MemberMethods(pool, federation, connections, router)
        self._op_methods = OpMethods(
            context,
            swim,
            forwarder,
            processor=ops,
            authority=chains.authority,
            invitations=network.invitations,
        )
        remote_logs = RemoteLogs(context, swim, resolver, forwarder, workload.last_copies)
        self._read_methods = ReadMethods(
            context,
            federation,
            forwarder,
            remote_logs,
            resolver=resolver,
            table=table,
            pages=pages,
            local_node=local_node,
            engine=engine,
        )
        self._watch_methods = WatchMethods(
            context, swim, federation, table, member_rows, inventory, self.watchers, counters.counted
        )
        trouble = NodeTrouble(local_node, workload.failed_services)
        self.changes = ChangeMethods(
            context,
            swim,
            fanout,
            chains,
            name_of=name_of,
            host_services=workload.host_services,
            is_well=trouble.is_well,
            is_reporter=workload.failed_services.is_reporter,
        )
        self._trouble_changes = TroubleChanges(context, swim, fanout, self.changes, trouble)
        self._fleet_methods = FleetMethods(
            context,
            fanout,
            local_node=local_node,
            missing_daemons=self._missing_daemons,
            past_loads=PastLoads(context, swim, chains, name_of),
            chains=chains,
            failed_services=workload.failed_services,
            changes=self._trouble_changes.own_soon,
        )
        self._load_history = LoadHistory(context, swim, chains, fanout, resolver)
        self._event_collector = EventCollector(context, fanout)
        self._chain_methods = ChainMethods(
            context, swim, forwarder, chains=chains, assignments=assignments, name_of=name_of
        )
        self._spec_methods = SpecMethods(context, chains)
        self._audit_methods = AuditMethods(context, fanout, chains=chains, data=data, name_of=name_of)
        self._service_methods = ServiceMethods(
            context, fanout, forwarder, remote_logs, workload.host_services, workload.engine.daemons
        )
        self._job_methods = JobMethods(workload.jobs, forwarder, name_of)
        self._sshd_methods = SshdMethods(context, forwarder, ops, name_of, context.settings.ssh_port)
        self._reach_methods = ReachMethods(
            context, Fanout(swim, federation, router), self._sshd_methods.caller_name
        )
        self.exec_sessions = ExecSessions(
            context,
            forwarder,
            ops,
            base.life,
            report_failure=lambda what, why: engine.publish_nowait(LocalFailure("unconfirmed", what, why)),
        )
        self._self_test = SelfTest(context)
        self._confirm_methods = ConfirmMethods(
            context, fanout, [self.exec_sessions.unconfirmed_rows, chains.trial.rows]
        )
        self.alerts = make_alerts(
            context,
            pool,
            base.life,
            engine,
            chains,
            member_rows,
            inventory,
            others=self._remote_rows,
            daemons_by_spec=self._missing_daemons.belonging_to,
        )
        self._alert_methods = AlertMethods(context, self.alerts, fanout, self._watch_methods.watch)
        host_search = HostSearch(
            context,
            engine,
            chains,
            local_node=local_node,
            host_services=workload.host_services,
            failures=self._fleet_methods.own_failures,
        )
        self._search_methods = SearchMethods(
            context,
            Fanout(swim, federation, router),
            host_search,
            self._alert_methods.alerts,
            name_of,
            self.changes.known_rows,
            lambda found: remote_logs.search(found, self._missing_daemons.rows()),
        )
        self._doctor_methods = DoctorMethods(
            SelfChecks(context, federation, chains, code_watch),
            swim,
            connections,
            local_node=local_node,
            fanout=fanout,
            chains=chains,
            name_conflicts=network.name_conflicts,
            alert_checks=self.alerts.doctor_checks,
            failed_services=self._fleet_methods.failed_services,
        )

    def _remote_rows(self) -> RemoteRows:
        """Returns rows of other nodes for alerts, other than those of the nodes themselves."""
        from agent.alerts.remote_rows import (
            RemoteRows,  # late: loads agent.core.views, which only notifiers need
        )

        return RemoteRows(
            self._context.mesh,
            self._federation,
            daemons=self._fleet_methods.daemons,
            services=self._service_methods.services,
            failures=self._fleet_methods.failures,
            chains=self._audit_methods.chains,
            jobs=self._job_methods.rows,
        )

    def exporter(self) -> Exporter:
        """Returns the metrics of this node, for Prometheus."""
        from agent.alerts.metrics.exporter import Exporter  # late: only a node with --metrics needs it

        return Exporter(
            self._context,
            self.alerts,
            table=self._table,
            local_node=self._local_node,
            missing_daemons=self._missing_daemons,
            fanout=self._fanout,
        )

    def table(self) -> dict[str, Handler]:
        """Returns every method of the node: those of `methods`, and of parts that check their callers themselves."""
        return {
            **self.methods(),
            **self._service_methods.methods(),
            **self._sshd_methods.methods(),
            **self.exec_sessions.methods(),
            **self._alert_methods.methods(),
            **self._search_methods.methods(),
        }

    def methods(self) -> dict[str, Handler]:
        between, ops, looking, every = (
            self._member_methods,
            self._op_methods,
            self._read_methods,
            self._fleet_methods,
        )
        reading, recorded = self._chain_methods, self._audit_methods
        return {
            "hello": calls(ANYBODY, ops.hello, ANY_ROLE),
            "push_pull": calls({MEMBER}, between.push_pull),
            "gossip": calls({MEMBER}, between.gossip),
            "knock": calls({KNOCK}, self._answer_join),
            **self._federation.inventory_sync.methods(),
            "challenge": calls(ANYBODY, ops.challenge, ANY_ROLE),
            "op": calls(ANYBODY, ops.op, ANY_ROLE),
            "known_keys": calls(ANYBODY, ops.known_keys, ANY_ROLE),
            "nodes": streams(READERS, looking.nodes),
            "node": calls({*READERS, MEMBER, MESH}, self._trouble_changes.added_to(looking.node)),
            "last": calls({*READERS, MEMBER}, self._trouble_changes.added_to(looking.last)),
            "directory": streams({MEMBER, MESH}, self._federation.directory_server.directory),
            "by_relay": calls({MEMBER}, between.by_relay),
            "backbone_push_pull": calls({"backbone"}, between.backbone_push_pull),
            "meshes": calls(READERS, looking.meshes),
            "events": streams({*READERS, MEMBER, MESH}, looking.events),
            "follow": streams({*READERS, MEMBER, MESH}, looking.follow),
            "watch": streams(READERS, self._watch_methods.watch),
            **self._relay.methods(),
            "daemons": streams(READERS, every.daemons),
            "failures": streams(READERS, every.failures),
            "own_daemons": calls(CARRIERS, every.own_daemons),
            "own_events": calls(CARRIERS, self._event_collector.own_events),
            "others_events": calls(READERS, self._event_collector.others_events),
            "own_failures": calls(CARRIERS, every.own_failures),
            "dead_failures": calls(CARRIERS, every.dead_failures),
            "past": streams(READERS, every.past),
            "own_past": calls(CARRIERS, every.own_past),
            **self._load_history.methods(),
            "daemon_log": streams({*READERS, MEMBER, MESH}, looking.daemon_log),
            "spec": calls(ANYBODY, reading.spec),
            **self.changes.methods(),
            **self._job_methods.methods(),
            "specs": calls(READERS, self._spec_methods.specs),
            "spec_text": calls(READERS, self._spec_methods.spec_text),
            build_support.METHOD: calls({MEMBER}, build_support.reads_spec),
            "audit": calls(READERS, recorded.audit),
            "operators": calls(READERS, reading.roster),
            "orders": calls(READERS, reading.orders),
            "own_refusals": calls({MEMBER}, recorded.own_refusals),
            **{name: calls({MEMBER}, method) for name, method in self._chains.replicas.methods().items()},
            **self._reach_methods.methods(),
            **self._confirm_methods.methods(),
            "resolve": calls(READERS, looking.resolve),
            "doctor": calls(READERS, self._doctor_methods.doctor),
            "self_test": calls({HOME}, self._self_test.run),
            "keyring": calls({MEMBER}, self._keys.serve),
            "keys": calls(READERS, self._keys.serve_status),
            "invite": calls(READERS, ops.invite),
            "admission": calls({JOIN}, self._invitations.serve_preview),
            "join": calls({JOIN}, self._invitations.serve_join),
            **self._data.methods(),
            **self._last_copies.methods(),
            **self._snapshots.methods(),
            "chains": calls(READERS, recorded.chains),
            "own_chains": calls({MEMBER}, recorded.own_chains),
            "holders": calls(READERS, reading.holders, ANY_ROLE),
            "tail": streams({*READERS, MEMBER}, reading.tail),
        }
