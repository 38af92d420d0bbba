"""Polls the lists from which the console derives the problems of the fleet."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial

from textual.widget import Widget

from agent.protocol.lists import LISTS, WATCHED
from agent.protocol.lists.alerts import ALERTS, ListedAlert
from agent.protocol.lists.chains import is_system_chain
from agent.protocol.lists.daemons import DAEMONS, ListedDaemon
from agent.protocol.lists.list_spec import Listed
from agent.protocol.lists.listing import PENDING, Listing, Note, Query, UnreadSource
from agent.protocol.lists.problem import Rank, subject_on_node, worst
from agent.protocol.lists.services import SERVICES, ListedService, service_gaps, with_services
from agent.protocol.lists.unwatched import SERVICE_SOURCES, UNWATCHED
from agent.protocol.unanswered import mesh_source
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.alerts import Alerts
from agent.views.lists.daemons import Daemons
from agent.views.registry import LIST_VIEWS
from agent.views.status.overview import (
    ProblemLine,
    affects_overview,
    name_list,
    overview,
    recovered_hosts_line,
    without_lasting_notes,
)
from agent.views.status.status_lines import no_host_reachable_notice, ranked_notices
from agent.views.tables.polled_rows import SILENT_RETENTION_S, ReportedRow
from discovery.error_log import log_and_continue, log_error
from discovery.errors import Refused
from tui.console.context import ConsoleContext
from tui.console.polls.fleet_poll import FleetPoll, Poll
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

FEW = 30
"""Up to this many nodes, a fleet is small enough to be polled more often."""
SMALL_FLEET_INTERVAL_S = 2
DAEMONS_INTERVAL_S = 5
DAEMONS_INTERVAL_MAX_S = 30
DAEMON_NODES_PER_S = 30
"""Limits the mean rate at which the daemons of a large fleet are loaded. A crash loop shows sooner, in its host's state."""
ALERTS_INTERVAL_S = 5
RETRY_INTERVAL_S = 10
SERVICES_INTERVAL_S = 15.0
"""Units and containers cost a host more to list than daemons."""
A_NODE_S = 0.1
"""Added to an interval for each node, so that watching a large fleet doesn't keep it busy."""
PAUSE_S = 10.0
"""Responses are discarded if the view was hidden for longer than this."""
PAST_EVENTS = 500


def _daemon_interval_s(nodes: int) -> int:
    if nodes <= FEW:
        return SMALL_FLEET_INTERVAL_S
    interval_s = max(DAEMONS_INTERVAL_S, nodes // DAEMON_NODES_PER_S)
    return min(interval_s, DAEMONS_INTERVAL_MAX_S)


class ServicePoll(Poll):
    """Polls the hosts' systemd units and containers in the background.

    The daemons that agents supervise are fetched separately, so they can be shown without waiting for this poll.
    """

    def __init__(self, ctx: ConsoleContext, on_first_response: Callable[[], None]) -> None:
        super().__init__(ctx.now)
        self.ctx = ctx
        self._on_first_response = on_first_response
        self._rows: list[tuple[float, ListedService]] | None = None
        """The rows, each with its time. Rows of a host that doesn't respond stay for a while."""
        self._gaps = Listing()
        self._missing_sources: set[str] | None = None
        """Hosts and meshes that are missing from the last response. None if the request failed."""
        self.every = False
        """Load all units and containers, not only those with a problem."""
        self._has_response = False
        """True once every mesh has responded or failed."""
        self.is_loaded = False
        """True once `ask` has returned the rows of that response. Until then, a failed service may be missing."""

    def unread(self) -> list[str]:
        """Returns the unreadable sources, such as `systemd on web-1`, and the hosts that didn't respond."""
        lost = (subject_on_node(each.source, each.node) for each in self._gaps.unread if not each.is_absent)
        return [*lost, *sorted(self._gaps.missing.silent)]

    @property
    def has_failed(self) -> bool:
        return self._has_response and self._missing_sources is None

    def is_known(self, host: NodeRow) -> bool:
        """Returns True if the last poll read the host's systemd units and containers without error."""
        if not self.is_loaded or self._missing_sources is None:
            return False
        if host.name in self._missing_sources or mesh_source(host.mesh) in self._missing_sources:
            return False
        return not any(each.node == host.name and not each.is_absent for each in self._gaps.unread)

    async def ask(
        self, client: Client, mesh: str | None, every_s: float, on_partial: Callable[[Listing], None]
    ) -> Listing:
        """Fetches the agents' daemons, and returns them merged with the cached systemd units and containers.

        Refreshes that cache in the background every `every_s` seconds. `on_partial` receives incomplete early results.
        """
        is_outdated = self._rows is not None and self.idle_s() > every_s + PAUSE_S
        self.run(every_s, lambda: self._ask(client, mesh))
        if is_outdated:  # Otherwise the old rows would be shown as current.
            await self.finished()
        daemons = await client.fetch_progressively(
            DAEMONS, Query(mesh=mesh, all=True), lambda early: on_partial(self._with_services(early))
        )
        self.is_loaded = self._has_response
        return self._with_services(daemons)

    def _with_services(self, daemons: Listing[ListedDaemon]) -> Listing:
        now = self.ctx.now()
        services = [
            {**row.data, "ago_ms": round((now - at) * 1000) + (row.ago_ms or 0)}
            for at, row in self._rows or ()
        ]
        return Listing.join(with_services(daemons, services), self._gaps)

    async def _ask(self, client: Client, mesh: str | None) -> None:
        try:
            self._store(
                await client.fetch_progressively(SERVICES, Query(mesh=mesh, all=self.every), self._store)
            )
        except Exception as error:
            # After a timeout or a refusal, the daemons are still shown.
            log_error(logger, "listing services", error)
            self._gaps = Listing(notes=[Note(client.name, f"units and containers are not listed: {error}")])
            self._missing_sources = None
            self._gaps.unread = (
                [] if isinstance(error, Refused) else [UnreadSource("units and containers", str(error))]
            )
            self._replace_rows([], lambda row: True, is_partial=False)

    def _store(self, found: Listing[ListedService]) -> None:
        self._gaps = service_gaps(found, with_refusals=True)
        pending = found.more.get(PENDING, ())
        silent = {*found.missing.names, *map(mesh_source, pending)}
        self._missing_sources = silent
        responding_ids = {row.node_id for row in found.rows}

        def is_source_missing(row: ListedService) -> bool:
            is_named = row.node in silent or mesh_source(str(row.mesh)) in silent
            return is_named and row.node_id not in responding_ids

        self._replace_rows(found.rows, is_source_missing, is_partial=bool(pending))

    def _replace_rows(
        self,
        rows: list[ListedService],
        is_source_missing: Callable[[ListedService], bool],
        *,
        is_partial: bool,
    ) -> None:
        now = self.ctx.now()
        kept = [
            (at, row)
            for at, row in self._rows or ()
            if (is_partial or now - at <= SILENT_RETENTION_S) and is_source_missing(row)
        ]
        self._rows = [*((now, row) for row in rows), *kept]
        if not self._has_response:
            self._has_response = not is_partial
            self._on_first_response()

    def forget(self) -> None:
        """Discards the rows, because the query has changed."""
        self._rows = None
        self._gaps = Listing()
        self._has_response = False
        self.is_loaded = False
        self.stop()


class ProblemPoll:
    """Polls every list that can report a problem, such as disks and checks. Calls `on_update` after each response."""

    def __init__(self, ctx: ConsoleContext, view: Widget, on_update: Callable[[], None]) -> None:
        self.ctx = ctx
        self._view = view
        self._on_update = on_update
        self._shown_at = ctx.now()
        self.daemons = Daemons()
        self.services = ServicePoll(ctx, lambda: self.poll.beat(at_once=True))
        self.poll = FleetPoll(
            ctx, view, self.daemons, self._ask, self._on_response, DAEMONS_INTERVAL_S, affects_overview
        )
        self.alerts = Alerts()
        self._alert_poll = FleetPoll(ctx, view, self.alerts, self._ask_alerts, on_update, ALERTS_INTERVAL_S)
        self._models = {name: LIST_VIEWS[name].model() for name in WATCHED} | {DAEMONS.name: self.daemons}
        self._list_polls = {
            name: FleetPoll(
                ctx, view, model, partial(self._ask_watched, name), on_update, prepare=affects_overview
            )
            for name, model in self._models.items()
            if model is not self.daemons
        }
        self._problem_cache: dict[str, tuple[int, list[ReportedRow]]] = {}
        """For each list: the version of its model, and the rows of that version that affect the overview."""
        self._failing_services: Counter[str] = Counter()
        self._partly_read: set[str | None] = set()
        """Ids of the hosts with a monitoring gap that hides services."""
        self._failed_meshes: set[str] = set()
        self._past_events_task: asyncio.Task[None] | None = None
        self._client: Client | None = None

    def beat(self) -> None:
        """Starts the requests for problem data that are due. Called every second, and after a fleet change."""
        self._drop_outdated()
        self._reload_if_meshes_changed()
        self.poll.beats = _daemon_interval_s(len(self.ctx.fleet.rows))
        self.poll.beat()
        for name, poll in self._list_polls.items():
            interval_s = WATCHED[name].every_s
            if self._models[name].silent or self._models[name].error:
                interval_s = min(interval_s, RETRY_INTERVAL_S)
            poll.beats = interval_s + round(A_NODE_S * len(self.ctx.fleet.rows))
            poll.beat()
        if self.may_have_alerts:
            self._alert_poll.beat()
        client = self.ctx.session.client
        if self.ctx.options.recorded:
            return  # a recording has no node to ask
        if client is not None and client is not self._client and self.ctx.fleet.rows:
            self._client = client
            self._past_events_task = asyncio.create_task(self._load_past_events(client))

    def _reload_if_meshes_changed(self) -> None:
        """Makes all polls refetch without delay when an inaccessible mesh has recovered or is no longer listed."""
        meshes = {
            name
            for name, row in self.ctx.fleet.directory.rows.items()
            if row.fields.access in ("unreachable", "refused")
        }
        if self._failed_meshes - meshes:
            for poll in (self.poll, self.services, *self._list_polls.values()):
                poll.stop()
        self._failed_meshes = meshes

    def _drop_outdated(self) -> None:
        ctx = self.ctx
        if self._view.display:
            if ctx.now() - self._shown_at > PAUSE_S and not ctx.is_stale():
                for model in (*self._models.values(), self.alerts):
                    model.clear()
                for poll in (self.poll, self._alert_poll, *self._list_polls.values()):
                    poll.reset()
                self.services.forget()
            self._shown_at = ctx.now()

    async def _ask_watched(self, name: str, client: Client) -> Listing[Listed]:
        spec = LISTS[name]

        def with_extra_rows(found: Listing[Listed]) -> Listing[Listed]:
            extras = found.more_by_mesh.values() or [found.more]
            return Listing.join(found, *(Listing(spec.decode(spec.more_rows(more))) for more in extras))

        def show(early: Listing[Listed]) -> None:
            self._list_polls[name].show_partial(with_extra_rows(early))

        return with_extra_rows(await client.fetch_progressively(spec, Query(), show))

    async def _ask_alerts(self, client: Client) -> Listing[ListedAlert]:
        return await client.fetch_progressively(ALERTS, Query(), self._alert_poll.show_partial)

    @property
    def may_have_alerts(self) -> bool:
        """True if alerts are worth polling: an alert is firing, or another mesh can be queried.

        The live fleet updates don't count the alerts of such a mesh, so only polling finds them.
        """
        fleet = self.ctx.fleet
        return bool(fleet.firing) or any(row.fields.listed for row in fleet.directory.rows.values())

    def problems(self, nodes: Iterable[NodeRow], mesh: str | None) -> list[ProblemLine]:
        """Returns the problems of one mesh or of all, the worst first, and then the recent recoveries."""
        ctx = self.ctx
        fleet = ctx.fleet
        isolation = no_host_reachable_notice(fleet)
        if isolation is not None:
            return [isolation]
        alerts = self.alerts.rows.values() if self.may_have_alerts else ()
        problems = overview(
            (row for row in nodes if mesh in (None, row.mesh)),
            ctx.now(),
            meshes=fleet.directory.rows,
            lists=self.lists(mesh),
            alerts=(alert for alert in alerts if mesh in (None, alert.mesh)),
            notes=ranked_notices(fleet, ctx.wall_ms(), ctx.key_of("op_update"), ctx.now()),
        )
        problems = without_lasting_notes(problems, fleet.rows.values())
        last_used_ms = ctx.last_used.ago_ms
        if last_used_ms is not None:
            recovery = recovered_hosts_line(fleet.events.items, fleet.rows, ctx.wall_ms(), last_used_ms)
            if recovery is not None:
                problems.append(recovery)
        return problems

    def mark_hosts(self, problems: Iterable[ProblemLine]) -> bool:
        """Flags the fleet's hosts that `problems` affect, and recounts each host's failing services.

        Returns True if a flag or a count has changed. Does nothing while the view is hidden.
        """
        if not self._view.display:
            return False  # the visible view owns the marks
        # The row of a host already shows the problems of its own state, without delay.
        listed = (problem for problem in problems if not problem.is_note and problem.view != "fleet")
        hosts = {(case.mesh, case.node) for problem in listed for case in problem.cases}
        has_new_marks = self.ctx.fleet.mark_problems(hosts)
        previous = (self._failing_services, self._partly_read)
        gaps = (worst(row.problems) for row in self._problem_rows(UNWATCHED.name))
        self._partly_read = {gap.node_id for gap in gaps if gap.label.startswith(SERVICE_SOURCES)}
        self._failing_services = Counter(
            row.node_id for row in self._problem_rows(DAEMONS.name) if worst(row.problems).rank > Rank.NOTE
        )
        return has_new_marks or previous != (self._failing_services, self._partly_read)

    def failing_services(self, host: NodeRow) -> int | None:
        """Returns the number of the host's services that have a problem; None if unknown."""
        count = self._failing_services[host.id]
        if host.fields.read_only and host.id in self._partly_read:
            return count or None
        is_loaded = self.daemons.last_response_at is not None and not self.daemons.error
        return count if count or (is_loaded and self.services.is_known(host)) else None

    def gaps_text(self) -> str:
        """Returns a warning such as `missing data from web-1` if the problem list may be incomplete; else empty."""
        silent = sorted({name for model in self._models.values() for name in model.silent})
        failed = [name for name, model in self._models.items() if model.error]
        if self.services.has_failed:
            failed.append("services")
        gaps = []
        if silent:
            gaps.append(f"missing data from {name_list(silent, 3)}")
        if failed:
            gaps.append(f"couldn't load {name_list(failed, 3)}")
        return "; ".join(gaps)

    def lists(self, mesh: str | None) -> dict[str, list[ReportedRow]]:
        """Returns the polled rows that matter for the problem overview, by list name, such as `disks`.

        `mesh` restricts the rows to one mesh. None includes all meshes.
        """
        return {
            name: [row for row in self._problem_rows(name) if mesh in (None, row.mesh)]
            for name in self._models
        }

    def _problem_rows(self, name: str) -> list[ReportedRow]:
        model = self._models[name]
        version, rows = self._problem_cache.get(name, (None, []))
        if version != model.version:
            rows = list(filter(affects_overview, model.rows.values()))
            self._problem_cache[name] = (model.version, rows)
        return rows

    @property
    def is_complete(self) -> bool:
        """True if every list that is polled for problems, such as `disks`, has loaded from all nodes."""
        if not self.services.is_loaded or self.services.has_failed:
            return False
        return all(
            model.last_response_at is not None and not model.error and not model.silent and not model.loading
            for model in self._models.values()
        )

    @property
    def has_stored_files(self) -> bool:
        chains = self._models["chains"].rows.values()
        return any(not is_system_chain(row.kind, row.name) for row in chains)

    def stop(self) -> None:
        for poll in (self.poll, self._alert_poll, self.services, *self._list_polls.values()):
            poll.stop()
        if self._past_events_task is not None:
            self._past_events_task.cancel()

    async def _ask(self, client: Client) -> Listing:
        every_s = SERVICES_INTERVAL_S + A_NODE_S * len(self.ctx.fleet.rows)
        return await self.services.ask(client, None, every_s, self.poll.show_partial)

    def _on_response(self) -> None:
        ctx = self.ctx
        if ctx.daemons.last_response_at is None and self.daemons.last_response_at is not None:
            # The Services view then opens with rows.
            ctx.daemons.rows = dict(self.daemons.rows)
            ctx.daemons.last_response_at = self.daemons.last_response_at
            ctx.daemons.version += 1
        self._on_update()

    async def _load_past_events(self, client: Client) -> None:
        """Loads a peer's event history, to find out since when each node has been in its current state.

        The console's own node has only just joined the mesh, so it lacks the earlier state changes.
        """
        fleet = self.ctx.fleet
        peers = [
            row
            for row in fleet.rows.values()
            if row.present and row.mesh == fleet.mesh and row.id != fleet.my_id
        ]
        # The lease holder has probably been running longest.
        peers.sort(key=lambda row: (row.kind == "console", row.id not in fleet.directory.holders, row.name))
        for peer in peers[:2]:
            with log_and_continue(logger, "reading past events"):
                events = await client.events(PAST_EVENTS, peer.id)
                if events:
                    fleet.events.backfill(events)
                    fleet.events.replace([])  # later events of the live stream aren't duplicates of these
                    fleet.backfill_state_times(fleet.events.items, self.ctx.wall_ms(), self.ctx.now())
                    break
        self._on_update()
