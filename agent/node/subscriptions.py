"""Subscriptions: who hears of which news, in this order. No error of a subscriber reaches the publisher."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import ParamSpec

from agent.chain.admin.admin_state import AdminState
from agent.core.settings.config import Settings
from agent.node.absence import allowed_absence_s
from agent.node.components import Parts
from agent.node.member_events import MemberEvents
from agent.programs.handlers.order_pickup import OrderPickup
from agent.programs.reconciler.inputs import Alone, LocalFailure, Synced
from discovery.errors import Refused
from discovery.lifecycle import State
from discovery.member import Addr
from discovery.topic import Topic

P = ParamSpec("P")


def subscribe(parts: Parts, member_events: MemberEvents, orders: OrderPickup) -> None:
    """Subscribes each part to the topics that concern it (`agent.context.node_topics`)."""
    context, pool = parts.base.context, parts.gossip.pool
    network, federation, seeds = parts.network, parts.network.federation, parts.network.seeds
    engine, assignments, data = parts.workload.engine, parts.workload.assignments, parts.workload.data
    alerts, topics = parts.api.methods.alerts, context.topics
    checks = parts.workload.checks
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

    def update_settings() -> None:
        context.host_settings.update(parts.workload.chains.spec.host, pool.swim.local.record)

    def configure_disks(settings: Settings) -> None:
        if pool.swim.local.record.is_host:  # other nodes watch no disks
            parts.workload.disks.configure(settings.ignore_disks, settings.disk_full)

    def configure_services(settings: Settings) -> None:
        if not settings.workstation:  # a workstation ignores all services
            parts.workload.host_services.set_ignored(settings.ignore_services)
            parts.workload.failed_services.invalidate()

    def announce_settings(settings: Settings) -> None:
        """Publishes `back_within`. The new record also makes the alert sender fetch this host's rows again."""
        if not parts.base.life.stopping:  # a goodbye carries its own period
            pool.swim.update_self(time.monotonic(), back_within_s=allowed_absence_s(settings))
            pool.flush()
            topics.own_record_changed.publish()

    def once(part: str, topic: Topic[P], *subscribers: Callable[P, object]) -> None:
        """Subscribes to single events: one that a subscriber fails on is lost to it."""
        topic.subscribe(*map(parts.base.tasks.of(part).guard, subscribers))

    def latest(part: str, topic: Topic[P], *subscribers: Callable[P, object]) -> None:
        """Subscribes to a state: a subscriber that fails gets the latest news again."""
        topic.subscribe(*map(parts.base.tasks.of(part).retrying, subscribers))

    once("members", topics.gossip_effect, member_events.take)
    once("links", topics.gossip_effect, network.nat.take)
    once("members", topics.incompatible_peer, member_events.incompatible)
    latest("federation", topics.members_changed, federation.members_changed)
    latest("placement", topics.members_changed, assignments.members_changed)
    latest("copies", topics.members_changed, data.members_changed)
    latest("alerts", topics.members_changed, alerts.members_changed)
    latest("placement", topics.members_changed, end_idleness)
    latest("chains", topics.members_changed, parts.workload.chains.replicas.members_changed)
    latest("federation", topics.own_record_changed, federation.members_changed)
    latest("federation", topics.addrs_changed, federation.backbone.update_addrs)
    latest("links", topics.addrs_changed, network.nat.moved)
    latest("seeds", topics.addrs_changed, greet_from_new_addrs)
    once("federation", topics.lan_addrs_found, federation.backbone.greet_found)
    latest("members", topics.synced, end_joining)
    latest("orders", topics.synced, orders.joined)
    latest("members", topics.alone, end_joining_alone)
    latest("orders", topics.alone, orders.joined_alone)
    latest("federation", network.connections.push_pull_done, federation.mark_synced)

    settings_changed = context.host_settings.changed
    latest("upkeep", topics.spec_accepted, lambda spec: update_settings())
    latest("upkeep", topics.own_record_changed, update_settings)
    latest("disks", settings_changed, configure_disks)
    latest("services", settings_changed, configure_services)
    latest("hardware", settings_changed, lambda new: parts.workload.hardware.set_ignored(new.ignore_hardware))
    latest("patches", settings_changed, lambda new: parts.workload.patches.rescan_units())
    latest("members", settings_changed, announce_settings)

    access = parts.workload.access
    latest("keys", topics.admin_state_changed, access.lock_outs.admin_changed)
    latest("keys", network.keys.replaced, access.lock_outs.expel_all)
    latest("seeds", network.keys.replaced, seeds.greet_all)
    latest("operators", topics.admin_state_changed, access.copied_lines.admin_changed)

    latest("secrets", topics.members_changed, parts.workload.secrets.members_changed)
    latest("placement", topics.secrets_changed, assignments.evaluate_soon)
    latest("alerts", topics.secrets_changed, alerts.contacts_changed)
    latest("secrets", topics.admin_state_changed, parts.workload.secrets.admin_changed)
    latest("members", topics.admin_state_changed, parts.api.rows.keep_admin_state)
    latest("inventory", topics.admin_state_changed, free_forgotten_places)
    latest("federation", topics.admin_state_changed, federation.admin_changed)
    latest("orders", topics.admin_state_changed, orders.admin_changed)
    latest("alerts", topics.admin_state_changed, alerts.admin_changed)
    latest("jobs", topics.admin_state_changed, parts.workload.jobs.admin_changed)
    latest("jobs", topics.job_records_changed, parts.workload.jobs.steps_changed)
    latest("copies", topics.spec_accepted, snapshots.apply_spec)
    latest("placement", topics.spec_accepted, assignments.apply_spec)
    latest("jobs", topics.spec_accepted, parts.workload.jobs.apply_spec)
    latest("alerts", topics.spec_accepted, alerts.apply_spec)
    latest("checks", topics.spec_accepted, checks.apply_spec)
    latest("checks", topics.members_changed, checks.members_changed)
    latest("checks", topics.own_record_changed, checks.members_changed)
    latest(
        "checks", topics.admin_state_changed, lambda state: checks.members_changed()
    )  # a host may be forgotten
    latest("copies", topics.replica_counts_changed, data.set_replica_counts)
    latest("alerts", topics.alert_records_changed, alerts.chain_changed)

    once("copies", engine.daemons.output, parts.workload.log_copies.schedule_backup)
    once("copies", engine.daemons.snapshots, restore.forget_origin, snapshots.changed)
    latest("placement", restore.holds_changed, assignments.evaluate_soon)
    latest("placement", assignments.overlap.released, assignments.evaluate_soon)
    once("copies", restore.failed, report_snapshot)
    once("copies", snapshots.failed, report_snapshot)
    once("views", topics.view_changed, parts.api.methods.watchers.changed)
    context.journal.on_refused = topics.write_refused.publish
    once("chains", topics.write_refused, report_refused_write)
