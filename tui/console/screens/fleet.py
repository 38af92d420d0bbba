"""The Fleet dashboard: problems, a row for each host, details of the selected host, and events.

Consoles and workstations are hidden by default, unless their mesh has no host.
"""

import logging
from dataclasses import replace

from textual.app import ComposeResult
from textual.containers import Container

from agent.text.safe_text import wrap
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator
from agent.views.fleet.fleet_state import FleetChange
from agent.views.fleet.node_row import NodeRow, node_marks
from agent.views.status.overview import BUSY, ProblemLine, all_healthy_text, name_list
from agent.views.status.status_lines import build_text, lease_text
from agent.views.tables.table import Table
from agent.views.tables.tabs import view_title
from discovery.wording import counted
from tui.client.workstations import may_be_workstation
from tui.console.context import ConsoleContext
from tui.console.messages import OpenNode, SwitchTab
from tui.console.panels.charts_row import ChartsRow
from tui.console.panels.events import EventsPanel
from tui.console.panels.failures import FailuresPanel
from tui.console.panels.problems import ProblemsPanel
from tui.console.polls.activity_poll import ActivityPoll, LastReportPoll
from tui.console.polls.history_poll import HistoryPoll
from tui.console.polls.problem_poll import ProblemPoll
from tui.console.screens.tables import WIDE, TableBased
from tui.console.widgets.lines import Lines
from tui.console.widgets.table_view import TableView
from tui.console.widgets.titled_panel import TitledPanel
from tui.model.agent_version import runs_other_version
from tui.model.fleet.fleet_layout import FleetLayout, RecentPeak, fleet_layout
from tui.model.fleet.host_columns import host_columns, host_facts, host_order, host_search_text, place_columns
from tui.model.fleet.host_summary import host_summary
from tui.model.fleet.problem_items import ProblemItem, problem_items, shown_items
from tui.model.line_layout import as_line, join

logger = logging.getLogger(__name__)

LARGE_FLEET = 500
LARGE_FLEET_UPDATE_S = 0.25
"""In a large fleet some node is always changing, so its problems are evaluated at most this often."""


class FleetView(TableBased[NodeRow]):
    """The Fleet dashboard: a table of hosts, surrounded by panels with problems, charts and events.

    Key presses always act on the table of hosts.
    """

    view = "fleet"

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx)
        self.problem_poll = ProblemPoll(ctx, self, self._update_problems)
        self.activity = ActivityPoll(ctx, self, self._on_activity_loaded)
        self._history = HistoryPoll(ctx, self._update_selection)
        self._last_report = LastReportPoll(ctx, self._update_selection)
        self._problems: list[ProblemLine] = []
        self._problems_updated_at = float("-inf")
        self._problem_lines = RecentPeak()
        self._wrapped_lines = RecentPeak()
        self._panel_layout: FleetLayout | None = None
        self._column_needs: set[object] = set()
        self._host_count = ""
        self._unfiltered_rows = 0
        self._counted_revision = -1
        self._needs_recount = False

        self._create_table()
        self.problems_panel = ProblemsPanel()
        self._summary_line = Lines(self._summary_lines)
        self.charts = ChartsRow()
        self.failures_panel = FailuresPanel()
        self.events_panel = EventsPanel()
        self._lower_panels = Container(self.failures_panel, self.events_panel)

    def _create_table(self) -> None:
        ctx = self.ctx
        columns = host_columns(self.activity.failures.of_host, self.problem_poll.failing_services)
        self.table = Table(columns, host_search_text, lambda row: row.tags, host_order)
        self.table.items = self._all_nodes()
        self.table.fold(self._is_hidden_by_default)
        self.grid = TableView(
            self.table,
            lead=lambda row, context: [(context.glyphs.state(row.role), row.role)],
            facts=lambda rows: host_facts(rows, ctx.fleet.my_id, ctx.fleet.publishers),
            old=lambda row, now: row.expired or row.is_stale(now) or ctx.is_stale(),
            empty=self._empty_lines,
        )
        self.grid.clock = ctx.now
        self.grid.me = lambda: ctx.fleet.my_id
        self.grid.holders = lambda: ctx.fleet.publishers
        self.grid.glyphs = ctx.glyphs
        self.grid.place_columns = place_columns

    def compose(self) -> ComposeResult:
        yield self.problems_panel
        yield self.table_panel
        yield self._summary_line
        yield self.charts
        yield self._lower_panels

    def on_mount(self) -> None:
        self._arrange_panels()

    def on_resize(self) -> None:
        self._update_problems()

    def on_unmount(self) -> None:
        self.problem_poll.stop()
        self.activity.stop()
        self.left()

    def left(self) -> None:
        self.ctx.fleet.mark_problems(())  # a hidden view doesn't poll, so its marks would become outdated
        self._history.stop()
        self._last_report.stop()

    # -- updates

    def folded(self, change: FleetChange) -> None:
        now = self.ctx.now()
        has_state_changes = change.full or change.has_state_changes
        if has_state_changes:
            self.table.items = self._all_nodes()
            self._needs_recount = True
        if change.full:
            self.table.rebuild(now)
        else:
            self.table.apply_changes(change.rows, change.gone, now)
        is_throttled = (
            len(self.table.items) > LARGE_FLEET
            and not change.full
            and now - self._problems_updated_at < LARGE_FLEET_UPDATE_S
        )
        if has_state_changes:  # new metrics wait for the tick
            self.grid.repaint()
            if not is_throttled:
                self._poll_and_update()

    def tick(self) -> None:
        super().tick()
        self._poll_and_update()

    def _poll_and_update(self) -> None:
        self.problem_poll.beat()
        self.activity.beat()
        self._count_hosts()
        self._update_columns()
        self._update_problems()

    def set_locator(self, locator: Locator) -> None:
        super().set_locator(locator)
        self._count_hosts()
        self._update_problems()

    def _on_activity_loaded(self) -> None:
        self.grid.repaint()
        self._update_selection()
        self._update_events()

    def _update_events(self) -> None:
        if self.ctx.fleet.received is not None:
            self.events_panel.show(self.ctx.fleet.events, self.ctx.wall_ms(), self.table.locator.mesh)

    # -- layout

    def _arrange_panels(self) -> None:
        """Resizes the panels if the terminal, the number of hosts or the number of problems requires it."""
        if self._panel_layout is not None and not self.size:
            return  # the view is hidden
        width, height = self.size or self.app.size
        now = self.ctx.now()
        problem_lines = self._problem_lines.update(len(self.problems_panel.items), now)
        wrapped_lines = self._wrapped_lines.update(self.problems_panel.wanted_lines(width, height), now)
        layout = fleet_layout(width, height, self._unfiltered_rows, problem_lines, wrapped_lines)
        if self.ctx.fleet.received is None:
            layout = replace(layout, charts=0, lower=0)
        if layout == self._panel_layout:
            return
        logger.debug("dashboard layout: %s", layout)
        self._panel_layout = layout
        # The table takes the remaining height.
        for widget, lines in (
            (self.problems_panel, layout.problems),
            (self.charts, layout.charts),
            (self._lower_panels, layout.lower),
        ):
            widget.display = lines > 0
            widget.styles.height = lines
        self._lower_panels.styles.layout = "horizontal" if layout.is_side_by_side else "vertical"
        self.events_panel.display = layout.has_events
        self.problems_panel.set_borderless(not layout.has_borders)
        self.table_panel.set_borderless(not layout.has_borders)

    # -- problems

    def _update_problems(self) -> None:
        """Evaluates the problems, and updates the panels, whose size and content depend on them."""
        if not self.is_mounted:
            return
        ctx = self.ctx
        self._problems_updated_at = ctx.now()
        if ctx.fleet.received is not None:
            self._problems = self.problem_poll.problems(self.table.items.values(), self.table.locator.mesh)
            if self.problem_poll.mark_hosts(self._problems):
                self.table.rebuild(ctx.now())
                self.grid.repaint()
            ctx.has_stored_files = self.problem_poll.has_stored_files
            self._show_problems()
        elif ctx.session.reason:
            self.problems_panel.show([], gaps="not connected to an agent")
        self._arrange_panels()
        self._update_selection()
        self._update_events()

    def _show_problems(self) -> None:
        panel = self.problems_panel
        items = [self._with_key(item) for item in problem_items(self._problems, self.ctx.last_used.ago_ms)]
        is_stale = self.ctx.is_stale()
        gaps = "the data is out of date" if is_stale else self.problem_poll.gaps_text()
        is_complete = self.problem_poll.is_complete and not is_stale
        if is_complete and all(problem.is_note for problem in self._problems):
            role = "degraded" if any(problem.is_blind_spot for problem in self._problems) else "alive"
            text = all_healthy_text(self._problems, "All healthy")
            busy = [name for problem in self._problems if problem.rank == BUSY for name in problem.names]
            if busy:
                text += f"; {counted(len(busy), 'host')} busy: {name_list(busy, 4)}"
            items.insert(0, ProblemItem(role, "", detail=text, count=0))
        elif items and not self.problem_poll.services.is_loaded:
            gaps = gaps or "still loading services; more may have failed"
        panel.show(items, is_stale=is_stale, is_loading=not is_complete, gaps=gaps)

    def _with_key(self, item: ProblemItem) -> ProblemItem:
        item = replace(item, detail=self.ctx.with_keys(item.detail))
        if not item.view:
            return item
        key = self.ctx.key_of(f"view_{item.view}")
        has_label = self.app.size.width >= WIDE and not key.startswith(":")
        return replace(item, key=key, key_label=view_title(item.view) if has_label else "")

    def on_problems_panel_selected(self, message: ProblemsPanel.Selected) -> None:
        item = message.item
        if item.view == self.view and item.row_id and message.is_double_click:
            self.ctx.post(OpenNode(item.row_id))
        else:
            self.ctx.post(SwitchTab(item.view, [item.row_id] if item.row_id else []))
        self.ctx.request_repaint()

    def on_titled_panel_clicked(self, message: TitledPanel.Clicked) -> None:
        """Opens the full Events or Failures view when the user clicks the corresponding dashboard panel."""
        if message.panel is self.events_panel:
            self.ctx.post(SwitchTab("events"))
        elif message.panel is self.failures_panel:
            self.ctx.post(SwitchTab("failures"))

    def problem_rows(self, view: str) -> list[str]:
        return [row_id for problem in self._problems if problem.view == view for row_id in problem.ids]

    # -- hosts

    def _all_nodes(self) -> dict[str, NodeRow]:
        """Returns all nodes by id, including former mesh members.

        The dict is a copy, because the fleet can change between two repaints of the table.
        """
        return {**self.ctx.fleet.away, **self.ctx.fleet.rows}

    def _is_hidden_by_default(self, row: NodeRow) -> bool:
        return not row.is_host and bool(self.ctx.fleet.meshes().get(row.mesh))

    def _count_hosts(self) -> None:
        table = self.table
        if table.revision == self._counted_revision and not self._needs_recount:
            return
        self._counted_revision = table.revision
        self._needs_recount = False
        total = sum(row.is_host for row in table.items.values())
        shows_all = len(table.order) == len(table.items)
        shown = total if shows_all else sum(table.items[node].is_host for node in table.order)
        self._host_count = str(total) if shown == total else f"{shown} of {total}"
        # The layout ignores the filter, so that the panels don't move while the user types.
        self._unfiltered_rows = sum(
            table.unfolded or not self._is_hidden_by_default(row)
            for row in table.items.values()
            if table.locator.mesh in (None, row.mesh)
        )

    def _update_columns(self) -> None:
        """Recomputes the column layout if the hosts on screen now need other optional columns.

        For example, a host may have entered maintenance, or may need a reboot.
        """
        top = round(self.grid.scroll_y)
        needs: set[object] = set()
        for node in self.table.order[top : top + self.grid.size.height]:
            row = self.table.items[node]
            fields = row.fields
            optional = (row.maintenance, fields.patches, fields.reboot_needed, runs_other_version(fields))
            needs.add(tuple(map(bool, optional)))
            needs.update(node_marks(row, holders=self.ctx.fleet.publishers))
        if needs != self._column_needs:
            self._column_needs = needs
            self.grid.relayout()

    def panel_title(self) -> str:
        return "Hosts"

    def panel_count(self) -> Line:
        return [] if self.ctx.fleet.received is None else [(self._host_count, "soft")]

    def panel_note(self) -> Line:
        ctx = self.ctx
        locator = self.table.locator
        lease = lease_text(ctx.fleet.directory.rows.get(locator.mesh or ""), ctx.now(), ctx.glyphs)
        order = self.sort_text() or "problems first"
        notes = [as_line(build_text(ctx.fleet), "warn"), as_line(order, "soft"), as_line(lease, "soft")]
        return join(notes, " · ")

    def _empty_lines(self) -> list[Line]:
        ctx = self.ctx
        if ctx.fleet.received is None:
            return [[("   waiting for an agent to respond", "soft")]]
        if not self.table.items:
            return [[("   this agent has just started and knows no hosts yet", "soft")]]
        locator = self.table.locator
        mesh = ctx.fleet.directory.rows.get(locator.mesh or "")
        if mesh is not None and not locator.terms:
            text = f"{mesh.name}: {mesh.detail(ctx.now()) or 'its hosts are not known here yet'}"
        else:
            text = f"no host matches {locator.filter_text() or f'@{locator.mesh}'}"
        lines: list[Line] = [[(f"   {part}", "text")] for part in wrap(text, max(10, self.grid.cells - 6))]
        return [*lines, [("   Esc", "key"), (" clears the filter", "soft")]]

    # -- selection

    def move(self, key: str) -> None:
        super().move(key)
        self._update_selection()

    def on_table_view_moved(self) -> None:
        self._update_selection()

    def _update_selection(self) -> None:
        """Updates the panels that describe the selected host. Their data is fetched once the cursor stops moving."""
        if not self.display or self._panel_layout is None:
            return
        ctx = self.ctx
        row = self.row()
        self._summary_line.remake()
        if self._panel_layout.charts:
            self.charts.show(self._history.follow(row))
        else:
            self._history.stop()
        self._last_report.follow(row if self._panel_layout.lower else None)
        if row is None:
            self.failures_panel.show_no_host()
        else:
            failures = self.activity.failures.of_host(row)
            self.failures_panel.show_host(failures, ctx.now(), ctx.wall_ms(), self._last_report.lines)

    def _summary_lines(self, cells: int) -> list[Line]:
        if self._panel_layout is None or not self._panel_layout.summary:
            return []
        row = self.row()
        if row is None:
            return [[(" ", "text")]]
        ctx = self.ctx
        shown = shown_items(self.problems_panel.items, self._panel_layout.problem_lines)
        in_problems = any(item.host == row.name for item in shown)
        return [host_summary(row, ctx.fleet, ctx.now(), cells, ctx.glyphs, in_problems=in_problems)]

    def row(self) -> NodeRow | None:
        return self.table.current

    def targets(self) -> list[NodeRow]:
        """Returns the selected nodes, omitting those that have left the mesh and so can't receive an operation."""
        return [row for row in self.table.targets() if not row.away]

    def chosen_nodes(self) -> list[NodeRow]:
        return self.table.targets()

    def do_mark_all(self) -> None:
        self.table.mark_all(lambda row: may_be_workstation(row.fields))
        self.grid.repaint()
