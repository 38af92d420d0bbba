"""The Services view: daemons, units and containers, with the details and the log of the selected row."""

from textual.widget import Widget

from agent.protocol.api.search import Hit
from agent.protocol.lists.listing import Listing
from agent.views.drawing.spans import Line
from agent.views.events.logs import sources_locator
from agent.views.filters.locator import Locator
from agent.views.fleet.fleet_state import FleetChange
from agent.views.lists import daemon_columns
from agent.views.lists.daemons import SERVICES_STALE_S, DaemonRow, Daemons
from agent.views.lists.plumbing import is_plumbing
from agent.views.status.overview import name_list
from tui.console import action_labels
from tui.console.context import ConsoleContext
from tui.console.export import Export
from tui.console.keymap import Action
from tui.console.messages import OpenNode
from tui.console.panels.rows_panel import RowsPanel
from tui.console.polls.host_poll import LogTail
from tui.console.polls.problem_poll import A_NODE_S, FEW, ServicePoll
from tui.console.screens.charted_list import ChartedListView
from tui.console.screens.tables import WIDE, export_of
from tui.model.host_page.content import PanelContent
from tui.model.line_layout import join
from tui.model.ops.service_ref import as_last_known
from tui.model.services.compose_projects import ProjectRow, expand_projects, selects_containers
from tui.model.services.service_details import service_details, state_counts
from tui.model.services.service_table import ServiceTable, with_projects
lazy from tui.client.client import Client

SERVICES_EVERY_S = 3.0
"""Units and containers cost a node more to list than its daemons."""


class DaemonsView(ChartedListView[DaemonRow]):
    """Lists the services of all hosts, problems first, with containers grouped by Compose project."""

    DEFAULT_CSS = """
    DaemonsView DetailPanel { width: 2fr; }
    DaemonsView RowsPanel { width: 3fr; }
    """
    table: ServiceTable

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, daemon_columns.VIEW)
        self.services = ServicePoll(ctx, lambda: self.poll.beat(at_once=True))
        self.table.fold(is_plumbing)
        self.grid.facts = self.table.facts
        # Units and containers arrive after the daemons, and reach the table with the next response.
        self._table_has_services = False
        self._summary: Line = []
        self._summary_revision = -1
        self._log_panel = RowsPanel()
        self._log_tail = LogTail(ctx, self._update_log)

    def new_model(self) -> Daemons:
        return self.ctx.daemons

    def new_table(self) -> ServiceTable:
        return ServiceTable()

    def left(self) -> None:
        super().left()
        self._log_tail.stop()

    def on_unmount(self) -> None:
        self.services.stop()
        self._log_tail.stop()

    # -- data

    async def ask(self, client: Client) -> Listing:
        """Fetches the agents' daemons, and returns them merged with the cached systemd units and containers.

        In a large fleet, healthy units and containers are loaded only if the user shows all rows or filters for
        containers.
        """
        nodes = len(self.ctx.fleet.rows)
        wants_healthy = nodes <= FEW or self.table.unfolded or selects_containers(self.table.locator)
        if wants_healthy != self.services.every:
            self.services.every = wants_healthy
            self._reload_services()
        every_s = SERVICES_EVERY_S
        if wants_healthy:
            every_s += A_NODE_S * nodes
        return await self.services.ask(client, self._mesh(), every_s, self.poll.show_partial)

    def items(self) -> dict[str, DaemonRow]:
        self._table_has_services = self.services.is_loaded
        services = {row_id: self._as_shown(row) for row_id, row in self.model.rows.items()}
        if not self.services.every:  # a project would lack its healthy containers
            return services
        return with_projects(services)

    def _as_shown(self, service: DaemonRow) -> DaemonRow:
        """Returns the service's row for display, with its state labelled as last known if its host is offline."""
        host = self.ctx.fleet.find(service.node_id)
        if host is None:  # possibly in a mesh that is only reached through a relay
            is_offline = self.ctx.now() - service.received > SERVICES_STALE_S
        else:
            is_offline = not host.present
        if is_offline and service.state and service.node_id:
            return DaemonRow(
                {**as_last_known(service.data), "age_ms": None, "ago_ms": None}, service.received
            )
        return service

    def folded(self, change: FleetChange) -> None:
        if change.full and self.display:
            # The view was opened, and the next response may wait for a dead host.
            self._shown = -1
            self._fresh()
        super().folded(change)

    def is_loading(self) -> bool:
        return super().is_loading() or not (self._table_has_services or self.model.error)

    def other_mesh(self) -> None:
        self._reload_services()

    def _reload_services(self) -> None:
        self.services.forget()
        self._table_has_services = False

    def shown_rows(self) -> Export | None:
        without_headings = self.spec.new_table()
        without_headings.locator = self.table.locator
        without_headings.items = {row.id: row for row in expand_projects(self.table.items.values())}
        without_headings.order = [service.id for service in self.table.shown_services]
        return export_of(self.view, without_headings, self.ctx)

    # -- panels

    def panel_count(self) -> Line:
        if not self._table_has_services:
            return []
        total = len(self.model.rows)
        shown = len(self.table.shown_services)
        count: Line = [(str(total) if shown == total else f"{shown} of {total}", "soft")]
        key = (f"  {self.ctx.key_of('everything')}", "key")
        if not self.services.every:
            return [*count, key, (" adds healthy ones", "soft")]
        if self.table.is_folded and shown != total:
            return [*count, key, (" all", "soft")]
        return count

    def summary(self) -> Line:
        if not self._table_has_services:
            return []
        if self._summary_revision != self.table.revision:  # too slow for each key press in a large fleet
            self._summary_revision = self.table.revision
            self._summary = state_counts(self.table.shown_services, self.ctx.glyphs)
        return self._summary

    def panel_note(self) -> Line:
        if self.services.unread() and not self.model.silent:
            return join([[("incomplete", "warn")], super().panel_note()], " · ")
        return super().panel_note()

    def nothing(self) -> list[Line]:
        unread = self.services.unread()
        if unread:
            return [[(f"No failed service is known, but not monitored: {name_list(unread, 3)}", "warn")]]
        if self.table.unfolded:
            return [[("No services run on the hosts that responded", "text")]]
        return [
            [("Only system services are running" if self.table.items else "No service has failed", "text")],
            [(self.ctx.key_of("everything"), "key"), (" shows all services", "soft")],
            [("qd apply SPEC.toml", "name"), (" runs your own programs", "soft")],
        ]

    def fit_panels(self) -> None:
        super().fit_panels()
        self.table.set_narrow(self.app.size.width < WIDE)
        if self.grid.is_mounted:
            self.grid.relayout()

    def lower_panels(self) -> list[Widget]:
        return [self.whole, self._log_panel]

    def lower_height(self) -> int:
        return self.app.size.height // 3 if self.has_tall_details() else super().lower_height()

    def detail_lines(self, item: DaemonRow, width: int) -> list[Line]:
        lines = service_details(item, self.ctx.now(), self.ctx.glyphs, width)
        if len(lines) <= self.whole.size.height:
            return lines
        return super().detail_lines(item, width)

    def update_details(self) -> None:
        super().update_details()
        self._update_log()

    def _update_log(self) -> None:
        is_visible = self.display and self.lower_row.display and self._log_panel.display
        names = self._selected_logs() if is_visible else []
        if self._log_tail.follow(names):
            self._log_panel.reset()
        if names:
            self._log_panel.show(self._log_tail.content(self.table.current))
        else:
            self._log_panel.show(PanelContent("Log", notice="No log selected"))

    def on_rows_panel_picked(self, message: RowsPanel.Picked) -> None:
        self._log_panel.set_active(False)  # the keys stay with the table
        if message.opens_row:
            self.do_log()

    # -- actions

    def seek(self, hit: Hit) -> None:
        """Selects the service of a search hit, which may be a healthy one that is hidden."""
        if hit["where"] == "service" and not self.table.unfolded:
            self.do_everything()
        super().seek(hit)

    def do_everything(self) -> None:
        super().do_everything()
        self.poll.beat(at_once=True)

    def link_target(self) -> Locator | None:
        names = self._selected_logs()
        return sources_locator(names) if names else None

    def do_open(self) -> None:
        service = self.table.current
        if service is None or isinstance(service, ProjectRow):
            super().do_open()
        else:
            self.describe_service(service.node_id, service.op_name, service)

    def log_names(self) -> list[str]:
        return self._logs_of(self.table.targets())

    def _selected_logs(self) -> list[str]:
        return [] if self.table.current is None else self._logs_of([self.table.current])

    def _logs_of(self, rows: list[DaemonRow]) -> list[str]:
        return [
            self.log_name(row.node_id, row.node, row.op_name) for row in expand_projects(rows) if row.node
        ]

    def label(self, action: Action) -> str:
        service = self.table.current
        if service is None or self.table.marks:
            return action.label
        return action_labels.of_services(action, expand_projects([service]))

    def chosen_text(self) -> str:
        project = self.table.current
        if isinstance(project, ProjectRow) and not self.table.marks:
            return f"{project.node}/{project.name}"
        return super().chosen_text()

    def daemon_targets(self) -> list[DaemonRow]:
        return [service for service in expand_projects(self.table.targets()) if service.state]

    def do_page(self) -> None:
        """Opens the page of the selected service's host.

        For a service without a host, opens the first host that should run the service but can't.
        """
        service = self.table.current
        node_ids = () if service is None else (service.node_id, *service.barred_nodes)
        host = next(filter(None, map(self.ctx.fleet.find, node_ids)), None)
        if host is None:
            self.ctx.show_status("this service is on no host")
        else:
            self.ctx.post(OpenNode(host.id))
