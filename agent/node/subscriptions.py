"""Subscribes a node's components to its in-process topics, in the order in which they are called.

Each subscriber is wrapped, so that its errors are reported under its component's name and never reach the publisher.
The wrapper `guard` is for single events: a subscriber that raises misses that event. The wrapper `retrying` is for
state: a subscriber that raises is called again with the latest update.
"""

import time

from agent.chain.admin.admin_state import AdminState
from agent.node.absence import allowed_absence_s
from agent.node.components import Components
from agent.node.member_events import MemberEvents
from agent.operations.handlers.order_pickup import OrderPickup
from agent.programs.reconciler.inputs import Alone, LocalFailure, Synced
from agent.protocol.settings.config import Settings
from discovery.errors import Refused
from discovery.lifecycle import State


def subscribe(components: Components, member_events: MemberEvents, orders: OrderPickup) -> None:
    """Subscribes the components to the topics of `agent.context.node_topics`, and to each other's topics."""
    _subscribe_to_membership(components, member_events)
    _subscribe_to_joining(components, orders)
    _subscribe_to_network(components)
    _subscribe_to_admin_state(components, orders)
    _subscribe_to_spec(components)
    _subscribe_to_settings(components)
    _subscribe_to_storage(components)
    _subscribe_to_daemons(components)


def _subscribe_to_membership(components: Components, member_events: MemberEvents) -> None:
    topics = components.resources.context.topics
    tasks = components.resources.tasks
    network = components.network
    workload = components.workload

    def wake_engine() -> None:
        if workload.engine.has_started:
            workload.engine.loop.end_idleness()

    topics.gossip_effect.subscribe(
        tasks.of("members").guard(member_events.handle_effect),
        tasks.of("links").guard(network.nat.on_effect),
    )
    topics.incompatible_peer.subscribe(tasks.of("members").guard(member_events.report_incompatible))
    topics.members_changed.subscribe(
        tasks.of("keys").retrying(network.catch_up.members_changed),
        tasks.of("federation").retrying(network.federation.members_changed),
        tasks.of("placement").retrying(workload.assignments.members_changed),
        tasks.of("copies").retrying(workload.data.members_changed),
        tasks.of("alerts").retrying(components.api.handlers.alerts.members_changed),
        tasks.of("placement").retrying(wake_engine),
        tasks.of("chains").retrying(workload.chains.replicas.members_changed),
        tasks.of("secrets").retrying(workload.secrets.members_changed),
        tasks.of("checks").retrying(workload.checks.members_changed),
    )
    topics.own_record_changed.subscribe(
        tasks.of("federation").retrying(network.federation.members_changed),
        tasks.of("upkeep").retrying(lambda: _update_host_settings(components)),
        tasks.of("checks").retrying(workload.checks.members_changed),
    )
    topics.view_changed.subscribe(tasks.of("views").guard(components.api.handlers.watchers.changed))


def _subscribe_to_joining(components: Components, orders: OrderPickup) -> None:
    topics = components.resources.context.topics
    tasks = components.resources.tasks
    network = components.network
    engine = components.workload.engine

    def end_joining() -> None:
        engine.publish_nowait(Synced())

    def end_joining_alone(reason: str) -> None:
        if engine.loop.life.state is State.JOINING and not engine.loop.closed:
            engine.publish_nowait(Alone(reason))
            network.federation.mark_synced()

    topics.synced.subscribe(
        tasks.of("members").retrying(end_joining),
        tasks.of("orders").retrying(orders.joined),
    )
    topics.alone.subscribe(
        tasks.of("members").retrying(end_joining_alone),
        tasks.of("orders").retrying(orders.joined_alone),
    )
    network.connections.push_pull_done.subscribe(
        tasks.of("federation").retrying(network.federation.mark_synced)
    )


def _subscribe_to_network(components: Components) -> None:
    topics = components.resources.context.topics
    tasks = components.resources.tasks
    network = components.network

    topics.addrs_changed.subscribe(
        tasks.of("federation").retrying(network.federation.backbone.update_addrs),
        tasks.of("links").retrying(network.nat.addrs_changed),
        tasks.of("seeds").retrying(lambda addrs: network.seeds.greet_all()),
    )
    topics.lan_addrs_found.subscribe(
        tasks.of("federation").guard(network.federation.backbone.greet_lan_addrs)
    )
    network.keys.replaced.subscribe(tasks.of("seeds").retrying(network.seeds.greet_all))
    workload = components.workload
    network.access.changed.subscribe(
        tasks.of("keys").retrying(workload.access.gate.access_changed),
        tasks.of("chains").retrying(workload.chains.access_changed),
    )
    workload.chains.admin.record_read.subscribe(tasks.of("keys").guard(network.access_sync.ask_writer))


def _subscribe_to_admin_state(components: Components, orders: OrderPickup) -> None:
    topics = components.resources.context.topics
    tasks = components.resources.tasks
    federation = components.network.federation
    workload = components.workload
    alerts = components.api.handlers.alerts
    inventory_version = -1

    def update_offline_hosts(state: AdminState) -> None:
        """Notifies the checks if a host is offline or the inventory has changed. Called periodically, too."""
        nonlocal inventory_version
        if federation.inventory.away() or federation.inventory.version != inventory_version:
            workload.checks.members_changed()
            inventory_version = federation.inventory.version

    def update_acks(state: AdminState) -> None:
        workload.checks.set_acks(alerts.known_alerts.all_firing(), state.acks)

    def update_forgotten_nodes(state: AdminState) -> None:
        if federation.inventory.update_ended(state):
            workload.assignments.evaluate_soon()  # moves the daemons that were assigned to a forgotten node

    topics.admin_state_changed.subscribe(
        tasks.of("keys").retrying(components.network.keys.admin_changed),
        tasks.of("operators").retrying(workload.access.copied_lines.admin_changed),
        tasks.of("secrets").retrying(workload.secrets.admin_changed),
        tasks.of("members").retrying(components.api.rows.apply_admin_state),
        tasks.of("inventory").retrying(update_forgotten_nodes),
        tasks.of("federation").retrying(federation.admin_changed),
        tasks.of("orders").retrying(orders.admin_changed),
        tasks.of("alerts").retrying(alerts.admin_changed),
        tasks.of("jobs").retrying(workload.jobs.admin_changed),
        tasks.of("checks").retrying(update_offline_hosts),
        tasks.of("checks").retrying(update_acks),
    )
    topics.secrets_changed.subscribe(
        tasks.of("placement").retrying(workload.assignments.evaluate_soon),
        tasks.of("alerts").retrying(alerts.contacts_changed),
        tasks.of("checks").retrying(workload.checks.members_changed),
        tasks.of("copies").retrying(workload.last_copies.rights_changed),
        tasks.of("copies").retrying(workload.snapshots.rights_changed),
    )


def _subscribe_to_spec(components: Components) -> None:
    topics = components.resources.context.topics
    tasks = components.resources.tasks
    workload = components.workload

    topics.spec_accepted.subscribe(
        tasks.of("upkeep").retrying(lambda spec: _update_host_settings(components)),
        tasks.of("secrets").retrying(workload.secrets.apply_spec),
        tasks.of("copies").retrying(workload.snapshots.apply_spec),
        tasks.of("placement").retrying(workload.assignments.apply_spec),
        tasks.of("jobs").retrying(workload.jobs.apply_spec),
        tasks.of("alerts").retrying(components.api.handlers.alerts.apply_spec),
        tasks.of("checks").retrying(workload.checks.apply_spec),
    )
    topics.replica_counts_changed.subscribe(tasks.of("copies").retrying(workload.data.set_replica_counts))


def _subscribe_to_settings(components: Components) -> None:
    context = components.resources.context
    tasks = components.resources.tasks
    pool = components.gossip.pool
    workload = components.workload

    def configure_disks(settings: Settings) -> None:
        if pool.swim.local.record.is_host:  # consoles and workstations monitor no disks
            workload.disks.configure(settings.ignore_disks, settings.disk_full)

    def configure_services(settings: Settings) -> None:
        if not settings.workstation:  # a workstation ignores all services
            workload.host_services.set_ignored(settings.ignore_services)
            workload.failed_services.invalidate()

    def configure_images(settings: Settings) -> None:
        if settings.check_images and pool.swim.local.record.is_host:
            components.api.handlers.image_watch.start_daily_checks(host_count=len(pool.swim.present) + 1)

    def announce_settings(settings: Settings) -> None:
        """Gossips how long this host may stay offline (`back_within`), after its settings have changed.

        The update also makes the node that sends alerts fetch this host's data again.
        """
        if not components.resources.shutdown.stopping:  # the leave message carries its own grace period
            pool.swim.update_self(time.monotonic(), back_within_s=allowed_absence_s(settings))
            pool.flush()
            context.topics.own_record_changed.publish()

    context.host_settings.changed.subscribe(
        tasks.of("disks").retrying(configure_disks),
        tasks.of("services").retrying(configure_services),
        tasks.of("hardware").retrying(lambda new: workload.hardware.set_ignored(new.ignore_hardware)),
        tasks.of("patches").retrying(lambda new: workload.patches.rescan_units()),
        tasks.of("images").retrying(configure_images),
        tasks.of("members").retrying(announce_settings),
    )
    # The host's own setting is never published as a change.
    tasks.of("images").retrying(configure_images)(context.host_settings.current)


def _subscribe_to_storage(components: Components) -> None:
    context = components.resources.context
    topics = context.topics
    tasks = components.resources.tasks
    alerts = components.api.handlers.alerts

    def report_refused_write(refusal: Refused) -> None:
        components.gossip.pool.counters[refusal.code] += 1
        context.events.emit("journal.refused", reason=refusal.sentence)

    topics.job_records_changed.subscribe(tasks.of("jobs").retrying(components.workload.jobs.steps_changed))
    topics.alert_records_changed.subscribe(tasks.of("alerts").retrying(alerts.chain_changed))
    context.journal.on_refused = topics.write_refused.publish
    topics.write_refused.subscribe(tasks.of("chains").guard(report_refused_write))


def _subscribe_to_daemons(components: Components) -> None:
    tasks = components.resources.tasks
    workload = components.workload
    engine = workload.engine
    assignments = workload.assignments

    def report_snapshot_failure(daemon: str, reason: str) -> None:
        engine.publish_nowait(LocalFailure("daemon", daemon, reason))

    engine.daemons.output.subscribe(tasks.of("copies").guard(workload.log_copies.schedule_backup))
    engine.daemons.snapshots.subscribe(
        tasks.of("copies").guard(assignments.restore.forget_origin),
        tasks.of("copies").guard(workload.snapshots.changed),
    )
    assignments.restore.holds_changed.subscribe(tasks.of("placement").retrying(assignments.evaluate_soon))
    assignments.overlap.released.subscribe(tasks.of("placement").retrying(assignments.evaluate_soon))
    assignments.restore.failed.subscribe(tasks.of("copies").guard(report_snapshot_failure))
    workload.snapshots.failed.subscribe(tasks.of("copies").guard(report_snapshot_failure))


def _update_host_settings(components: Components) -> None:
    """Applies the settings of those `[[host]]` sections in the mesh's spec that currently select this node."""
    components.resources.context.host_settings.update(
        components.workload.chains.spec.host, components.gossip.swim.local.record
    )
