"""Draws lines on the Map for the network connections from the console's own mesh to other meshes. Pure.

Indirect and lost connections are dashed.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from agent.text import formatting
from agent.views.drawing.spans import Line, Span, merge_spans
from agent.views.fleet.meshes import MeshRow
from tui.model.map.map_layout import LINK_HEIGHT, MeshBox

TRUNK_X = 1
DROP_X = 6
"""Distance from the left edge of a panel to the link that ends on its top."""


@dataclass(frozen=True)
class MeshLink:
    route: str
    """`direct`, `relay`, `backbone`, or empty if unknown."""
    rtt_ms: float | None
    is_down: bool = False

    @property
    def is_dashed(self) -> bool:
        return self.is_down or self.route in ("relay", "backbone")

    @property
    def label(self) -> str:
        if self.is_down:
            return "✕ link down"
        rtt = "" if self.rtt_ms is None else formatting.rtt(self.rtt_ms)
        route = {"relay": "relayed", "direct": "direct", "backbone": "via NATS"}.get(self.route, "")
        return f"{rtt} {route}".strip()

    @property
    def role(self) -> str:
        """The colour role of the label."""
        return "error+bold" if self.is_down else "text"


def link_to(mesh: MeshRow, hub: MeshRow | None) -> MeshLink | None:
    """Returns the connection to draw from `hub`, the console's own mesh, to `mesh`.

    The connection is shown as down if either mesh has lost contact with the other. Otherwise, returns None if the data about
    `mesh` has expired, or if the route is unknown.
    """
    if hub is not None and (hub.name in mesh.fields.cut_from or mesh.name in hub.fields.cut_from):
        return MeshLink("", None, is_down=True)
    link = MeshLink(mesh.route, mesh.fields.rtt_ms)
    if mesh.expired or not link.label:
        return None
    return link


class _Canvas:
    def __init__(self) -> None:
        self._rows: dict[int, dict[int, Span]] = defaultdict(dict)

    def write(self, x: int, y: int, text: str, role: str = "soft") -> None:
        for offset, character in enumerate(text):
            self._rows[y][x + offset] = (character, role)

    def lines(self) -> dict[int, Line]:
        return {
            y: list(merge_spans(row.get(x, (" ", "text")) for x in range(max(row) + 1)))
            for y, row in self._rows.items()
        }


def draw_links(boxes: Sequence[MeshBox], links: Mapping[str, MeshLink]) -> dict[int, Line]:
    """Draws the connections from the first mesh's box to the others. Returns the Map's background by screen row."""
    canvas = _Canvas()
    lower: list[MeshBox] = []
    for box in boxes[1:]:
        if box.mesh.name not in links:
            continue
        if box.y == 0:
            _draw_side_link(canvas, boxes[0], box, links[box.mesh.name])
        else:
            lower.append(box)
    if len(lower) == 1 and lower[0].x == 0:
        middle = min(boxes[0].width, lower[0].width) // 2
        _draw_drop(canvas, middle, boxes[0].bottom, lower[0], links[lower[0].mesh.name])
    elif lower:
        _draw_trunk(canvas, boxes[0], lower)
        for box in lower:
            _draw_drop(canvas, box.x + DROP_X, box.y - 1, box, links[box.mesh.name])
    return canvas.lines()


def _draw_side_link(canvas: _Canvas, hub: MeshBox, box: MeshBox, link: MeshLink) -> None:
    y = min(hub.height, box.height) // 2
    length = box.x - hub.right
    stroke = "┄" if link.is_dashed else "─"
    label = f" {link.label} "
    canvas.write(hub.right, y, stroke * length)
    canvas.write(hub.right + (length - len(label)) // 2, y, label, link.role)


def _draw_drop(canvas: _Canvas, x: int, top: int, box: MeshBox, link: MeshLink) -> None:
    stroke = "┆" if link.is_dashed else "│"
    for y in range(top, box.y):
        canvas.write(x, y, stroke)
    canvas.write(x + 2, (top + box.y - 1) // 2, link.label, link.role)


def _draw_trunk(canvas: _Canvas, hub: MeshBox, boxes: Sequence[MeshBox]) -> None:
    """Draws a vertical line down from the box `hub`, with a horizontal branch above each row of `boxes`."""
    branches: dict[int, list[int]] = defaultdict(list)
    for box in boxes:
        branches[box.y - LINK_HEIGHT].append(box.x + DROP_X)
    last_y = max(branches)
    for y in range(hub.bottom, last_y):
        canvas.write(TRUNK_X, y, "│")
    for y, drops in branches.items():
        canvas.write(TRUNK_X, y, "─" * (drops[-1] - TRUNK_X))
        canvas.write(TRUNK_X, y, "╰" if y == last_y else "├")
        for x in drops:
            canvas.write(x, y, "╮" if x == drops[-1] else "┬")
