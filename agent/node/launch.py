"""Starts a node's components in order: the SSH server, the engine, gossip, and then the background tasks."""

from functools import partial
from typing import Any

from agent.mesh.network.clock_skew import ClockSkew
from agent.mesh.network.connections import SyncNotes
from agent.mesh.network.duplicate_identity import refuse_duplicate
from agent.mesh.network.scope_sockets import ScopeSockets
from agent.node.component_stack import ComponentStack
from agent.node.components import Components
from agent.node.group_socket import GroupSocket
from agent.node.member_events import MemberEvents
from agent.node.methods import method_table
from agent.node.subscriptions import subscribe
from agent.node.upkeep import stop_at_end_of_stdin, upkeep_loops
from agent.operations.handlers.order_pickup import OrderPickup
from agent.protocol.api.gossip import NoteName
from agent.system.runtime.tasks import Tasks, report_errors
from discovery.member import addr_text


async def launch(components: Components, stack: ComponentStack) -> None:
    """Starts all components and emits `node.ready`. Raises LocalError if the node can't start."""
    resources = components.resources
    gossip = components.gossip
    network = components.network
    workload = components.workload
    context = resources.context
    member_events = MemberEvents(
        context,
        gossip.pool,
        resources.shutdown,
        network.connections,
        network.seeds.peer_cache,
        components.api.rows,
        components.api.code,
        gossip.names.name_of,
    )
    orders = OrderPickup(
        context,
        gossip.swim,
        workload.engine,
        chains=workload.chains,
        assignments=workload.assignments,
        handlers=workload.ops.applier,
    )

    await network.catch_up.run_if_due()  # A restored host must not obey a key that was revoked meanwhile.
    resources.times.end_step("access")

    subscribe(components, member_events, orders)
    stack.add(workload.host_failures)
    resources.tasks.of("reports").guard(workload.host_failures.begin)(
        resources.shutdown, network.federation.inventory.uptimes_ms
    )

    _listen(components, stack)
    resources.times.end_step("listener")
    resources.run_files.write(context)

    stack.add(orders)
    orders.begin()
    await _begin_work(components, stack)
    resources.times.end_step("engine")

    stack.add(workload.host_services)
    stack.add(workload.failed_services)
    stack.add(workload.vitals)
    stack.add(resources.tasks)
    gossip.pool.start()
    resources.tasks.of("federation").retrying(network.federation.start)()
    resources.tasks.of("seeds").retrying(network.seeds.start)()
    resources.times.end_step("gossip")

    _start_background_tasks(components, member_events)
    # The exporter starts last, because its access tokens are known only once the spec is loaded.
    metrics_addr = context.settings.metrics
    if metrics_addr is not None:
        metrics = Tasks("metrics")
        stack.add(metrics)
        metrics.keep_running(lambda: components.api.handlers.exporter().serve(metrics_addr))
    if context.settings.stdin_goodbye:
        stop_at_end_of_stdin(resources.shutdown)
    context.events.emit(
        "node.ready", steps=resources.times.steps, addr=addr_text(context.local_addr), build=context.build
    )


def _start_background_tasks(components: Components, member_events: MemberEvents) -> None:
    """Starts the long-running tasks. A task that fails is reported under its component's name, and restarted."""
    resources = components.resources
    network = components.network
    workload = components.workload

    workload.vitals.start()
    for loop in upkeep_loops(components, member_events):
        resources.tasks.of("upkeep").keep_running(loop)
    for name, work in (
        ("addresses", partial(network.advertised.await_bind, resources.shutdown)),
        ("addresses", network.advertised.watch),
        ("names", network.name_conflicts.run),
        ("keys", network.keys.run),
        ("operators", workload.access.copied_lines.run),
        ("chains", workload.chains.replicas.run),
        ("chains", workload.chains.follow_admin_chain),
        ("copies", workload.chains.users.run),
        ("secrets", workload.secrets.run),
        ("services", workload.failed_services.run),
        ("patches", workload.patches.run),
        ("disks", workload.disks.run),
        ("changes", components.api.handlers.changes.tracker.run),
    ):
        resources.tasks.of(name).keep_running(work)
    # Consoles and workstations read their hardware only on request.
    if components.gossip.swim.local.record.is_host:
        resources.tasks.of("hardware").keep_running(workload.hardware.run)


def _listen(components: Components, stack: ComponentStack) -> None:
    """Opens the SSH server. Its RPC methods are also served on the connections that this node opens."""
    context = components.resources.context
    network = components.network
    workload = components.workload
    api = components.api
    methods = method_table(api.handlers)
    swim = components.gossip.swim
    clock = ClockSkew(
        lambda: swim.present,
        network.connections.push_pull,
        workload.engine.set_clock_problem,
        context.start_ms,
    )
    notes: dict[NoteName, SyncNotes] = {
        "access": GuardedSyncNotes("keys", network.access_sync),
        "ring": GuardedSyncNotes("keys", network.keys),
        "chains": GuardedSyncNotes("chains", workload.chains),
        "data": GuardedSyncNotes("copies", workload.data),
        "hosts": GuardedSyncNotes("inventory", network.federation.inventory_sync),
        "meshes": GuardedSyncNotes("federation", network.federation.watch.sync),
        "clock": GuardedSyncNotes("clock", clock),
    }

    sessions = api.handlers.exec_sessions
    tasks = components.resources.tasks
    tasks.of("commands").guard(sessions.begin)()
    tasks.of("undo").retrying(sessions.resume_unconfirmed_changes)()

    # Links carry calls to all other components, so they are closed before them. Client links are closed first,
    # because a node that has lost its member links would report those members as unresponsive.
    for component in (network.connections, network.router, api.relay, api.listener, sessions, api.link_auth):
        stack.add(component)
    network.connections.serve(methods, notes)
    api.listener.serve(methods)

    scope = context.bind_scope
    if scope is not None:
        sockets = ScopeSockets(context, scope, components.gossip.port, api.listener, network.advertised)
        stack.add(sockets)
        sockets.begin()
    group_socket = GroupSocket(context)
    stack.add(group_socket)
    tasks.of("group socket").retrying(group_socket.begin)(methods)


async def _begin_work(components: Components, stack: ComponentStack) -> None:
    """Starts the engine that runs daemons, and loads this host's daemons, replicated logs and artifacts."""
    context = components.resources.context
    workload = components.workload
    engine = workload.engine
    assignments = workload.assignments
    chains = workload.chains
    data = workload.data
    federation = components.network.federation
    alerts = components.api.handlers.alerts
    for component in (federation, engine, data, assignments, alerts, workload.checks, workload.jobs):
        stack.add(component)
    await engine.begin(assignments, data)
    components.resources.failures.begin(engine)
    own_addrs = components.gossip.swim.local.record.addrs
    link_auth = components.api.link_auth
    await refuse_duplicate(context, own_addrs, lambda: link_auth.own_calls)
    tasks = components.resources.tasks
    await components.network.access.save()
    if components.network.access.write_problem is None:
        workload.access.imports.mark_done()
    await tasks.of("chains").begin(chains.begin)
    await tasks.of("placement").begin(assignments.begin)
    tasks.of("copies").retrying(data.start)()
    tasks.of("copies").retrying(chains.users.begin)(data)
    tasks.of("jobs").retrying(workload.jobs.begin)()
    engine.runtime.install_scorer(data.scorer)


class GuardedSyncNotes:
    """Wraps a component's `SyncNotes`, so that its exceptions can't break the exchange of member lists.

    `SyncNotes` attaches data, such as a checksum, to each exchange. Exceptions are reported as failures of the
    component.
    """

    def __init__(self, component: str, notes: SyncNotes) -> None:
        self._component = component
        self._notes = notes

    def sync_note(self) -> Any:
        """Returns the value that the component attaches to an exchange of member lists, or None if the component raises."""
        with report_errors(self._component):
            return self._notes.sync_note()
        return None

    def handle_sync_note(self, node: int, note: Any, *, act: bool = False) -> None:
        with report_errors(self._component):
            self._notes.handle_sync_note(node, note, act=act)
