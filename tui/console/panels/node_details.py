"""The panel below the Map that describes the selected node."""

from collections.abc import Sequence
from dataclasses import dataclass

from textual import events

from agent.text.safe_text import wrap
from agent.views.drawing.spans import Line, Span
from tui.console.panels.mesh_cards import ControlClicked
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.agent_version import runs_other_version
from tui.model.map.node_card import Control, NodeCard, control_at, controls_line

FOOTER_X = 3
"""The column at which a panel's footer begins."""
LABEL_WIDTH = 9


@dataclass(frozen=True)
class NodeDetails:
    card: NodeCard
    unreachable_peers: Sequence[str]
    dependents: Sequence[str]
    """Descriptions of everything that depends on the node."""
    is_loading: bool
    error: str
    controls: Sequence[Control]
    """Empty if the node's card has room for the controls."""


class NodeDetailsPanel(LinesPanel):
    """Shows why a node is in its state, its broken connections, and what depends on it."""

    def __init__(self) -> None:
        super().__init__(title="Host")
        self._details: NodeDetails | None = None
        self.show_loading()

    def show(self, details: NodeDetails | None) -> None:
        self._details = details
        if details is None:
            self.set_title("Host")
            self.set_note("")
            self.set_footer("")
            self.show_empty("No host is selected")
            return
        card = details.card
        state = card.state()
        for badge in card.badges():
            state += [("  ", "text"), badge]
        self.set_title(card.row.name, state)
        self.set_note(f"{card.row.kind} in {card.row.mesh}")
        self.set_footer(controls_line(details.controls))
        self.show_content()

    def build_lines(self, width: int, height: int) -> list[Line]:
        if self._details is None:
            return []
        sections = _sections(self._details)
        lines = _labelled_lines(sections, width)
        if len(lines) > height:
            joined = {
                label: [("; ".join(text for text, _ in entries), entries[0][1])]
                for label, entries in sections.items()
            }
            lines = _labelled_lines(joined, width)
        return lines

    def on_click(self, event: events.Click) -> None:
        position = event.screen_offset - self.region.offset
        if self._details is None or position.y != self.region.height - 1:
            return
        control = control_at(self._details.controls, position.x - FOOTER_X)
        if control is not None:
            self.post_message(ControlClicked(self._details.card.row.id, control.action_id))


def _sections(details: NodeDetails) -> dict[str, list[Span]]:
    """Returns the texts of the node details panel by section heading, such as "State", the most urgent first."""
    card = details.card
    row = card.row
    sections: dict[str, list[Span]] = {}
    if details.unreachable_peers:
        peers = ", ".join(details.unreachable_peers)
        sections["Cut off"] = [(f"no connection to {peers}, although both ends are alive", "error")]
    if card.reason():
        sections["State"] = [(card.reason(), "text")]

    impact = [(text, "text") for text in details.dependents]
    if details.error:
        impact.append((f"incomplete: {details.error}", "warn"))
    elif details.is_loading:
        impact.append(("Loading…", "soft"))
    if row.present:
        sections["If lost"] = impact or [("nothing known depends on it", "soft")]

    if card.mesh is not None and card.mesh.path_text():
        sections["Route"] = [(f"{card.mesh.path_text()} to its mesh's lease holder", "text")]
    build = _build_entry(card)
    if build is not None:
        sections["Build"] = [build]
    if row.fields.addr:
        sections["Address"] = [(row.fields.addr, "text")]
    return sections


def _build_entry(card: NodeCard) -> Span | None:
    """Describes the node's build and whether it needs an update. Returns None if there is nothing to show."""
    row = card.row
    if row.runs_old_code:
        return "STALE: update restarts it with the installed version", "warn"
    if runs_other_version(row.fields):
        return "another version: `qd deploy` upgrades it", "warn"
    if row.present and row.fields.build:
        freshness = "fresh" if row.fields.fresh else "freshness unknown"
        return f"{row.fields.build}, {freshness}", "text"
    return None


def _labelled_lines(sections: dict[str, list[Span]], width: int) -> list[Line]:
    lines: list[Line] = []
    for label, entries in sections.items():
        parts = [(part, role) for text, role in entries for part in wrap(text, max(2, width - LABEL_WIDTH))]
        for index, part in enumerate(parts):
            prefix = label if index == 0 else ""
            lines.append([(prefix.ljust(LABEL_WIDTH), "soft"), part])
    return lines
