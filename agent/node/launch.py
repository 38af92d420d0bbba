"""Launch of a node: its parts begin to run, the SSH server first and gossip last."""

from __future__ import annotations

from agent.engine.handlers.order_pickup import OrderPickup
from agent.mesh.network.clock_skew import ClockSkew
from agent.mesh.network.connections import SyncNotes
from agent.mesh.network.duplicate_identity import refuse_duplicate
from agent.node.group_socket import GroupSocket
from agent.node.member_events import MemberEvents
from agent.node.part_stack import PartStack
from agent.node.parts import Parts
from agent.node.subscriptions import subscribe
from agent.node.upkeep import keep_up, stop_at_end_of_stdin
from discovery.member import addr_text


async def launch(parts: Parts, stack: PartStack) -> None:
    """Has the node listen, decide and gossip. LocalError when it can't."""
    base, gossip, network = parts.base, parts.gossip, parts.network
    context, name_of = base.context, gossip.names.name_of
    member_events = MemberEvents(
        context,
        gossip.pool,
        base.life,
        network.connections,
        network.seeds.peer_cache,
        parts.api.rows,
        parts.api.code,
        name_of,
    )
    workload = parts.workload
    orders = OrderPickup(
        context,
        gossip.swim,
        workload.engine,
        chains=workload.chains,
        assignments=workload.assignments,
        handlers=workload.ops.applier,
    )
    subscribe(parts, member_events, orders)
    await _listen(parts, stack)
    base.times.end_step("listener")
    base.run_files.write(context)
    stack.add(orders)
    orders.begin()
    await _begin_work(parts, stack)
    base.times.end_step("engine")

    stack.add(parts.workload.vitals)
    stack.add(base.tasks)
    gossip.pool.start()
    network.federation.start()
    network.seeds.start()
    base.times.end_step("gossip")
    parts.workload.vitals.start()
    for work in (
        keep_up(parts, member_events),
        network.advertised.watch(),
        network.name_conflicts.run(),
        network.keys.run(),
        parts.workload.chains.run(),
        parts.workload.failed_services.run(),
        parts.api.methods.changes.tracker.run(),
    ):
        base.tasks.spawn(work)
    if context.settings.stdin_goodbye:
        stop_at_end_of_stdin(base.life)
    context.events.emit(
        "node.ready", steps=base.times.steps, addr=addr_text(context.local_addr), build=context.build
    )


async def _listen(parts: Parts, stack: PartStack) -> None:
    """Opens the SSH server, and serves the same methods on links that this node dials."""
    network, workload, api = parts.network, parts.workload, parts.api
    methods = api.methods.table()
    notes: dict[str, SyncNotes] = {
        "ring": network.keys,
        "chains": workload.chains,
        "data": workload.data,
        "hosts": network.federation.inventory_sync,
        "clock": ClockSkew(lambda: parts.gossip.swim.present, workload.engine.set_clock_trouble),
    }
    # Links carry calls to all other parts, so they are closed before those.
    sessions = api.methods.exec_sessions
    sessions.begin()
    for part in (api.listener, sessions, api.link_auth, network.connections, network.router, api.relay):
        stack.add(part)
    network.connections.serve(methods, notes)
    api.listener.serve(methods)
    group_socket = GroupSocket(parts.base.context)
    stack.add(group_socket)
    group_socket.begin(methods)
    if (addr := parts.base.context.settings.metrics) is not None:
        exporter = api.methods.exporter()
        stack.add(exporter)
        await exporter.start(addr)


async def _begin_work(parts: Parts, stack: PartStack) -> None:
    """Starts the engine, and gives it the daemons, chains and artifacts that are on this host."""
    context, workload = parts.base.context, parts.workload
    engine, assignments, chains, data = workload.engine, workload.assignments, workload.chains, workload.data
    for part in (
        parts.network.federation,
        engine,
        data,
        assignments,
        parts.api.methods.alerts,
        workload.jobs,
    ):
        stack.add(part)
    await engine.begin(assignments, data)
    own_addrs, link_auth = parts.gossip.swim.local.record.addrs, parts.api.link_auth
    await refuse_duplicate(context, own_addrs, lambda: link_auth.own_calls)
    await chains.begin()
    await assignments.begin()
    data.start()
    chains.users.begin(data)
    workload.jobs.begin()
    engine.runtime.install_scorer(data.scorer)
