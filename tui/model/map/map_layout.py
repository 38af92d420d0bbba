"""Computes the positions of meshes and node cards on the Map. Pure.

The console's own mesh, the hub, is at the top left, because all known links begin there. One other mesh may be beside
the hub. The rest fill rows below.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum

FRAME_WIDTH = 4
"""Border and padding of a mesh's panel."""
FRAME_HEIGHT = 2
MIN_PANEL_WIDTH = 36
NOTICE_HEIGHT = 2
MIN_NOTICE_WIDTH = 52
MAX_CARD_WIDTH = 52
GAP = 1
SIDE_LINK_WIDTH = 20
LINK_HEIGHT = 2
TRUNK_WIDTH = 3
"""Margin for the links that pass a row of meshes."""
MAX_SIDE_CANDIDATES = 6


class CardSize(Enum):
    FULL = (30, 7)
    SMALL = (30, 3)
    CELL = (24, 1)

    def __init__(self, min_width: int, height: int) -> None:
        self.min_width = min_width
        self.height = height


SIZE_LIMITS = ((48, 48), (0, 96), (12, 12), (0, 12))
"""Pairs of a mesh's maximum node count for (full cards, small cards). The first pair that fits the screen is used."""


@dataclass(frozen=True)
class MeshShape:
    """The properties of a mesh that determine the size and position of its panel in the Map view."""

    name: str
    nodes: tuple[str, ...]
    has_notice: bool = False
    has_link: bool = False


@dataclass(frozen=True)
class MeshBox:
    """The position of a mesh's panel, and the grid of cards inside."""

    mesh: MeshShape
    card_size: CardSize
    columns: int
    width: int
    x: int = 0
    y: int = 0

    @property
    def notice_height(self) -> int:
        return NOTICE_HEIGHT if self.mesh.has_notice else 0

    @property
    def height(self) -> int:
        rows = math.ceil(len(self.mesh.nodes) / self.columns)
        return FRAME_HEIGHT + self.notice_height + rows * self.card_size.height

    @property
    def bottom(self) -> int:
        return self.y + self.height

    @property
    def right(self) -> int:
        return self.x + self.width

    @property
    def card_width(self) -> int:
        available = (self.width - FRAME_WIDTH + GAP) // self.columns - GAP
        return max(1, min(MAX_CARD_WIDTH, available))

    def card_offset(self, index: int) -> tuple[int, int]:
        """Returns the position of a card within the panel's content."""
        row, column = divmod(index, self.columns)
        return column * (self.card_width + GAP), self.notice_height + row * self.card_size.height

    def card_index(self, x: int, y: int) -> int | None:
        """Returns the index of the card at a position within the panel's content, if there is one."""
        row = (y - self.notice_height) // self.card_size.height
        column = x // (self.card_width + GAP)
        index = row * self.columns + column
        if row < 0 or not 0 <= column < self.columns or index >= len(self.mesh.nodes):
            return None
        return index


@dataclass(frozen=True, slots=True)
class CardPosition:
    node: str
    x: int
    y: int
    box: MeshBox


class MapLayout:
    """The positions of all panels and cards, and cursor movement between the cards."""

    def __init__(self, boxes: Sequence[MeshBox] = ()) -> None:
        self.boxes = boxes
        self.height = _height(boxes)
        self.cards: dict[str, CardPosition] = {}
        """By node id, in reading order within each mesh."""
        for box in boxes:
            for index, node in enumerate(box.mesh.nodes):
                x, y = box.card_offset(index)
                self.cards[node] = CardPosition(node, box.x + FRAME_WIDTH // 2 + x, box.y + 1 + y, box)

    def step(self, node: str | None, key: str, page_height: int) -> str | None:
        """Returns the id of the node that the cursor moves to from `node`, for a key such as `left` or `page_down`."""
        current = self.cards.get(node or "")
        if current is None or key == "first":
            return next(iter(self.cards), None)
        if key == "last":
            return next(reversed(self.cards))
        if key in ("left", "right"):
            return self._step_sideways(current, 1 if key == "right" else -1)
        distance = {"up": -1, "down": 1, "page_up": -page_height, "page_down": page_height}[key]
        return self._step_vertically(current, distance)

    def _step_sideways(self, current: CardPosition, direction: int) -> str:
        """Returns the node id of the nearest card to the left (`direction` -1) or right (1).

        At the edge of the map, continues with the previous or next card in reading order.
        """
        beside = [
            card
            for card in self.cards.values()
            if card.box.y == current.box.y and (card.x - current.x) * direction > 0
            if card.box is not current.box or card.y == current.y
        ]
        if beside:
            return min(beside, key=lambda card: (abs(card.x - current.x), abs(card.y - current.y))).node
        nodes = list(self.cards)
        index = nodes.index(current.node) + direction
        return nodes[index] if 0 <= index < len(nodes) else current.node

    def _step_vertically(self, current: CardPosition, distance: int) -> str:
        ahead = [
            card
            for card in self.cards.values()
            if (card.y - current.y) * distance > 0
            if card.box is current.box or card.box.y != current.box.y
        ]
        target_y = current.y + distance
        nearest = min(
            ahead, key=lambda card: (abs(card.y - target_y), abs(card.x - current.x)), default=current
        )
        return nearest.node


def lay_out(meshes: Sequence[MeshShape], width: int, height: int) -> MapLayout:
    """Returns the layout with the largest node cards that fit without scrolling, or else with the smallest.

    The first of `meshes` must be the console's own mesh.
    """
    if not meshes:
        return MapLayout()
    boxes: list[MeshBox] = []
    for max_full, max_small in SIZE_LIMITS:
        sizes = {mesh.name: _card_size(len(mesh.nodes), max_full, max_small) for mesh in meshes}
        candidates = [top + _lower_rows(top, meshes, sizes, width) for top in _top_rows(meshes, sizes, width)]
        boxes = min(candidates, key=_height)
        if _height(boxes) <= height:
            break
    return MapLayout(boxes)


def _height(boxes: Sequence[MeshBox]) -> int:
    return max((box.bottom for box in boxes), default=0)


def _card_size(nodes: int, max_full: int, max_small: int) -> CardSize:
    if nodes <= max_full:
        return CardSize.FULL
    if nodes <= max_small:
        return CardSize.SMALL
    return CardSize.CELL


def _narrowest_box(mesh: MeshShape, size: CardSize, max_width: int) -> MeshBox:
    """Returns the narrowest box that has as few rows of cards as `max_width` allows."""
    pitch = size.min_width + GAP
    max_columns = max(1, (max_width - FRAME_WIDTH + GAP) // pitch)
    nodes = max(1, len(mesh.nodes))
    rows = math.ceil(nodes / max_columns)
    columns = math.ceil(nodes / rows)
    min_width = MIN_NOTICE_WIDTH if mesh.has_notice else MIN_PANEL_WIDTH
    width = max(min_width, columns * pitch - GAP + FRAME_WIDTH)
    return MeshBox(mesh, size, columns, min(width, max_width))


def _spread(boxes: Sequence[MeshBox], left: int, right: int, y: int, gap: int) -> list[MeshBox]:
    """Places the meshes' boxes side by side, and widens them to fill the columns from `left` to `right`."""
    spare = right - left - sum(box.width for box in boxes) - gap * (len(boxes) - 1)
    columns = sum(box.columns for box in boxes)
    placed = []
    x = left
    for box in boxes:
        extra = spare * box.columns // columns
        spare -= extra
        columns -= box.columns
        placed.append(replace(box, x=x, y=y, width=box.width + extra))
        x = placed[-1].right + gap
    return placed


def _top_rows(
    meshes: Sequence[MeshShape], sizes: Mapping[str, CardSize], width: int
) -> Iterator[list[MeshBox]]:
    """Yields candidates for the Map's top row: the console's own mesh beside another mesh, and finally alone."""
    hub, *others = meshes
    hub_size = sizes[hub.name]
    for other in others[:MAX_SIDE_CANDIDATES]:
        gap = SIDE_LINK_WIDTH if other.has_link else GAP
        for hub_width in range(MIN_PANEL_WIDTH, width - gap - MIN_PANEL_WIDTH + 1, hub_size.min_width + GAP):
            hub_box = _narrowest_box(hub, hub_size, hub_width)
            side_box = _narrowest_box(other, sizes[other.name], width - gap - hub_box.width)
            boxes = _spread([hub_box, side_box], 0, width, 0, gap)
            if all(box.width >= MIN_NOTICE_WIDTH for box in boxes if box.mesh.has_notice):
                yield boxes
    yield _spread([_narrowest_box(hub, hub_size, width)], 0, width, 0, GAP)


def _lower_rows(
    top: Sequence[MeshBox], meshes: Sequence[MeshShape], sizes: Mapping[str, CardSize], width: int
) -> list[MeshBox]:
    """Places the meshes that aren't in the top row."""
    in_top_row = {box.mesh.name for box in top}
    remaining = [mesh for mesh in meshes if mesh.name not in in_top_row]
    margin = 0
    rows = _wrap(remaining, sizes, width)
    if any(box.mesh.has_link for row in rows[1:] for box in row):
        margin = TRUNK_WIDTH
        rows = _wrap(remaining, sizes, width - margin)
    placed: list[MeshBox] = []
    y = _height(top)
    for row in rows:
        if any(box.mesh.has_link for box in row):
            y += LINK_HEIGHT
        # A single mesh is aligned with a panel above it if it fits, so that the cards of both form columns.
        fits_below_hub = len(row) == 1 and margin + row[0].width <= top[0].right
        right = top[0].right if fits_below_hub else width
        placed += _spread(row, margin, right, y, GAP)
        y = _height(placed)
    return placed


def _wrap(meshes: Sequence[MeshShape], sizes: Mapping[str, CardSize], width: int) -> list[list[MeshBox]]:
    rows: list[list[MeshBox]] = []
    free = 0
    for mesh in meshes:
        box = _narrowest_box(mesh, sizes[mesh.name], width)
        if not rows or box.width > free:
            rows.append([])
            free = width
        rows[-1].append(box)
        free -= box.width + GAP
    return rows
