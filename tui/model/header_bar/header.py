"""Lays out the console's header: tabs at the left; warnings, meshes, state counts and clock at the right."""

from collections.abc import Mapping
from dataclasses import dataclass

from agent.text.safe_text import elide
from agent.views.drawing.glyphs import PROBLEM, UNSEEN, Glyphs
from agent.views.drawing.spans import Line, fit, line_width
from agent.views.fleet.fleet_state import Fleet
from tui.model.header_bar.view_tabs import Tab, view_tabs
from tui.model.line_layout import clip, join

COUNTED_STATES = ("alive", "joining", "degraded", "updating", "draining", "leaving", UNSEEN, PROBLEM, "dead")
COUNTS_BEFORE_TABS = 120
"""Terminal width from which tabs are dropped to keep the state counts."""
CLOCK_BEFORE_TABS = 70
MESH_NAME_CELLS = 24
GAP = "   "


@dataclass(frozen=True)
class Header:
    """The session state that the header shows next to the fleet's counts."""

    tabs: Mapping[str, str]
    """The key of each tab, by view name."""
    current: str
    firing: int
    modes: Line
    """Restrictions of this session, such as READ-ONLY."""
    clock: str
    command_key: str
    is_stale: bool


def header_line(header: Header, fleet: Fleet, width: int, glyphs: Glyphs) -> tuple[Line, list[Tab]]:
    """Returns (the console's header line, the positions of its tabs).

    On a narrow terminal, mesh names, state counts and the clock are dropped before warnings and mode indicators.
    """
    warnings = join([alarms(fleet), header.modes])
    clock: Line = [(header.clock, "soft")] if width >= CLOCK_BEFORE_TABS else []
    counts = _state_counts(fleet, glyphs, header.is_stale)
    required = [warnings, counts, clock] if width >= COUNTS_BEFORE_TABS else [warnings, clock]
    reserved = line_width(join(required, GAP)) + 2
    left, tabs = view_tabs(header.tabs, header.current, width, reserved, header.firing)

    room = width - line_width(left) - 2
    choices = [[warnings, meshes, counts, clock] for meshes in _mesh_labels(fleet, glyphs)]
    choices += [[warnings, counts, clock], [warnings, clock]]
    candidates = (join(parts, GAP) for parts in choices)
    right = next((line for line in candidates if line_width(line) <= room), clip(warnings, room))

    more: Line = [(f" {header.command_key}", "key"), (" more  ", "soft")]
    if line_width(right) + line_width(more) <= room:
        left += more
    return [*fit(left, width - line_width(right) - 1, "soft"), *right], tabs


def alarms(fleet: Fleet) -> Line:
    """Returns the header's warnings: mesh-wide problems such as `MESH EXPIRED`, and the acknowledged alert count."""
    meshes = fleet.directory.rows.values()
    problems = []
    if any(mesh.impostors for mesh in meshes):
        problems.append("IMPOSTOR")
    if any(mesh.expired for mesh in meshes):
        problems.append("MESH EXPIRED")
    backbone_problems = {mesh.backbone_problem for mesh in meshes} - {""}
    if backbone_problems:
        problems.append(elide(min(backbone_problems).upper(), 16))
    labels: list[Line] = [[(problem, "error+bold")] for problem in problems]
    if fleet.acked:
        labels.append([(f"{len(fleet.acked)} ACKED", "warn")])
    return join(labels)


def _state_counts(fleet: Fleet, glyphs: Glyphs, is_stale: bool) -> Line:
    counts = fleet.by_state()
    return join(
        [(f"{glyphs.state(state)} {counts[state]}", "dim" if is_stale else state)]
        for state in COUNTED_STATES
        if counts[state]
    )


def _mesh_labels(fleet: Fleet, glyphs: Glyphs) -> list[Line]:
    """Returns alternative header labels for the meshes, longest first, such as `alpha 3  beta 5` and `2 meshes`."""
    sizes = fleet.meshes()
    if len(sizes) < 2:
        return [[(elide(name, MESH_NAME_CELLS, glyphs.ellipsis), "soft")] for name in sizes]
    labels: list[Line] = []
    for name in sorted(sizes, key=lambda name: name != fleet.mesh):
        mesh = fleet.directory.rows.get(name)
        role = "dim" if mesh is not None and mesh.expired else "soft"
        if sizes[name]:  # a mesh of consoles has no hosts to count
            labels.append([(f"{elide(name, MESH_NAME_CELLS, glyphs.ellipsis)} {sizes[name]}", role)])
    total: Line = [(f"{len(sizes)} meshes", "soft")]
    return [join(labels) or total, total]
