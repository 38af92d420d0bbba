"""The upper part of the Map: a panel of node cards for each mesh, and the links between the panels."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from textual import events
from textual.containers import VerticalScroll
from textual.geometry import Region
from textual.message import Message
from textual.strip import Strip

from agent.text.safe_text import width
from agent.views.drawing.spans import Line, line_width
from tui.console.widgets.lines import Themed, paint
from tui.console.widgets.titled_panel import TitledPanel
from tui.model.map.map_layout import FRAME_WIDTH, GAP, MapLayout, MeshBox
from tui.model.map.map_links import draw_links
from tui.model.map.mesh_map import MapMesh, MapScene
from tui.model.map.node_card import CONTROLS_ROW, INSET, control_at

TITLE_DECORATION_WIDTH = 10
"""Corners, rules and spaces around the labels in a top border."""
FOOTER_DECORATION_WIDTH = 6


@dataclass
class CardClicked(Message):
    node_id: str
    is_double_click: bool


@dataclass
class ControlClicked(Message):
    node_id: str
    action_id: str


class CardGrid(Themed, can_focus=False, inherit_bindings=False):
    """The node cards of one mesh in the Map view. Draws only visible lines, because a widget per node is too slow."""

    DEFAULT_CSS = "CardGrid { width: 1fr; height: 1fr; margin: 0 1; }"

    def __init__(self, mesh: MapMesh, box: MeshBox, scene: MapScene) -> None:
        super().__init__()
        self._mesh = mesh
        self._box = box
        self._scene = scene
        self._cards: dict[str, list[Line]] = {}
        self._drawn: dict[int, Line] = {}

    def show(self, mesh: MapMesh, box: MeshBox, scene: MapScene, viewport: range) -> None:
        """Shows new data for the mesh. `viewport` is the range of the map's lines that is on screen."""
        has_moved = box != self._box
        self._mesh = mesh
        self._box = box
        self._scene = scene
        self._cards.clear()
        if has_moved:
            self._drawn.clear()
            self.refresh()
        else:
            self._repaint(list(self._drawn), viewport)

    def update_cards(self, nodes: Collection[str | None], scene: MapScene, viewport: range) -> None:
        """Redraws only the cards of `nodes`."""
        self._scene = scene
        lines: set[int] = set()
        for index, node in enumerate(self._box.mesh.nodes):
            if node in nodes:
                self._cards.pop(node, None)
                _, top = self._box.card_offset(index)
                lines.update(range(top, top + self._box.card_size.height))
        self._repaint(lines & self._drawn.keys(), viewport)

    def _repaint(self, lines: Iterable[int], viewport: range) -> None:
        cells = self._box.width - FRAME_WIDTH
        changes = []
        for y in lines:
            old = self._drawn.pop(y)
            if self._box.y + 1 + y not in viewport:
                self.refresh(Region(0, y, cells, 1))  # rendered again when it scrolls into view
                continue
            self._drawn[y] = self._build_line(y)
            if self._drawn[y] != old:
                changes.append((y, old, self._drawn[y], "base"))
        if changes:
            self.redraw(changes, cells)

    def _build_line(self, y: int) -> Line:
        box = self._box
        if y < box.notice_height:
            return self._mesh.notice_lines(self._scene.now, box.width - FRAME_WIDTH)[y]
        grid_row, card_y = divmod(y - box.notice_height, box.card_size.height)
        first = grid_row * box.columns
        line: Line = []
        for row in self._mesh.rows[first : first + box.columns]:
            if row.id not in self._cards:
                card = self._scene.card(row, self._mesh.listing)
                self._cards[row.id] = card.draw(box.card_size, box.card_width)
            # Blanks in the role `text` would take the background of a selected cell before them.
            line += [*self._cards[row.id][card_y], (" " * GAP, "frame")]
        return line

    def render_line(self, y: int) -> Strip:
        if y not in self._drawn:
            self._drawn[y] = self._build_line(y)
        return paint(self._drawn[y], self.size.width, self.look, "base")

    def on_click(self, event: events.Click) -> None:
        event.stop()
        index = self._box.card_index(event.x, event.y)
        if index is None:
            return
        node = self._box.mesh.nodes[index]
        left, top = self._box.card_offset(index)
        control = None
        if node == self._scene.selected and event.y - top == CONTROLS_ROW.get(self._box.card_size):
            control = control_at(self._scene.controls, event.x - left - INSET)
        # The first half of a double click may just have put the controls under the pointer.
        if control is not None and event.chain == 1:
            self.post_message(ControlClicked(node, control.action_id))
        else:
            self.post_message(CardClicked(node, event.chain == 2))


class MeshPanel(TitledPanel):
    """The frame around one mesh's node cards in the Map view.

    Its border shows the mesh's size, which node has the lease to publish the mesh to others, and whether the agents'
    builds are up to date.
    """

    DEFAULT_CSS = "MeshPanel { position: absolute; }"

    def __init__(self, mesh: MapMesh, box: MeshBox, scene: MapScene) -> None:
        self.grid = CardGrid(mesh, box, scene)
        super().__init__(self.grid)
        self._placed_box: MeshBox | None = None

    def show(self, mesh: MapMesh, box: MeshBox, scene: MapScene, viewport: range) -> None:
        if box != self._placed_box:
            self._placed_box = box
            self.styles.offset = (box.x, box.y)
            self.styles.width = box.width
            self.styles.height = box.height
        summary = mesh.summary(scene.glyphs)
        note_width = box.width - width(mesh.name) - line_width(summary) - TITLE_DECORATION_WIDTH
        self.set_title(mesh.name, summary)
        self.set_note(mesh.lease(scene.now, note_width, scene.glyphs))
        self.set_footer(mesh.footer(box.width - FOOTER_DECORATION_WIDTH, scene.glyphs))
        self.grid.show(mesh, box, scene, viewport)


class LinkLayer(Themed, can_focus=False, inherit_bindings=False):
    """The background of the Map view, which draws the connecting lines between meshes."""

    DEFAULT_CSS = "LinkLayer { width: 1fr; height: 0; }"
    paints_directly = False  # the panels cover parts of it

    def __init__(self) -> None:
        super().__init__()
        self._lines: Mapping[int, Line] = {}

    def show(self, lines: Mapping[int, Line]) -> None:
        if lines != self._lines:
            self._lines = lines
            self.refresh()

    def render_line(self, y: int) -> Strip:
        return paint(self._lines.get(y, []), self.size.width, self.look, "base")


class MeshCanvas(VerticalScroll, can_focus=False, inherit_bindings=False):
    """The scrolling area of the Map view, with a panel for each mesh. Posts `CardClicked` and `ControlClicked`."""

    DEFAULT_CSS = "MeshCanvas { scrollbar-size-vertical: 1; }"

    def __init__(self) -> None:
        self._links = LinkLayer()
        super().__init__(self._links)
        self._panels: dict[str, MeshPanel] = {}
        self._map = MapLayout()
        self._selected: str | None = None

    def show(self, meshes: Sequence[MapMesh], layout: MapLayout, scene: MapScene) -> None:
        """Shows new data, and repaints only what has changed."""
        by_name = {mesh.name: mesh for mesh in meshes}
        for name in self._panels.keys() - by_name.keys():
            self._panels.pop(name).remove()
        for box in layout.boxes:
            mesh = by_name[box.mesh.name]
            if mesh.name not in self._panels:
                self._panels[mesh.name] = MeshPanel(mesh, box, scene)
                self.mount(self._panels[mesh.name])
            self._panels[mesh.name].show(mesh, box, scene, self._viewport())
        links = {mesh.name: mesh.link for mesh in meshes if mesh.link is not None}
        self._links.show(draw_links(layout.boxes, links))
        if layout is not self._map or scene.selected != self._selected:
            self._map = layout
            self._selected = scene.selected
            self._links.styles.height = layout.height
            self.call_after_refresh(self._scroll_to_selection)

    def show_selection(self, scene: MapScene) -> None:
        """Moves the cursor, without redrawing the other cards."""
        changed = {self._selected, scene.selected}
        self._selected = scene.selected
        self._scroll_to_selection()
        for panel in self._panels.values():
            panel.grid.update_cards(changed, scene, self._viewport())

    def on_resize(self) -> None:
        self._scroll_to_selection()

    def _viewport(self) -> range:
        top = round(self.scroll_y)
        return range(top, top + self.size.height)

    def _scroll_to_selection(self) -> None:
        card = self._map.cards.get(self._selected or "")
        viewport = self._viewport()
        if card is None or not viewport:
            return
        card_height = card.box.card_size.height
        if card.y - 1 in viewport and card.y + card_height in viewport:
            return
        # Scrolling repaints the whole map. Centring the card avoids that for the next several key presses.
        self.scroll_to(y=card.y - (len(viewport) - card_height) // 2, animate=False, immediate=True)
