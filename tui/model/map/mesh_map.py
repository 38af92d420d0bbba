"""The content of the Map: nodes grouped by mesh, and the labels of each mesh's panel. Pure."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from agent.text import formatting
from agent.text.safe_text import shorten, wrap
from agent.views.drawing.glyphs import UNICODE, Glyphs
from agent.views.drawing.spans import Line, fit_pieces, line_width
from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.mesh_columns import state_counts
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from discovery.wording import counted
from tui.model.agent_version import runs_other_version
from tui.model.charts.failure_ring import FleetFailures
from tui.model.map.map_layout import MeshShape
from tui.model.map.map_links import MeshLink, link_to
from tui.model.map.node_card import Control, NodeCard


@dataclass(frozen=True)
class MapMesh:
    """A mesh on the Map. `rows` are its nodes that pass the filter, and `listing` is its row in the mesh list."""

    name: str
    rows: Sequence[NodeRow]
    all_rows: Sequence[NodeRow]
    listing: MeshRow | None
    link: MeshLink | None
    is_federated: bool
    """True if there are other meshes, so that this one needs a lease holder."""

    def shape(self, now: float) -> MeshShape:
        nodes = tuple(row.id for row in self.rows)
        return MeshShape(self.name, nodes, bool(self.notice(now)), self.link is not None)

    def summary(self, glyphs: Glyphs) -> Line:
        """Returns the text after the mesh's name: its size, and the hosts that aren't alive."""
        counts: Mapping[str, int] = Counter(row.role for row in self.all_rows if row.is_host)
        if not self.all_rows and self.listing is not None:
            counts = self.listing.counts
        is_console_only = bool(self.all_rows) and not counts
        line: Line = [("console only" if is_console_only else counted(sum(counts.values()), "host"), "soft")]
        if self.listing is not None and self.listing.impostors:
            line.insert(0, ("IMPOSTOR ", "error+bold"))
        problems = state_counts({**counts, "alive": 0}, glyphs)
        return [*line, ("  ", "text"), *problems] if problems else line

    def lease(self, now: float, width: int, glyphs: Glyphs) -> Line:
        """Returns a label with the node that holds the lease to publish this mesh to others, and the time left.

        If the lease has expired or has no holder, the label says so instead.
        """
        listing = self.listing
        if listing is None:
            return []
        status = listing.lease_text(now)
        if listing.expired:
            return [(status, "error+bold")]
        if listing.has_no_publisher:
            return [("no lease holder", "warn")] if self.is_federated else []
        is_valid = status[:1].isdigit()
        role = "soft" if is_valid or status == formatting.UNKNOWN else "warn"
        remaining = f"{status} left" if is_valid else status
        full: Line = [(f"lease: {listing.publisher_short}, {remaining}", role)]
        return full if line_width(full) <= width else [(f"{glyphs.lease} {status}", role)]

    def footer(self, width: int, glyphs: Glyphs) -> Line:
        """Returns the footer of the mesh's panel: whether its agents run the installed build or a stale one.

        The footer also names the node from which round-trip times were measured.
        """
        pieces = [self._freshness(glyphs)]
        origin = next((row for row in self.all_rows if row.fields.source == "self"), None)
        if origin is not None and len(self.all_rows) > 1:
            pieces.append([(f"round trips from {origin.name}", "soft")])
        return fit_pieces(filter(None, pieces), width, (f" {glyphs.separator} ", "soft"))

    def _freshness(self, glyphs: Glyphs) -> Line:
        reports = [row.fields.fresh for row in self.all_rows if row.present]
        stale = reports.count(False)
        fresh = reports.count(True)
        if stale:
            return [(counted(stale, "STALE build"), "warn")]
        others = [row for row in self.all_rows if row.present and runs_other_version(row.fields)]
        if others:
            return [(f"{counted(len(others), 'host')} with another version", "warn")]
        if not fresh:
            return []
        if fresh < len(reports):
            return [(f"builds: {fresh} fresh, {len(reports) - fresh} unknown", "soft")]
        return [(glyphs.mark, "ok"), (" builds fresh", "soft")]

    def notice(self, now: float) -> str:
        """Returns a message if the mesh's data has expired, its name is used by an impostor, or no nodes are shown."""
        listing = self.listing
        if listing is None:
            return ""
        if not self.rows:
            return listing.detail(now) or "its hosts aren't known yet"
        return listing.detail(now) if listing.expired or listing.impostors else ""

    def notice_lines(self, now: float, width: int) -> list[Line]:
        width = max(2, width)
        first, *rest = wrap(self.notice(now), width)
        return [[(first, "soft")], [(shorten(" ".join(rest), width), "soft")]]


def group_by_mesh(fleet: Fleet, rows: Iterable[NodeRow], always_shown: Iterable[str] = ()) -> list[MapMesh]:
    """Returns the meshes of `rows` and those in `always_shown`, with the console's own mesh first."""
    shown: dict[str, list[NodeRow]] = {name: [] for name in always_shown}
    for row in rows:
        shown.setdefault(row.mesh, []).append(row)
    members: dict[str, list[NodeRow]] = {}
    for row in (*fleet.rows.values(), *fleet.away.values()):
        members.setdefault(row.mesh, []).append(row)

    hub = fleet.mesh
    is_federated = len(fleet.directory.rows) > 1
    meshes = []
    for name in sorted(shown, key=lambda name: (name != hub, name)):
        listing = fleet.directory.rows.get(name)
        link = None
        # Links begin at the hub, so there are none while the filter hides the hub.
        if listing is not None and name != hub and hub in shown:
            link = link_to(listing, fleet.directory.rows.get(hub))
        meshes.append(MapMesh(name, shown[name], members.get(name, ()), listing, link, is_federated))
    return meshes


@dataclass(frozen=True)
class MapScene:
    """The shared inputs for drawing the Map's node cards, such as the time and the selection.

    `card` builds each card on demand, because most of a large fleet is off screen.
    """

    now: float = 0.0
    glyphs: Glyphs = UNICODE
    failures: FleetFailures = field(default_factory=FleetFailures)
    connected_node: str = ""
    selected: str | None = None
    controls: Sequence[Control] = ()
    marked: Collection[str] = ()
    cut_off: Collection[str] = ()
    is_stale: bool = False

    def card(self, row: NodeRow, mesh: MeshRow | None) -> NodeCard:
        is_selected = row.id == self.selected
        return NodeCard(
            row,
            mesh,
            self.failures.of_host(row),
            self.now,
            self.glyphs,
            connected_node=self.connected_node,
            is_selected=is_selected,
            is_marked=row.id in self.marked,
            is_cut_off=row.id in self.cut_off,
            is_console_stale=self.is_stale,
            controls=self.controls if is_selected else (),
        )
