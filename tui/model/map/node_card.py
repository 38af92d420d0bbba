"""Draws a node on the Map: as a full card, a small card or a compact cell. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass

from agent.text import formatting
from agent.text.safe_text import elide, shorten, wrap
from agent.views.drawing.glyphs import PROBLEM, Glyphs
from agent.views.drawing.spans import Line, Span, fit, fit_pieces, justify, line_width
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_detail import node_detail
from agent.views.fleet.node_row import NodeRow, node_marks
from discovery.wording import counted
from tui.model.charts.failure_ring import HostFailures, timeline
from tui.model.charts.meters import PERCENT_CELLS, labelled_meter, percent, sparkline
from tui.model.line_layout import clip
from tui.model.map.map_layout import CardSize

INSET = 2
"""Border and padding on each side of a card."""
LABEL_WIDTH = 5
SMALL_SPARKLINE_WIDTH = 8
MIN_NAME_WIDTH = 7
CELL_METER_WIDTH = 9
CELL_PADDING = 5
"""The state symbol and the blanks in a compact cell."""
HEAVY_BOX = "┏┓┗┛━┃"
SPACE: Span = (" ", "text")
CAUSES_OF_DEATH = {"silent": "no response", "exited": "exited, or port closed"}
CONTROLS_ROW = {CardSize.FULL: 5, CardSize.SMALL: 2}


@dataclass(frozen=True)
class Control:
    """An action, such as drain, that is shown with its shortcut key on the selected node's card."""

    action_id: str
    key: str
    label: str

    def line(self) -> Line:
        if self.label.startswith(self.key):
            return [(self.key, "key"), (self.label.removeprefix(self.key), "text")]
        return [(self.key, "key"), (f" {self.label}", "text")]


def controls_line(controls: Sequence[Control]) -> Line:
    """Returns a line of action labels with their shortcut keys highlighted, such as `drain update X kill`."""
    line: Line = []
    for control in controls:
        line += [*control.line(), SPACE]
    return line[:-1]


def control_at(controls: Sequence[Control], x: int) -> Control | None:
    """Returns the control at a column of `controls_line`."""
    start = 0
    for control in controls:
        end = start + line_width(control.line())
        if start <= x < end:
            return control
        start = end + 1
    return None


@dataclass(frozen=True)
class NodeCard:
    """Draws one node's card in the Map view."""

    row: NodeRow
    mesh: MeshRow | None
    failures: HostFailures
    now: float
    glyphs: Glyphs
    connected_node: str = ""
    is_selected: bool = False
    is_marked: bool = False
    is_cut_off: bool = False
    is_console_stale: bool = False
    controls: Sequence[Control] = ()

    def draw(self, size: CardSize, width: int) -> list[Line]:
        """Returns `size.height` lines of exactly `width` cells."""
        if size is CardSize.CELL:
            return [self._apply_style(self._cell(width), width)]
        inner = max(2, width - 2 * INSET)
        controls = clip(controls_line(self.controls), inner)
        if size is CardSize.SMALL:
            lines = self._add_frame([self._summary(inner)], controls, inner)
        else:
            lines = self._add_frame(self._body(inner, controls), [], inner)
        return [fit(line, width) for line in lines]

    def state(self) -> Line:
        """Returns the node's state with its symbol. Any state other than `alive` is followed by its duration."""
        row = self.row
        line: Line = [(f"{self.glyphs.state(row.role)} {row.label}", row.role)]
        since_ms = row.since_ms(self.now)
        if row.state != "alive" and since_ms is not None:
            line.append((f" {formatting.age(since_ms)}", "soft"))
        return line

    def warnings(self) -> list[Span]:
        """Returns markers such as STALE, and the age of outdated data."""
        warnings = [(word, "warn+bold") for word, role, _ in node_marks(self.row) if role == "hot"]
        if self.is_cut_off:
            warnings.insert(0, ("CUT OFF", "error+bold"))
        if self._is_outdated() and self.row.present:
            warnings.append((f"{formatting.age(self.row.age_ms(self.now))} old", "soft"))
        return warnings

    def badges(self) -> list[Span]:
        """Returns the warnings, followed by neutral markers such as `cordoned`."""
        marks = node_marks(self.row, self.connected_node)
        return self.warnings() + [(word, "soft") for word, role, _ in marks if role != "hot"]

    def reason(self) -> str:
        reason = node_detail(self.row, self.now, self.mesh)
        if not reason and self.row.role == PROBLEM:
            return "has a problem: see Fleet"
        return reason

    def _is_outdated(self) -> bool:
        # A node that is away sends no data, but its state is current.
        is_late = self.row.is_stale(self.now) and not self.row.away
        return self.is_console_stale or self.row.expired or is_late

    def _apply_style(self, line: Line, width: int) -> Line:
        line = fit(line, width)
        if self._is_outdated():
            line = [(text, "dim") for text, _ in line]
        if self.is_selected:
            line = [(text, f"{role}@cursor") for text, role in line]
        return line

    def _name(self, width: int, role: str) -> Line:
        mark: Line = [(f"{self.glyphs.mark} ", "accent")] if self.is_marked else []
        mesh = self.mesh
        holds_lease = mesh is not None and not mesh.expired and mesh.publisher_id == self.row.id
        flag: Line = [(f" {self.glyphs.lease}", "info")] if holds_lease else []
        name = self.row.name.removeprefix(f"{self.row.mesh}.")
        room = max(1, width - line_width(mark + flag))
        return [*mark, (elide(name, room, self.glyphs.ellipsis), role), *flag]

    def _cell(self, width: int) -> Line:
        row = self.row
        value = self.warnings()[:1]
        if not value and row.role != "alive":
            value = [(PROBLEM if row.role == PROBLEM else row.label, row.role)]
        elif not value:
            # A long name takes the meter's place.
            has_room = line_width(self._name(width, "text")) + CELL_METER_WIDTH + CELL_PADDING <= width
            meter_width = CELL_METER_WIDTH if has_room else PERCENT_CELLS
            value = labelled_meter(row.fields.cpu, meter_width, "cpu", self.glyphs)
        name_role = "text" if row.role == "alive" else row.role
        name = self._name(max(MIN_NAME_WIDTH, width - line_width(value) - CELL_PADDING), name_role)
        symbol = (f"{self.glyphs.state(row.role)} ", row.role)
        return justify([symbol, *name], value, width - 2)

    def _status(self, width: int) -> Line:
        """Returns the state with as many badges as fit. A warning takes priority over the state's duration."""
        state = self.state()
        if self.warnings():
            state = state[:1]
        badges = fit_pieces(([badge] for badge in self.badges()), width - line_width(state) - 1, SPACE)
        return justify(state, badges, width)

    def _summary(self, width: int) -> Line:
        if not self.row.present or self.warnings():
            return self._status(width)
        cpu = [SPACE, *percent(self.row.fields.cpu)]
        status_width = line_width(self.state()) + sum(line_width([SPACE, badge]) for badge in self.badges())
        if status_width + 1 + SMALL_SPARKLINE_WIDTH + line_width(cpu) <= width:
            cpu = [SPACE, *self._cpu_history(SMALL_SPARKLINE_WIDTH), *cpu]
        return [*self._status(max(0, width - line_width(cpu))), *cpu]

    def _cpu_history(self, width: int) -> Line:
        shares = [None if permille is None else permille / 1000 for permille in self.row.history]
        if 0 < len(shares) < width:  # the graph has no time axis, so a short history may fill it
            shares = [shares[column * len(shares) // width] for column in range(width)]
        return sparkline(shares, width, "cpu", self.glyphs)

    def _body(self, width: int, controls: Line) -> list[Line]:
        row = self.row
        graph_width = max(1, width - LABEL_WIDTH - PERCENT_CELLS - 1)
        metrics: list[Line]
        last_line = controls
        if row.present:
            cpu = [*self._cpu_history(graph_width), SPACE, *percent(row.fields.cpu)]
            memory = labelled_meter(row.fields.mem, width - LABEL_WIDTH, "mem", self.glyphs)
            metrics = [[("cpu  ", "soft"), *cpu], [("mem  ", "soft"), *memory]]
            reason_role = PROBLEM if row.role == PROBLEM else "soft"
            last_line = controls or [(shorten(self.reason(), width), reason_role)]
        else:
            metrics = [[(text, "soft")] for text in self._offline_reason(width)]
        return [self._status(width), *metrics, self._failure_line(graph_width), last_line]

    def _offline_reason(self, width: int) -> tuple[str, str]:
        """Returns two lines about why the node has no metrics."""
        evidence = self.row.evidence
        if self.row.state == "dead" and evidence.by and evidence.kind in CAUSES_OF_DEATH:
            return CAUSES_OF_DEATH[evidence.kind], f"confirmed by {counted(len(evidence.by), 'host')}"
        first, *rest = wrap(self.reason(), width)
        return first, shorten(" ".join(rest), width)

    def _failure_line(self, graph_width: int) -> Line:
        count = self.row.fields.failures
        if not self.row.present:
            count = len(self.failures.rows) or None
        elif self.failures.rows:
            count = max(count or 0, len(self.failures.rows))
        text = formatting.UNKNOWN if count is None else f"{count:.0f}"
        total = (text.rjust(PERCENT_CELLS), "error+bold" if count else "soft")
        return [("fail ", "soft"), *timeline(self.failures, self.now, graph_width, self.glyphs), SPACE, total]

    def _border_role(self) -> str:
        if self.row.role != "alive" and not self._is_outdated():
            return self.row.role
        return "focus" if self.is_selected else "frame"

    def _add_frame(self, body: Sequence[Line], footer: Line, inner: int) -> list[Line]:
        box = HEAVY_BOX if self.is_selected else self.glyphs.box
        top_left, top_right, bottom_left, bottom_right, rule, side = tuple(box)
        role = self._border_role()

        rtt: Line = []
        if self.row.present and self.row.fields.rtt_ms is not None and self.row.fields.source != "self":
            rtt = [(f" {formatting.rtt(self.row.fields.rtt_ms)} ", "soft")]
        name = self._name(inner - line_width(rtt) - 2, "dim" if self._is_outdated() else "title")
        fill = rule * (inner - line_width(name + rtt) - 2)
        lines = [[(top_left + rule, role), SPACE, *name, SPACE, (fill, role), *rtt, (rule + top_right, role)]]

        for line in body:
            lines.append([(side, role), *self._apply_style([SPACE, *line], inner + 2), (side, role)])

        if footer:
            footer = [SPACE, *footer, SPACE]
        fill = rule * (inner + 2 - line_width(footer))
        lines.append([(bottom_left, role), *footer, (fill + bottom_right, role)])
        return lines
