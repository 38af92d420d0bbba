"""The Map view: a panel for each mesh and a card for each node. Keys act on the selected node as in Fleet."""

from textual.app import ComposeResult
from textual.containers import Horizontal
from textual.geometry import Size

from agent.protocol.unanswered import mesh_source
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator
from agent.views.fleet.fleet_columns import MAP_VIEW
from agent.views.fleet.fleet_state import FleetChange
from agent.views.fleet.node_row import NodeRow
from agent.views.status.status_lines import host_count
from tui.client.workstations import may_be_workstation
from tui.console.context import ConsoleContext
from tui.console.export import Export
from tui.console.messages import RunAction
from tui.console.panels.charts_row import ChartsRow
from tui.console.panels.events import EventsPanel
from tui.console.panels.failures import FailuresPanel
from tui.console.panels.mesh_cards import CardClicked, ControlClicked, MeshCanvas
from tui.console.panels.node_details import NodeDetails, NodeDetailsPanel
from tui.console.polls.activity_poll import ActivityPoll
from tui.console.polls.debounce import Debouncer
from tui.console.polls.fleet_poll import LoadState
from tui.console.polls.history_poll import HistoryPoll
from tui.console.polls.map_poll import MapPoll
from tui.console.polls.problem_poll import ProblemPoll
from tui.console.screens.base_view import ConsoleView
from tui.console.screens.tables import export_of
from tui.console.widgets.lines import Lines
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.fleet.host_columns import host_order, host_search_text
from tui.model.map.dependencies import dependent_texts
from tui.model.map.map_layout import CardSize, MapLayout, MeshShape, lay_out
from tui.model.map.mesh_map import MapMesh, MapScene, group_by_mesh
from tui.model.map.node_card import Control

CONTROL_ACTIONS = ("op_drain", "op_update", "op_resume", "op_kill", "revive")
MAX_MESHES = 60
"""Each mesh costs two widgets, and the directory may list a thousand."""

MIN_HEIGHT_FOR_DETAILS = 16
DETAILS_HEIGHT = 4
MIN_HEIGHT_FOR_ACTIVITY = 32
ACTIVITY_HEIGHT = 8
MIN_SPARE_HEIGHT_FOR_CHARTS = 24
MIN_SPARE_HEIGHT_FOR_STACKING = 12
MIN_PANEL_WIDTH = 52
SCROLLBAR_WIDTH = 1


class MapView(ConsoleView):
    """The Map view, with a card for each node that passes the filter. Details, failures, events and charts fill the rest."""

    DEFAULT_CSS = """
    MapView > ChartsRow { height: 1fr; }
    MapView #map-node { width: 2fr; }
    MapView #map-node.-stacked { layout: vertical; width: 1fr; }
    """
    view = "map"

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx)
        self.table = MAP_VIEW.new_table()
        self.table.default_key = host_order
        self.table.search = host_search_text
        self.table.items = ctx.fleet.rows | ctx.fleet.away
        self.table.rebuild(ctx.now())
        self.cursor: str | None = None
        self.map_layout = MapLayout()
        self._meshes: list[MapMesh] = []
        self._omitted_meshes = 0
        self._layout_inputs: tuple[list[MeshShape], Size] | None = None

        self._filter_bar = Lines(lambda width: self._filter_lines())
        self._placeholder = LinesPanel(title="Map")
        self._canvas = MeshCanvas()
        self._charts = ChartsRow()
        self._details = NodeDetailsPanel()
        self._failures = FailuresPanel()
        self._events = EventsPanel()
        self._node_panels = Horizontal(self._details, self._failures, id="map-node")
        self._lower_row = Horizontal(self._node_panels, self._events)

        self._map_poll = MapPoll(ctx, self._redraw)
        self._problem_poll = ProblemPoll(ctx, self, self._on_problems_loaded)
        self._activity_poll = ActivityPoll(ctx, self, self._redraw)
        self._history_poll = HistoryPoll(ctx, on_update=self._show_charts)
        self._debouncer = Debouncer(self._poll)
        self._update_layout()

    def compose(self) -> ComposeResult:
        yield self._filter_bar
        yield self._placeholder
        yield self._canvas
        yield self._charts
        yield self._lower_row

    def on_resize(self) -> None:
        self._redraw()

    def on_unmount(self) -> None:
        self.left()
        self._problem_poll.stop()
        self._activity_poll.stop()

    def left(self) -> None:
        self.ctx.fleet.mark_problems(())  # a hidden view doesn't poll, so its marks would become outdated
        self._debouncer.cancel()
        self._map_poll.stop()
        self._history_poll.stop()

    # -- data

    @property
    def locator(self) -> Locator:
        return self.table.locator

    def set_locator(self, locator: Locator) -> None:
        self.table.set_locator(locator, self.ctx.now())
        self._redraw()

    def folded(self, change: FleetChange) -> None:
        is_structural = change.full or change.has_state_changes
        if is_structural:
            self.table.items = self.ctx.fleet.rows | self.ctx.fleet.away
        if change.full:
            self.table.rebuild(self.ctx.now())
        else:
            self.table.apply_changes(change.rows, change.gone, self.ctx.now())
        if is_structural:  # new metrics alone wait for the next tick
            self.tick()

    def tick(self) -> None:
        self._mark_problem_hosts()
        self._redraw()
        self._poll()

    def _on_problems_loaded(self) -> None:
        if self._mark_problem_hosts():
            self._redraw()
        else:
            self._show_selected_node()

    def _mark_problem_hosts(self) -> bool:
        """Flags the hosts with a problem, such as a full disk, and sorts them first. Returns True if anything changed."""
        problems = self._problem_poll.problems((), self.locator.mesh)
        has_changed = self._problem_poll.mark_hosts(problems)
        if has_changed:
            self.table.rebuild(self.ctx.now())
        return has_changed

    def _poll(self) -> None:
        if not self.display:
            return
        self._problem_poll.beat()
        self._activity_poll.beat()
        row = self.row()
        if row is not None and self._debouncer.is_settled:
            self._map_poll.beat(row)

    # -- layout

    def _update_layout(self) -> None:
        """Groups the nodes, and places the panels again if the nodes or the available space have changed."""
        fleet = self.ctx.fleet
        rows = [self.table.items[node] for node in self.table.order]
        listed = [name for name in fleet.directory.rows if self.locator.mesh in (None, name)]
        meshes = group_by_mesh(fleet, rows, always_shown=() if self.locator.terms else listed)
        self._meshes = meshes[:MAX_MESHES]
        self._omitted_meshes = len(meshes) - len(self._meshes)

        # Keys may arrive before the view has a size.
        width, height = self.size or self.app.size
        space = Size(width, height - len(self._filter_lines()))
        shapes = [mesh.shape(self.ctx.now()) for mesh in self._meshes]
        if (shapes, space) != self._layout_inputs:
            self._layout_inputs = (shapes, space)
            self._place_panels(shapes, space)
        if self.cursor not in self.map_layout.cards:
            self.cursor = next((node for node in self.table.order if node in self.map_layout.cards), None)

    def _place_panels(self, shapes: list[MeshShape], space: Size) -> None:
        reserved = _reserved_height(space.height)
        # The lower panels shrink before the cards do, unless the map has to scroll anyway.
        max_map_height = space.height - min(reserved, DETAILS_HEIGHT)
        self.map_layout = lay_out(shapes, space.width, max_map_height)
        if self.map_layout.height > max_map_height:
            max_map_height = max(1, space.height - reserved)
            self.map_layout = lay_out(shapes, space.width - SCROLLBAR_WIDTH, max_map_height)
        map_height = min(self.map_layout.height, max_map_height)
        spare_height = space.height - map_height if shapes else 0
        is_stacked = spare_height >= MIN_SPARE_HEIGHT_FOR_STACKING
        columns = space.width // MIN_PANEL_WIDTH if spare_height >= ACTIVITY_HEIGHT else 1

        self._placeholder.display = not shapes
        self._canvas.styles.height = map_height
        self._charts.display = spare_height >= MIN_SPARE_HEIGHT_FOR_CHARTS
        self._lower_row.display = spare_height >= DETAILS_HEIGHT
        self._node_panels.set_class(is_stacked, "-stacked")
        self._failures.display = is_stacked or columns >= 2
        self._events.display = columns >= (2 if is_stacked else 3)

    # -- drawing

    def _redraw(self) -> None:
        self._update_layout()
        if not self._canvas.is_mounted or not self._canvas.is_attached:
            return
        if self.ctx.fleet.received is None:
            self._placeholder.show_loading("Waiting for an agent…")
        else:
            self._placeholder.show_empty("No host matches the filter. Esc clears it.")
        self._filter_bar.remake()
        self._canvas.show(self._meshes, self.map_layout, self._scene())
        self._events.show(self.ctx.fleet.events, self.ctx.wall_ms(), self.locator.mesh)
        self._show_selected_node()

    def _scene(self) -> MapScene:
        return MapScene(
            now=self.ctx.now(),
            glyphs=self.ctx.glyphs,
            failures=self._activity_poll.failures,
            connected_node=self.ctx.fleet.my_id,
            selected=self.cursor,
            controls=self._controls(),
            marked=self.table.marks,
            cut_off=self._map_poll.cut_off,
            is_stale=self.ctx.is_stale(),
        )

    def _controls(self) -> list[Control]:
        # With marks, the keys act on the marked nodes, which controls on one card would hide.
        if self.ctx.read_only or self.table.marks:
            return []
        actions = map(self.ctx.keymap.by_id, CONTROL_ACTIONS)
        return [
            Control(action.id, self.ctx.key_of(action.id), action.label)
            for action in actions
            if self.label(action)
        ]

    def _filter_lines(self) -> list[Line]:
        """Returns a header with the active filter and the counts of marked nodes and omitted meshes, if any."""
        line: Line = []
        if self.locator.mesh:
            line.append((f" @{self.locator.mesh}", "accent"))
        if self.locator.terms:
            line.append((f" {self.locator.filter_text()}", "accent"))
        if line:
            line.append((f"  {host_count(self.table)}", "soft"))
        if self.table.marks:
            line.append((f"  {len(self.table.marks)} marked", "accent"))
        if self._omitted_meshes:
            line.append((f"  {self._omitted_meshes} more meshes: filter to see them", "warn"))
        return [[(" Map", "title"), *line]] if line else []

    def _show_selected_node(self) -> None:
        if not self.display:
            return
        self._debouncer.select(self.cursor)
        self._show_charts()
        row = self.row()
        if row is None:
            self._details.show(None)
            self._failures.set_title("Failures")
            self._failures.show_empty("No host is selected")
            return
        details = self._details_of(row)
        self._details.show(details)
        self._failures.show_host(details.card.failures, self.ctx.now(), self.ctx.wall_ms())

    def _show_charts(self) -> None:
        if self._charts.display:
            self._charts.show(self._history_poll.follow(self.row()))
        else:
            self._history_poll.stop()

    def _details_of(self, row: NodeRow) -> NodeDetails:
        fleet = self.ctx.fleet
        scene = self._scene()
        dependents = dependent_texts(
            row,
            [member for member in fleet.rows.values() if member.mesh == row.mesh],
            me=fleet.my_id,
            now=scene.now,
            meshes=fleet.directory.rows.values(),
            daemons=list(self._problem_poll.daemons.rows.values()),
            holdings=self._map_poll.chains.recent(scene.now),
            after=self._map_poll.prerequisites,
        )
        daemon_poll = self._problem_poll.poll
        error = daemon_poll.error or self._map_poll.error
        silent = self._problem_poll.daemons.silent
        if not error and (row.name in silent or mesh_source(row.mesh) in silent):
            error = f"{row.name} didn't respond"
        is_compact = self.map_layout.cards[row.id].box.card_size is CardSize.CELL
        return NodeDetails(
            card=scene.card(row, fleet.mesh_of(row)),
            unreachable_peers=self._map_poll.cut_off.get(row.id, ()),
            dependents=dependents,
            is_loading=self._map_poll.loaded_mesh != row.mesh or daemon_poll.state is not LoadState.READY,
            error=error,
            controls=scene.controls if is_compact else (),
        )

    # -- selection

    def move(self, key: str) -> None:
        page_height = max(1, self._canvas.size.height - 1)
        self._select(self.map_layout.step(self.cursor, key, page_height))

    def _select(self, node: str | None) -> None:
        if node != self.cursor and node in self.map_layout.cards:
            self.cursor = node
            self._canvas.show_selection(self._scene())
            self._show_selected_node()

    def on_card_clicked(self, message: CardClicked) -> None:
        self._select(message.node_id)
        self.ctx.request_repaint()
        if message.is_double_click:
            self.do_open()

    def on_control_clicked(self, message: ControlClicked) -> None:
        # The click was queued, so a key may have changed the targets since.
        if message.node_id == self.cursor and not self.table.marks:
            self.ctx.post(RunAction(message.action_id))

    def row(self) -> NodeRow | None:
        return self.ctx.fleet.find(self.cursor or "")

    def cursor_id(self) -> str | None:
        return self.cursor

    def restore(self, cursor: str | None, scroll: float) -> None:
        self.cursor = cursor or self.cursor
        self._redraw()

    def chosen_nodes(self) -> list[NodeRow]:
        return self.table.targets() if self.table.marks else super().chosen_nodes()

    def targets(self) -> list[NodeRow]:
        return [row for row in self.chosen_nodes() if not row.away]

    def hidden_marks(self) -> int:
        return len(self.table.marks - self.map_layout.cards.keys())

    def clear_marks(self) -> bool:
        had_marks = bool(self.table.marks)
        self.table.marks.clear()
        self._redraw()
        return had_marks

    def do_mark(self) -> None:
        row = self.row()
        if row is not None:
            self.table.toggle(row.id)
            self._redraw()

    def do_mark_all(self) -> None:
        self.table.mark_all(lambda row: may_be_workstation(row.fields))
        self._redraw()

    def copy_text(self) -> str:
        row = self.row()
        return f"{row.name}  {row.id}  {row.label}" if row else ""

    def shown_rows(self) -> Export | None:
        return export_of("map", self.table, self.ctx)


def _reserved_height(view_height: int) -> int:
    """Returns the number of lines that the lower panels keep below a map that scrolls."""
    if view_height >= MIN_HEIGHT_FOR_ACTIVITY:
        return ACTIVITY_HEIGHT
    if view_height >= MIN_HEIGHT_FOR_DETAILS:
        return DETAILS_HEIGHT
    return 0
