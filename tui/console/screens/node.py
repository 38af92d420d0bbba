"""The page of one host: a grid of panels, and a second grid with the details of the host and of its agent."""

from collections.abc import Callable
from dataclasses import replace

from textual.app import ComposeResult

from agent.protocol.lists.processes import ListedProcess
from agent.views.drawing.spans import Line
from agent.views.events.logs import sources_locator
from agent.views.filters.locator import Locator
from agent.views.fleet.fleet_state import FleetChange
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.checks import CheckRow
from agent.views.lists.daemons import DaemonRow
from discovery.time_units import HOUR_MS
from tui.console import action_labels
from tui.console.context import ConsoleContext
from tui.console.keymap import Action
from tui.console.panels.details_grid import DetailsGrid
from tui.console.panels.host_grid import HostGrid
from tui.console.panels.panel_grid import PanelGrid
from tui.console.polls.history_poll import HistoryPoll
from tui.console.polls.host_poll import HostPoll, LogTail, UsagePoll
from tui.console.polls.service_history_poll import ServiceHistoryPoll
from tui.console.screens.base_view import ConsoleView
from tui.console.widgets.titled_panel import TitledPanel
from tui.model.charts import plot_point
from tui.model.charts.host_charts import DEFAULT_SPAN_MS, HostCharts
from tui.model.charts.service_charts import MAX_SPAN_MS
from tui.model.host_page import panels, problems
from tui.model.host_page.content import HostState, PanelContent, PanelRow
from tui.model.host_page.details import ENGINE, HOST
from tui.model.host_page.layout import OVERVIEW, Layout
from tui.model.host_page.text_page import page_text
from tui.model.ops.service_ref import ServiceRef
from tui.model.services.compose_projects import ProjectRow, expand_projects

SPANS = {
    DEFAULT_SPAN_MS: "hour",
    6 * HOUR_MS: "6 hours",
    24 * HOUR_MS: "day",
    7 * 24 * HOUR_MS: "week",
    30 * 24 * HOUR_MS: "30 days",
    366 * 24 * HOUR_MS: "year",
}
GONE = "This host is no longer in the view: it left, or its mesh expired. Events shows what happened."
COPY_CELLS = 120
_BUILDERS: dict[str, Callable[[HostState, int], PanelContent]] = {
    "services": panels.services,
    "processes": panels.processes,
    "disks": panels.disks,
    "checks": panels.checks,
    "patches": panels.patches,
    "failures": panels.failures,
    "events": panels.events,
}


class NodeView(ConsoleView):
    """The page of one host. Actions apply to the selected row of the focused panel, or else to the host."""

    view = "node"

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx)
        self.grid = HostGrid()
        self.details = DetailsGrid()
        self.details.display = False
        self._gone_panel = TitledPanel(title="Host")
        self._gone_panel.show_empty(GONE)
        self._gone_panel.display = False
        self._document: str | None = None
        """HOST or ENGINE while `details` shows that part instead of `grid`."""
        self._host_name = ""
        """Kept for the heading, in case the host leaves the fleet."""
        self._shows_system_units = False
        self._has_chosen_span = False
        self._log_service_id: str | None = None
        self._charts = HostCharts()
        self._poll = HostPoll(ctx, self._show_response)
        self._history = HistoryPoll(ctx, self._show_response)
        self._service_history = ServiceHistoryPoll(ctx, self._show_response)
        self._usage = UsagePoll(ctx, self._show_log)
        self._log_tail = LogTail(ctx, self._show_log)

    def compose(self) -> ComposeResult:
        yield self.grid
        yield self.details
        yield self._gone_panel

    # -- life cycle

    def restore(self, cursor: str | None, scroll: float) -> None:
        """Resets the page if it now shows another host."""
        if self.ctx.node_id == self._poll.report.node_id:
            return
        self.left()
        self._poll.select(self.ctx.node_id)
        self._host_name = self.name_text() or self.ctx.node_id
        self._document = None
        self._log_service_id = None
        self.grid.reset()
        self._show_all()

    def left(self) -> None:
        if self._document == ENGINE:  # the details stay, for the way back from a log that they opened
            self._document = None
        self.ctx.fleet.mark_problems(())
        self._poll.stop()
        self._history.stop()
        self._service_history.stop()
        self._usage.stop()
        self._log_tail.stop()

    def on_unmount(self) -> None:
        self.left()

    def on_resize(self) -> None:
        self._show_all()

    def folded(self, change: FleetChange) -> None:
        self._update(at_once=change.full)

    def tick(self) -> None:
        self._update(at_once=False)

    def _update(self, *, at_once: bool) -> None:
        if not self.ctx.node_id:
            return
        self.restore(None, 0)
        row = self.row()
        if row is not None:
            self._poll.beat(row, at_once=at_once)
        self._usage.beat()
        self._show_all()

    # -- drawing

    def _host(self) -> HostState | None:
        ctx = self.ctx
        row = self.row()
        report = self._poll.report
        if row is None or row.id != report.node_id:
            return None
        return HostState(
            row,
            report,
            ctx.fleet,
            ctx.now(),
            ctx.wall_ms(),
            ctx.glyphs,
            ctx.is_stale(),
            self._shows_system_units,
            ctx.with_keys,
        )

    def title(self, cells: int) -> Line:
        host = self._host()
        return [(f" {self._host_name}", "accent")] if host is None else problems.heading(host, cells)

    def _show_response(self) -> None:
        self._show_all()
        self.ctx.request_repaint()

    def _show_all(self) -> None:
        """Redraws the host page in one of its three forms.

        The page normally shows the grid of overview panels. It shows a details section instead if the user has opened
        one (`_document` is its name), or a notice if the host is no longer in the fleet.
        """
        if not self.is_mounted or not self.ctx.node_id:
            return
        host = self._host()
        self._charts = self._history.follow(self.row())
        if host is not None and self.display:
            # All views share the hosts' problem flags, so only the visible view may set them.
            self.ctx.fleet.mark_problems(
                [(host.row.mesh, host.row.name)] if problems.has_problem(host) else []
            )

        shows_grid = host is not None and self._document is None
        self.grid.display = shows_grid
        self.details.display = host is not None and not shows_grid
        self._gone_panel.display = host is None
        if host is not None and shows_grid:
            self._show_grid(host)
            return

        self._log_tail.stop()  # Only the overview grid has a log panel.
        if host is not None and self._document is not None:
            history = self._history.history(host.row.id)
            self.details.show(host, self._document, self.size or self.app.size, self._charts, history)

    def _show_grid(self, host: HostState) -> None:
        grid = self.grid
        point = self._usage.point
        # A view that was just opened has no size yet.
        width, height = self.size or self.app.size
        layout = Layout(width, height, needs_log=point is not None or not host.row.present)
        if grid.focused_name not in layout.focus_order:
            grid.focus_panel(OVERVIEW)
        layout = replace(layout, focus=grid.focused_name, needs_charts=self._has_chosen_span)
        max_lines = None if layout.focus == "problems" else layout.problem_lines
        grid.panels["problems"].show(problems.problems(host, layout.cells("problems"), max_lines))
        for name, build in _BUILDERS.items():
            if name in layout.focus_order:
                grid.panels[name].show(build(host, layout.cells(name)))
        for chart in grid.charts.panels:
            chart.set_active(point is not None)
        grid.apply_layout(layout)
        self._show_charts()
        self._show_log()

    def _show_charts(self) -> None:
        """Shows the charts of the selected service, or else those of the host."""
        host = self._host()
        if host is None:
            return
        self._service_history.record(host)
        service = self._charted_service()
        if service is None:
            self._service_history.stop()
            point = self._usage.point
            self.grid.charts.show(self._charts, None if point is None else point.at_ms - point.step_ms / 2)
        else:
            charts = self._service_history.follow(ServiceRef(host.row.id, service.op_name))
            self.grid.charts.show(replace(charts, service=service.name))

    def _charted_service(self) -> DaemonRow | None:
        """Returns the selected service, whose charts the page shows. None for a Compose project, which has no history."""
        if self._document is not None or self.grid.focused_name != "services":
            return None
        service = self.service()
        return None if isinstance(service, ProjectRow) else service

    def _show_log(self) -> None:
        """Fills the log panel of the host page, normally with the latest log lines of a service.

        If the user has selected a time in the charts, the panel shows the resource usage at that time instead. For a
        dead host with no service selected, it shows the host's last report.
        """
        host = self._host()
        if host is None or self._document is not None:
            return
        panel = self.grid.panels["log"]
        layout = self.grid.page_layout
        service = self._log_service(host)
        if self._usage.point is not None:
            panel.show(panels.usage(host, self._usage.point, layout.cells("log")))
        elif service is None and not host.row.present:
            self._log_tail.stop()
            panel.show(panels.last_report(host, layout.cells("log")))
        else:
            if self._log_tail.follow(self._logs_of(service) if "log" in layout.visible else []):
                panel.reset()
            panel.show(self._log_tail.content(service))

    def _log_service(self, host: HostState) -> DaemonRow | None:
        """Returns the service whose log to show: the most recently selected one, or else a live host's first."""
        selected = self.service()
        if self.grid.focused_name != "log":
            if selected is not None:
                self._log_service_id = selected.id
                return selected
            if not host.row.present:
                self._log_service_id = None  # returns to the last report
        shown = [row.service for row in self.grid.panels["services"].content.rows if row.service]
        default = shown[0] if shown and host.row.present else None
        return next((each for each in (*shown, *host.services) if each.id == self._log_service_id), default)

    # -- selection

    def row(self) -> NodeRow | None:
        return self.ctx.fleet.find(self.ctx.node_id)

    @property
    def _shown_grid(self) -> PanelGrid:
        return self.grid if self._document is None else self.details

    def _selection(self) -> PanelRow | None:
        return None if self._host() is None else self._shown_grid.current

    def service(self) -> DaemonRow | None:
        """Returns the daemon, unit, container or Compose project of the selected row."""
        selection = self._selection()
        return None if selection is None else selection.service

    def check_targets(self) -> list[CheckRow]:
        selection = self._selection()
        return [selection.check] if selection and selection.check else []

    def daemon_targets(self) -> list[DaemonRow]:
        service = self.service()
        if service is None:
            return []
        return [each for each in expand_projects([service]) if each.state]

    def process_targets(self) -> list[ListedProcess]:
        selection = self._selection()
        return [selection.process] if selection and selection.process else []

    def scope(self) -> str:
        if self.process_targets():
            return "process"
        return "node" if self.service() is None else "service"

    def _logs_of(self, service: DaemonRow | None) -> list[str]:
        row = self.row()
        if row is None:
            return []
        if service is None:
            return [self.log_name(row.id, row.name)]
        return [self.log_name(row.id, row.name, each.op_name) for each in expand_projects([service])]

    def log_names(self) -> list[str]:
        """Returns the log names of the selected service, or else of the service that the Log panel shows."""
        host = self._host()
        shows_log = self._document is None and "log" in self.grid.page_layout.visible
        return self._logs_of(self.service() or (self._log_service(host) if host and shows_log else None))

    def link_target(self) -> Locator | None:
        selection = self._selection()
        if selection is None:
            return None
        return selection.link_target if selection.service is None else sources_locator(self.log_names())

    def label(self, action: Action) -> str:
        is_grid = self._document is None and self.row() is not None
        match action.id:
            case "engine" if self._document == ENGINE:
                return "host"
            case "open" if self.link_target() is None:
                return "details" if is_grid else ""
            case "point_earlier":
                return action.label if is_grid and self.grid.focused_name == OVERVIEW else ""
            case "point_later" if self.row() is None:
                return ""
            case "point_later" if is_grid and self._usage.point is not None:
                return "later"
        service = self.service()
        return super().label(action) if service is None else action_labels.of_service(action, service)

    def copy_text(self) -> str:
        host = self._host()
        return self.name_text() if host is None else page_text(host, [self._document or HOST], COPY_CELLS)

    # -- actions

    def move(self, key: str) -> None:
        self._shown_grid.move(key)
        self._selection_changed()

    def on_panel_grid_selected(self, message: PanelGrid.Selected) -> None:
        self._selection_changed()
        self.ctx.request_repaint()
        if message.opens_row:
            self.do_open()

    def _selection_changed(self) -> None:
        if self._document is None and self.grid.focused_name == self.grid.page_layout.focus:
            self._show_charts()
            self._show_log()
            return
        self._usage.select(None)
        self._show_all()

    def do_open(self) -> None:
        service = self.service()
        is_listed = self._shown_grid.focused_name in ("services", "processes")
        if is_listed and service is not None and not isinstance(service, ProjectRow):
            self.describe_service(service.node_id, service.op_name, service)
        elif self.link_target() is not None:
            super().do_open()
        elif self._document is None:
            self._show_document(HOST)

    def close_details(self) -> bool:
        if self._document is None:
            return False
        self._show_document(None)
        return True

    def do_engine(self) -> None:
        """Toggles the page between the host's overview and the internal state of its agent."""
        self._show_document(None if self._document == ENGINE else ENGINE)

    def _show_document(self, part: str | None) -> None:
        self._document = part
        self.details.reset()
        self._show_all()

    def do_everything(self) -> None:
        """Shows or hides the operating system's own systemd units in the Services panel."""
        self._shows_system_units = not self._shows_system_units
        self._show_all()
        self.ctx.show_status(f"{'with' if self._shows_system_units else 'without'} system units")

    def do_span_more(self) -> None:
        self._change_span(1)

    def do_span_less(self) -> None:
        self._change_span(-1)

    def _change_span(self, direction: int) -> None:
        self._has_chosen_span = True
        spans = list(SPANS)
        poll: HistoryPoll | ServiceHistoryPoll = self._history
        if self._charted_service() is not None:
            spans = [span_ms for span_ms in spans if span_ms <= MAX_SPAN_MS]
            poll = self._service_history
        index = spans.index(poll.span_ms) + direction
        poll.span_ms = spans[max(0, min(len(spans) - 1, index))]
        self._usage.select(None)
        self._show_all()
        self.ctx.show_status(f"charts of the last {SPANS[poll.span_ms]}")

    def do_point_earlier(self) -> None:
        self._move_sideways(-1)

    def do_point_later(self) -> None:
        self._move_sideways(1)

    def _move_sideways(self, direction: int) -> None:
        """Handles the Left (`direction` -1) and Right (1) keys, which normally focus the neighbouring panel.

        While the host's overview has the focus, the keys move the time cursor of the charts instead. If that cursor is
        already at the present, Right moves the focus.
        """
        host = self._host()
        if host is None:
            return
        point = self._usage.point
        if self._document is not None:
            self.details.focus_neighbour(direction)
        elif self.grid.focused_name != OVERVIEW or (point is None and direction > 0):
            self.grid.focus_neighbour(direction)
        else:
            end_ms = host.wall_ms if host.row.present else self._charts.to_ms or host.wall_ms
            self._usage.select(plot_point.move_point(point, direction, self._history.span_ms, int(end_ms)))
        self._show_all()
