"""The Meshes view: a row for each mesh, problems first. Enter shows the mesh's nodes in Fleet."""

from copy import copy

from textual.app import ComposeResult
from textual.containers import Horizontal, Vertical

from agent.views.drawing.glyphs import PROBLEM
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator
from agent.views.fleet import mesh_columns
from agent.views.fleet.fleet_state import Fleet, FleetChange
from agent.views.fleet.mesh_columns import MESHES_VIEW
from agent.views.fleet.meshes import MeshRow
from discovery.wording import counted
from tui.console.context import ConsoleContext
from tui.console.panels.events import EventsPanel
from tui.console.screens.tables import MIN_BORDERED_HEIGHT, TableBased
from tui.console.widgets.detail_panel import DetailPanel
from tui.console.widgets.table_view import TableView
from tui.model.fleet.host_columns import host_order
from tui.model.map import mesh_details
from tui.model.map.mesh_map import MapScene

MIN_WIDTH_FOR_NODES = 120
MIN_LOWER_HEIGHT = 6
MIN_TABLE_HEIGHT = 7
DETAILS_HEIGHT = 15
TABLE_FRAME_HEIGHT = 4
"""Borders, column headings and a blank line."""


class MeshesView(TableBased[MeshRow]):
    """The table of meshes, with the details, nodes and events of the selected mesh below."""

    view = "meshes"

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx)
        self.table = MESHES_VIEW.new_table()
        self.table.items = _mesh_rows(ctx.fleet)
        self.grid = TableView(
            self.table,
            lead=lambda mesh, context: mesh_columns.mesh_lead(mesh, context.glyphs),
            detail=lambda mesh, context: mesh.detail(context.now),
            facts=lambda found: mesh_columns.mesh_facts(found, ctx.fleet.mesh),
            old=lambda mesh, now: mesh.expired or ctx.is_stale(),
            empty=self._empty,
        )
        self.grid.clock = ctx.now
        self.grid.here = lambda: ctx.fleet.mesh
        self.grid.glyphs = ctx.glyphs
        self._details = DetailPanel(self._detail_lines)
        self._nodes_panel = DetailPanel(self._node_lines, title="Hosts", empty="No hosts are listed")
        self._events = EventsPanel()
        self._detail_row = Horizontal(self._details, self._nodes_panel)
        self._lower = Vertical(self._detail_row, self._events)

    def compose(self) -> ComposeResult:
        yield self.table_panel
        yield self._lower

    def on_mount(self) -> None:
        self.table.rebuild(self.ctx.now())

    def on_resize(self) -> None:
        self._fit_panels()

    def _fit_panels(self) -> None:
        """Resizes the lower panels to fill the height that the table doesn't need."""
        width, height = self.size
        table_height = TABLE_FRAME_HEIGHT + sum(map(mesh_columns.mesh_height, self.table.items.values()))
        lower_height = max(height // 3, height - max(MIN_TABLE_HEIGHT, table_height))
        self._lower.styles.height = lower_height
        self._lower.display = lower_height >= MIN_LOWER_HEIGHT
        self._nodes_panel.display = width >= MIN_WIDTH_FOR_NODES
        self._events.display = lower_height >= DETAILS_HEIGHT + MIN_LOWER_HEIGHT
        self._detail_row.styles.height = DETAILS_HEIGHT if self._events.display else lower_height
        self.table_panel.set_borderless(self.app.size.height < MIN_BORDERED_HEIGHT)

    def update_labels(self) -> None:
        super().update_labels()
        self._details.set_title("Details", self.mesh_name())
        self._details.remake()
        self._nodes_panel.set_title("Hosts", self.mesh_name())
        self._nodes_panel.remake()
        if self.ctx.fleet.received is not None:
            self._events.show(self.ctx.fleet.events, self.ctx.wall_ms(), self.mesh_name() or None)

    def _detail_lines(self, width: int) -> list[Line]:
        mesh = self.table.current
        if mesh is None:
            return []
        return mesh_details.detail_lines(mesh, self.ctx.now(), width, self.ctx.glyphs)

    def _node_lines(self, width: int) -> list[Line]:
        mesh = self.table.current
        if mesh is None:
            return []
        nodes = self.ctx.fleet.rows | self.ctx.fleet.away
        members = sorted((row for row in nodes.values() if row.mesh == mesh.name), key=host_order)
        scene = MapScene(self.ctx.now(), self.ctx.glyphs, is_stale=self.ctx.is_stale())
        return mesh_details.node_lines(mesh, members, scene, width, self._nodes_panel.size.height)

    def _empty(self) -> list[Line]:
        ctx = self.ctx
        if ctx.fleet.received is None:
            return [[("Waiting for an agent…", "soft")]]
        if self.table.items:
            wanted = self.table.locator.filter_text() or f"@{self.table.locator.mesh}"
            return [
                [("   no mesh matches ", "text"), (wanted, "name")],
                [("   Esc", "key"), (" clears the filter", "soft")],
            ]
        return [
            [(f"   {ctx.session.agent} reports no meshes, not even its own: update it", "text")],
            [("   ", "text"), (ctx.key_of("view_fleet"), "key"), (" shows its hosts", "soft")],
        ]

    def mesh_name(self) -> str:
        mesh = self.table.current
        return mesh.name if mesh else ""

    def link_target(self) -> Locator | None:
        mesh = self.table.current
        if mesh is None or not mesh.has_valid_name:
            return None
        return Locator("fleet", mesh=mesh.name)

    def folded(self, change: FleetChange) -> None:
        now = self.ctx.now()
        meshes = _mesh_rows(self.ctx.fleet)
        has_new_names = meshes.keys() != self.table.items.keys()
        self.table.items = meshes
        if change.full or change.has_state_changes or has_new_names:
            self.table.rebuild(now)
            self.grid.relayout()
            self._fit_panels()
        else:
            self.table.apply_changes(meshes.keys(), (), now)
        self.grid.repaint()

    def name_text(self) -> str:
        return self.mesh_name()

    def summary(self) -> Line:
        meshes = self.table.items.values()
        if not meshes:
            return []
        hosts = sum(int(mesh.total or 0) for mesh in meshes)
        line: Line = [(counted(hosts, "host"), "soft")]
        expired = sum(mesh.expired for mesh in meshes)
        if expired:
            line.append((f"  {expired} expired", "error"))
        return line

    def panel_note(self) -> Line:
        return [(self.sort_text() or "problems first", "soft")]

    def panel_footer(self) -> Line:
        agent = self.ctx.session.agent
        return [(f"as seen by {agent}", "soft")] if agent else []


def _mesh_rows(fleet: Fleet) -> dict[str, MeshRow]:
    """Returns a row for each known mesh by name, with host counts that match the console's other screens.

    The counts that a mesh publishes ignore problems, and omit hosts that have been dead for over a minute. They are
    therefore recomputed if the console has all hosts of that mesh.
    """
    meshes = dict(fleet.directory.rows)
    differing = {row.mesh for row in fleet.away.values()}
    differing |= {row.mesh for row in fleet.rows.values() if row.role == PROBLEM}
    for name in differing & meshes.keys():
        counts = fleet.by_state(name)
        mesh = copy(meshes[name])
        has_all_hosts = counts.total() >= (mesh.total or 1)
        if has_all_hosts and not mesh.expired:
            mesh.counts = dict(counts)
            mesh.total = counts.total()
            meshes[name] = mesh
    return meshes
