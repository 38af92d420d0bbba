"""The content of the panels below the table of meshes. Pure."""

from collections.abc import Sequence

from agent.text import formatting
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from tui.model.charts.meters import labelled_meter
from tui.model.line_layout import labelled_lines
from tui.model.map.map_layout import CardSize
from tui.model.map.mesh_map import MapScene

METER_WIDTH = 30


def detail_lines(mesh: MeshRow, now: float, width: int, glyphs: Glyphs) -> list[Line]:
    """Returns the description of a mesh, beginning with its problems and their fixes."""
    fields: list[tuple[str, str | Line]] = [(mark.word, mark.advice) for mark in mesh.marks(now)]
    for impostor in mesh.impostors:
        age_ms = impostor.age_ms
        if age_ms is not None:
            age_ms += (now - mesh.received) * 1000
        publisher = impostor.publisher or formatting.UNKNOWN
        fields.append(("Other key", f"{impostor.pub} on {publisher}, last seen {_ago(age_ms)}"))
    takeovers = mesh.fields.epoch
    fields += [
        ("Note", mesh.fields.reason or ""),
        ("Publisher", mesh.publisher or formatting.UNKNOWN),
        ("Address", mesh.publisher_addr),
        ("Key", mesh.fields.pub or ""),
        ("Route", mesh.path_text()),
        ("Backbone", mesh.backbone),
        ("Lease", mesh.lease_text(now)),
        ("Takeovers", formatting.UNKNOWN if takeovers is None else f"{takeovers:.0f}"),
        ("Last report", _ago(mesh.age_ms(now))),
    ]
    if not mesh.expired:
        fields.append(("CPU", labelled_meter(mesh.fields.cpu, METER_WIDTH, "cpu", glyphs)))
        fields.append(("Memory", labelled_meter(mesh.fields.mem, METER_WIDTH, "mem", glyphs)))
    return labelled_lines(fields, width)


def _ago(age_ms: float | None) -> str:
    return formatting.UNKNOWN if age_ms is None else f"{formatting.age(age_ms)} ago"


def node_lines(
    mesh: MeshRow, rows: Sequence[NodeRow], scene: MapScene, width: int, height: int
) -> list[Line]:
    """Draws a mesh's nodes as a grid of one-line cards. Ends with `and N more` if some don't fit."""
    columns = max(1, width // CardSize.CELL.min_width)
    shown = rows
    if len(rows) > columns * height:
        shown = rows[: columns * max(0, height - 1)]
    lines: list[Line] = []
    for index, row in enumerate(shown):
        if index % columns == 0:
            lines.append([])
        lines[-1] += scene.card(row, mesh).draw(CardSize.CELL, width // columns)[0]
    if len(shown) < len(rows):
        lines.append([(f"and {len(rows) - len(shown)} more", "soft")])
    return lines
