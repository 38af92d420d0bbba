"""Subscriptions of a node's parts: who hears of which news, in this order."""

from __future__ import annotations

from agent.core.chain.admin.admin_state import AdminState
from agent.core.reconciler.inputs import Alone, LocalFailure, Synced
from agent.engine.handlers.order_pickup import OrderPickup
from agent.node.member_events import MemberEvents
from agent.node.parts import Parts
from discovery.errors import Refused
from discovery.lifecycle import State
from discovery.member import Addr


def subscribe(parts: Parts, member_events: MemberEvents, orders: OrderPickup) -> None:
    """Subscribes each part to the topics that concern it (`agent.core.node_topics`)."""
    context, pool = parts.base.context, parts.gossip.pool
    network, federation, seeds = parts.network, parts.network.federation, parts.network.seeds
    engine, assignments, data = parts.workload.engine, parts.workload.assignments, parts.workload.data
    alerts, topics = parts.api.methods.alerts, context.topics
    snapshots, restore = parts.workload.snapshots, assignments.restore

    def report_refused_write(why: Refused) -> None:
        pool.counters[why.code] += 1
        context.events.emit("journal.refused", reason=why.sentence)

    def report_snapshot(daemon: str, reason: str) -> None:
        engine.publish_nowait(LocalFailure("daemon", daemon, reason))

    def end_joining() -> None:
        engine.publish_nowait(Synced())

    def end_joining_alone(reason: str) -> None:
        if engine.loop.life.state is State.JOINING and not engine.loop.closed:
            engine.publish_nowait(Alone(reason))
            federation.mark_synced()

    def end_idleness() -> None:
        if engine.begun:
            engine.loop.end_idleness()

    def greet_from_new_addrs(addrs: list[Addr]) -> None:
        seeds.greet_all()

    def free_forgotten_places(state: AdminState) -> None:
        if federation.inventory.update_ended(state):
            assignments.evaluate_soon()  # daemons assigned to a forgotten node go elsewhere

    topics.gossip_effect.subscribe(member_events.take)
    topics.incompatible_peer.subscribe(member_events.incompatible)
    topics.members_changed.subscribe(
        federation.members_changed, assignments.members_changed, data.members_changed, alerts.members_changed
    )
    topics.members_changed.subscribe(end_idleness, parts.workload.chains.replicas.members_changed)
    topics.own_record_changed.subscribe(federation.members_changed)
    topics.addrs_changed.subscribe(federation.backbone.update_addrs, greet_from_new_addrs)
    topics.lan_addrs_found.subscribe(federation.backbone.greet)
    topics.synced.subscribe(end_joining, orders.joined)
    topics.alone.subscribe(end_joining_alone, orders.joined_alone)
    network.connections.push_pull_done.subscribe(federation.mark_synced)

    topics.admin_state_changed.subscribe(
        free_forgotten_places, orders.admin_changed, alerts.admin_changed, parts.workload.jobs.admin_changed
    )
    topics.job_records_changed.subscribe(parts.workload.jobs.steps_changed)
    topics.spec_accepted.subscribe(snapshots.apply_spec, assignments.apply_spec, alerts.apply_spec)
    topics.replica_counts_changed.subscribe(data.set_replica_counts)
    topics.alert_records_changed.subscribe(alerts.chain_changed)

    engine.daemons.output.subscribe(parts.workload.log_copies.wrote)
    engine.daemons.snapshots.subscribe(restore.forget_origin, snapshots.changed)
    restore.holds_changed.subscribe(assignments.evaluate_soon)
    restore.failed.subscribe(report_snapshot)
    snapshots.failed.subscribe(report_snapshot)
    topics.view_changed.subscribe(parts.api.methods.watchers.changed)
    topics.write_refused.subscribe(report_refused_write)
