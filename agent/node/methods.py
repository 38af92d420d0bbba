"""Binds each RPC method that a node serves to its handler. `agent.protocol.rights` defines who may call each."""

from functools import partial

from agent.exec.self_test import SelfTest
from agent.mesh.access.guard import Guard
from agent.mesh.access.requesters import Requesters
from agent.node.handlers import NodeHandlers, lazy
from agent.protocol.api.alerts import (
    ALERT_RULES,
    OWN_ALERTS,
    OWN_TEST_CONTACT,
    OWN_UNSENDABLE,
    TEST_ALERT,
    TEST_CONTACT,
    UNSENDABLE,
)
from agent.protocol.api.audit import AUDIT, OWN_CHAINS, OWN_REFUSALS
from agent.protocol.api.commands import SELF_TEST
from agent.protocol.api.doctor import DOCTOR
from agent.protocol.api.events import EVENTS, FOLLOW, OTHERS_EVENTS, OWN_EVENTS
from agent.protocol.api.history import OWN_SERVICE_HISTORY, SERVICE_HISTORY
from agent.protocol.api.jobs import JOB_OBSTACLES
from agent.protocol.api.logs import DAEMON_LOG
from agent.protocol.api.masking import MASK_SECRETS, MaskSecretsResponse
from agent.protocol.api.meshes import MESHES
from agent.protocol.api.node_page import LAST, NODE
from agent.protocol.api.nodes import NODES, RESOLVE
from agent.protocol.api.reach import OWN_REACH, REACH
from agent.protocol.api.search import OWN_SEARCH, SEARCH
from agent.protocol.api.specs import SPEC, SPEC_TEXT
from agent.protocol.api.user_chains import HOLDERS, TAIL
from agent.protocol.api.watch import WATCH
from agent.protocol.lists.config import CONFIG
from agent.protocol.lists.host_details import DESCRIPTIONS, LOGINS
from agent.protocol.lists.suggestions import SUGGESTIONS
from agent.rpc.routing.member_methods import GreetMethods, MemberMethods
from agent.secrets.secret_store import SecretStore
from discovery.errors import Refused
from discovery.links import Handler, Link
from discovery.rpc import Empty


def method_table(handlers: NodeHandlers) -> dict[str, Handler]:
    """Returns all RPC handlers by method name, each wrapped in its permission check.

    Incoming and outgoing links use the same table.
    """
    context = handlers.context
    guard = Guard(
        context.id,
        context.name,
        context.settings.max_role,
        partial(_record_refusal, handlers),
        lambda node: not handlers.workload.access.gate.admits(node),
        context.settings.restriction,
        Requesters(context.id, handlers.workload.chains.authority),
    )
    masking = MASK_SECRETS.serve(partial(mask_secrets, guard, context.folder.secrets))
    return guard.protect({**_peer_methods(handlers), **_client_methods(handlers), **masking})


async def mask_secrets(guard: Guard, store: SecretStore, link: Link, request: Empty) -> MaskSecretsResponse:
    """Masks the mesh's secrets and contact URLs in all later responses on this connection.

    A client requests this before saving responses to a file. The response's `lacking` counts the values that this node
    doesn't have, and therefore can't mask.
    """
    guard.mask(link)
    stored = [*store.secrets.values(), *store.contacts.values()]
    return {"lacking": sum(not store.has(each) for each in stored)}


def _record_refusal(handlers: NodeHandlers, refusal: Refused, method: str, link: Link, target: str) -> None:
    caller = handlers.sshd_methods.caller_name(link.login)
    handlers.workload.ops.record_refused_login(refusal, method, target, link.login, caller)


def _peer_methods(handlers: NodeHandlers) -> dict[str, Handler]:
    """Returns the methods that nodes call on each other for membership, keys and replication."""
    network = handlers.network
    workload = handlers.workload
    pool = handlers.gossip.pool
    members = MemberMethods(pool, network.federation, network.connections, network.router)
    return {
        **members.methods(),
        **network.ssh_join.methods(),
        **network.paths.methods(),
        **network.federation.directory_server.methods(),
        **network.keys.methods(),
        **workload.access.invitations.methods(),
        **network.access_sync.methods(network.federation.inventory),
        **workload.access.gate.methods(),
        **workload.access.version_checks.methods(),
        **GreetMethods(network.seeds, network.federation.backbone, handlers.fanout).methods(),
        **network.federation.inventory_sync.methods(),
        **network.federation.watch.sync.methods(),
        **handlers.relay.methods(),
        **workload.chains.replicas.methods(),
        **workload.data.methods(),
        **workload.last_copies.methods(),
        **workload.snapshots.methods(),
        **workload.secrets.methods(),
        **workload.checks.methods(),
    }


def _client_methods(handlers: NodeHandlers) -> dict[str, Handler]:
    """Returns the RPC methods for `qd` and consoles, and the `own_*` methods through which each node adds its own data."""
    with_changes = handlers.related_changes.with_changes
    return {
        **handlers.op_methods.methods(),
        **handlers.fleet_methods.methods(),
        **NODE.serve(with_changes(lazy(lambda: handlers.read_methods.node))),
        **LAST.serve(with_changes(lazy(lambda: handlers.read_methods.last))),
        **SPEC_TEXT.serve(handlers.spec_methods.spec_text),
        **SELF_TEST.serve(SelfTest(handlers.context).run),
        **handlers.load_history.methods(),
        **handlers.lists.methods(),
        # These lists aren't in `LISTS`.
        **handlers.lists.methods_of(DESCRIPTIONS),
        **handlers.lists.methods_of(LOGINS),
        **handlers.lists.methods_of(CONFIG),
        **handlers.lists.methods_of(SUGGESTIONS),
        **handlers.job_methods.methods(),
        **handlers.service_methods.methods(),
        **handlers.sshd_methods.methods(),
        **handlers.exec_sessions.methods(),
        **lazy_methods(handlers),
    }


def lazy_methods(handlers: NodeHandlers) -> dict[str, Handler]:
    """Returns client methods whose handlers are imported at the first request.

    The classes of these handlers have no `methods()`, because calling it would load them at startup.
    """
    return {
        **NODES.serve(lazy(lambda: handlers.read_methods.nodes)),
        **MESHES.serve(lazy(lambda: handlers.read_methods.meshes)),
        **EVENTS.serve(lazy(lambda: handlers.read_methods.events)),
        **FOLLOW.serve(lazy(lambda: handlers.read_methods.follow)),
        **DAEMON_LOG.serve(lazy(lambda: handlers.read_methods.daemon_log)),
        **RESOLVE.serve(lazy(lambda: handlers.read_methods.resolve)),
        **OWN_EVENTS.serve(lazy(lambda: handlers.event_collector.own_events)),
        **OTHERS_EVENTS.serve(lazy(lambda: handlers.event_collector.others_events)),
        **SPEC.serve(lazy(lambda: handlers.chain_methods.spec)),
        **HOLDERS.serve(lazy(lambda: handlers.chain_methods.holders)),
        **TAIL.serve(lazy(lambda: handlers.chain_methods.tail)),
        **AUDIT.serve(lazy(lambda: handlers.audit_methods.audit)),
        **OWN_REFUSALS.serve(lazy(lambda: handlers.audit_methods.own_refusals)),
        **OWN_CHAINS.serve(lazy(lambda: handlers.audit_methods.own_chains)),
        **SERVICE_HISTORY.serve(lazy(lambda: handlers.service_history.history)),
        **OWN_SERVICE_HISTORY.serve(lazy(lambda: handlers.service_history.own)),
        **REACH.serve(lazy(lambda: handlers.reach_methods.reach)),
        **OWN_REACH.serve(lazy(lambda: handlers.reach_methods.own_reach)),
        **SEARCH.serve(lazy(lambda: handlers.search_methods.search)),
        **OWN_SEARCH.serve(lazy(lambda: handlers.search_methods.own_search)),
        **UNSENDABLE.serve(lazy(lambda: handlers.alert_methods.unsendable)),
        **OWN_UNSENDABLE.serve(lazy(lambda: handlers.alert_methods.own_unsendable)),
        **ALERT_RULES.serve(lazy(lambda: handlers.alert_methods.rules)),
        **WATCH.serve(lazy(lambda: handlers.alert_methods.watch)),
        **OWN_ALERTS.serve(lazy(lambda: handlers.alert_methods.own_alerts)),
        **TEST_ALERT.serve(lazy(lambda: handlers.alert_methods.test)),
        **TEST_CONTACT.serve(lazy(lambda: handlers.contact_methods.test)),
        **OWN_TEST_CONTACT.serve(lazy(lambda: handlers.contact_methods.own_test)),
        **JOB_OBSTACLES.serve(lazy(lambda: handlers.job_obstacles.find)),
        **DOCTOR.serve(lazy(lambda: handlers.doctor_methods.doctor)),
    }
