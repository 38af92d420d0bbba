"""Binds each list that a node serves to the functions that supply its rows."""

import os

from agent.host.access_history import AccessHistory
from agent.host.access_watch import AccessWatch
from agent.host.disks.folder_walks import with_containers
from agent.images import LAST_CHECK_KEY
from agent.node.handlers import NodeHandlers, lazy
from agent.protocol.api.specs import UnconfirmedChange
from agent.protocol.lists.alerts import ALERTS
from agent.protocol.lists.chains import CHAINS
from agent.protocol.lists.changes import CHANGES
from agent.protocol.lists.checks import CHECKS
from agent.protocol.lists.config import CONFIG, ListedSetting
from agent.protocol.lists.contacts import CONTACTS
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.defects import DEFECTS, ListedDefect
from agent.protocol.lists.disks import DISKS, DU, MISSING, ListedDisk, ListedEntry
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.hardware import HARDWARE
from agent.protocol.lists.host_details import (
    DESCRIPTIONS,
    LOGINS,
    PORTS,
    TIMERS,
    DescribedService,
    ListedLogin,
    ListedTimer,
)
from agent.protocol.lists.images import IMAGES, ListedImage
from agent.protocol.lists.jobs import JOBS
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Listing, Query, Report, UnreadSource
from agent.protocol.lists.operators import OPERATORS
from agent.protocol.lists.orders import ORDERS
from agent.protocol.lists.patches import PATCHES
from agent.protocol.lists.processes import PROCESSES, USAGE
from agent.protocol.lists.secrets import SECRETS
from agent.protocol.lists.services import SERVICES
from agent.protocol.lists.specs import SPECS
from agent.protocol.lists.suggestions import SUGGESTIONS
from agent.protocol.lists.unconfirmed import UNCONFIRMED
from agent.protocol.lists.unwatched import UNWATCHED
from agent.protocol.self_test_result import last_self_test
from agent.rpc.doctor.unwatched import Sources, Unwatched
from agent.text.host_json import with_os_text
lazy from agent.host.logins import read_logins
lazy from agent.host.services.descriptions import describe_service
lazy from agent.host.timers.timer_list import read_timers
lazy from agent.rpc.admin.setting_rows import setting_rows
lazy from agent.spec.read_only_skips import skipped_checks


def serve_lists(handlers: NodeHandlers) -> None:
    """Registers the functions that read and gather the rows of each list. Must run before `method_table`."""
    serve = handlers.lists.serve
    fleet = handlers.fleet_methods
    workload = handlers.workload
    context = handlers.context
    history = AccessHistory(context.journal, os.geteuid(), context.settings.restriction)

    async def unconfirmed(query: Query) -> Report[UnconfirmedChange]:
        return Report([*handlers.exec_sessions.unconfirmed_rows(), *workload.chains.trial.rows()])

    async def services(query: Query) -> Report[Row]:
        report = await read_services(query)
        return report._replace(unread=history.classify(report.unread))

    async def read_services(query: Query) -> Report[Row]:
        if query.brief and query.all:
            return await workload.host_services.states()
        if query.brief:
            return workload.host_services.brief(await workload.failed_services.services())
        return await workload.host_services.services(query.all, query.units, usage=query.usage)

    async def disks(query: Query) -> Report[ListedDisk]:
        report = await workload.disks.report(query)
        workload.folders.prepare_alerts()
        return report._replace(unread=history.classify(report.unread))

    async def folder_entries(query: Query) -> Report[ListedEntry]:
        report = await workload.folders.report(query)
        return await with_containers(report, workload.host_services.container_at)

    async def images(query: Query) -> Report[ListedImage]:
        is_in_use = context.host_settings.current.check_images or context.journal.get(LAST_CHECK_KEY)
        if query.brief and not is_in_use:  # host pages and reports don't load the code on other hosts
            return Report([])
        return await handlers.image_watch.images(query)

    async def settings(query: Query) -> Report[ListedSetting]:
        tags = handlers.gossip.swim.local.record.tags
        actual = {"name": context.name, "port": context.local_addr[1], "tag": tags}
        return Report(setting_rows(context.host_settings, actual))

    async def description(query: Query) -> Report[DescribedService]:
        return await describe_service(workload.host_services, query)

    async def defects(query: Query) -> Report[ListedDefect]:
        problems = workload.chains.defects()
        problems["meshes"] = list(handlers.network.federation.authorized_meshes.problems)
        test = last_self_test(context.folder.path)
        if test is not None and not test.ok and test.build == context.build:
            problems["self-test"] = [f"it has failed: {test.reason}"]
        reasons = with_os_text({what: "; ".join(texts) for what, texts in problems.items() if texts})
        return Report([ListedDefect(subject=what, reason=reason) for what, reason in reasons.items()])

    async def gather_defects(query: Query) -> Listing:
        listing = await handlers.lists.ask(DEFECTS, query)
        if not query.brief and query.nodes is None:
            listing.rows += Listing.of(await handlers.doctor_methods.mesh_defects()).rows
        return listing

    serve(DISKS, disks)
    serve(DU, folder_entries)
    serve(USAGE, lazy(lambda: handlers.past_usage.own), lazy(lambda: handlers.past_usage.gather))
    serve(HARDWARE, workload.hardware.rows)
    sources = _sources(handlers, history)
    unwatched = Unwatched(context, handlers.gossip.swim, handlers.fanout, handlers.lists, sources)
    serve(UNWATCHED, unwatched.own, unwatched.gather)
    serve(DEFECTS, defects, gather_defects)
    serve(SERVICES, services, fleet.services)
    serve(PROCESSES, workload.host_services.processes)
    serve(DESCRIPTIONS, description)
    serve(PORTS, lazy(lambda: handlers.port_coverage.ports))
    serve(TIMERS, _timers)
    serve(LOGINS, _logins)
    serve(UNCONFIRMED, unconfirmed)
    serve(DAEMONS, fleet.own_daemons, fleet.daemons)
    serve(FAILURES, fleet.own_failures, fleet.failures)
    serve(CHANGES, handlers.changes.own_changes, handlers.changes.changes)
    serve(ALERTS, gather=lazy(lambda: handlers.alert_methods.alerts))
    serve(CHAINS, gather=lazy(lambda: handlers.audit_methods.chains))
    serve(CHECKS, gather=workload.checks.gather)
    serve(JOBS, gather=handlers.job_methods.jobs)
    serve(IMAGES, images)
    serve(PATCHES, workload.patches.patches)
    serve(
        OPERATORS,
        lazy(lambda: handlers.operator_methods.own_operators),
        lazy(lambda: handlers.operator_methods.operators),
    )
    serve(ORDERS, gather=lazy(lambda: handlers.chain_methods.orders))
    serve(
        CONTACTS,
        lazy(lambda: handlers.contact_methods.own_contacts),
        lazy(lambda: handlers.contact_methods.contacts),
    )
    serve(SECRETS, gather=lazy(lambda: handlers.chain_methods.secrets))
    serve(SPECS, gather=handlers.spec_methods.specs)
    serve(CONFIG, settings)
    serve(SUGGESTIONS, lazy(lambda: handlers.suggester.report))


async def _timers(query: Query) -> Report[ListedTimer]:
    return await read_timers()


async def _logins(query: Query) -> Report[ListedLogin]:
    return await read_logins(query)


def _sources(handlers: NodeHandlers, history: AccessHistory) -> Sources:
    """Returns the callbacks through which `qd unwatched` finds out what this agent can't monitor."""
    workload = handlers.workload
    access = AccessWatch(is_read_only=handlers.context.settings.read_only)
    readers = (
        access,
        workload.disks,
        workload.hardware,
        workload.kernel,
        workload.patches,
        workload.checks,
        workload.chains,
        handlers.changes.tracker,
        handlers.resources.failures,
    )

    def unread_sources() -> list[UnreadSource]:
        unread = list(workload.failed_services.unwatched())
        for reader in readers:
            unread += reader.unread()
        unread += _skipped_checks(handlers)
        return history.classify(unread)

    def record_access() -> None:
        mounts = [disk.row.mount for disk in workload.disks.disks if disk.row.state != MISSING]
        devices = workload.hardware.read_names()
        history.record([*workload.host_services.sources(), *access.readable, *mounts, *devices])

    async def refresh(query: Query) -> None:
        services = workload.host_services
        if not query.brief:
            await services.states()
        known = {*services.sources(), *(gap.source for gap in services.unread(None))}
        # Notes of several origins share this subject, so its presence proves nothing.
        known.discard("containers")
        await access.refresh(known, has_ping_checks=workload.checks.has_ping_checks, force=not query.brief)
        record_access()

    def source_names() -> list[str]:
        return [
            *workload.host_services.sources(),
            *access.readable,
            *workload.hardware.names(),
            *workload.patches.names(),
            *(disk.row.mount for disk in workload.disks.disks),
        ]

    def duplicate_keys() -> dict[str, str]:
        return {text.partition(" at ")[0]: text for text in workload.chains.duplicates.problems()}

    workload.failed_services.polled.subscribe(lambda _failures: record_access())
    return Sources(unread_sources, source_names, refresh, duplicate_keys, handlers.alerts.waiting_contacts)


def _skipped_checks(handlers: NodeHandlers) -> list[UnreadSource]:
    """Returns an entry for each check that can't run its command here, because this host is read-only."""
    record = handlers.gossip.swim.local.record
    if not record.is_read_only:
        return []

    reason = "a read-only host runs no command checks; run the command from cron with `qd heartbeat` instead"
    names = skipped_checks(handlers.workload.chains.spec, record)
    return [UnreadSource(f"check {name}", reason, is_absent=True) for name in names]
