"""Draws the measured paths between the lanes of the map, from the measuring node's lane to those of other
meshes.

Each path has a line of its own, so that it can't be mistaken for one between two other lanes. It starts at
the top of the measuring lane (or at its side, for lanes further down), carries its time, and ends at the lane
of its mesh. Relayed paths are dashed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from agent.core import formatting
from agent.core.safe_text import width
from agent.views.glyphs import Glyphs
from agent.views.meshes import MeshRow
from agent.views.spans import Line

TRUNK_CELLS = 2
"""Width of the trunk at the left, which leads to lanes further down."""
PATH_END_CELLS = 16
"""Distance from the left side of a lane to the end of its path."""


@dataclass(frozen=True)
class Path:
    """Describes a measured path to a mesh."""

    mesh: str
    rtt_ms: float
    relayed: bool

    @property
    def label(self) -> str:
        return f" {formatting.rtt(self.rtt_ms)}{' relay' if self.relayed else ''} "


def measured_paths(meshes: Mapping[str, MeshRow], mine: str | None) -> dict[str, Path]:
    """Returns the measured paths from the mesh `mine`, by target mesh."""
    found = {}
    for name, mesh in meshes.items():
        rtt = mesh.figure("rtt_ms")
        if mine is not None and name != mine and rtt is not None and not mesh.expired:
            found[name] = Path(name, rtt, mesh.route == "relay")
    return found


def path_lines(
    paths: Sequence[tuple[Path, int]], cells: int, glyphs: Glyphs, trunk: bool, last: bool
) -> list[Line]:
    """Returns the lines above a row of lanes. `paths`: each with the cell at which its lane begins, nearest
    first.

    `trunk`: the paths come from the trunk, not from the first lane of this row. `last`: the trunk ends here.
    """
    branch, end, bar, edge = tuple(glyphs.tree)
    left, right = glyphs.box[0], glyphs.box[1]
    lines: list[Line] = []
    drops: list[int] = []
    ways = list(reversed(paths))  # the furthest on top, so that no paths cross
    for at, (path, lane) in enumerate(ways):
        signs = [" "] * cells
        begin = 0 if trunk else TRUNK_CELLS + 2 * at
        if trunk:
            signs[0] = end if last and at == len(ways) - 1 else branch
        else:
            for before in range(at):
                signs[TRUNK_CELLS + 2 * before] = bar
            signs[begin] = left
        stop = lane + PATH_END_CELLS
        stroke = glyphs.relayed if path.relayed else edge
        signs[begin + 1 : stop] = stroke * (stop - begin - 1)
        signs[stop] = right
        for drop in drops:
            signs[drop] = bar
        drops.append(stop)
        label = path.label
        x = max(begin + 2, stop - width(label) - 2)
        text = "".join(signs)
        lines.append([(text[:x], "frame"), (label, "text"), (text[x + width(label) :], "frame")])
    return lines
