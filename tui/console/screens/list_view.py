"""The generic view for data that is polled from the nodes: a table, with the selected row's details below.

The view also shows how old the data is, and how many nodes didn't respond. Views with extra behaviour are subclasses in
their own modules, such as `disks.py`.
"""

from collections.abc import Sequence

from textual.app import ComposeResult
from textual.containers import Horizontal
from textual.widget import Widget

from agent.views.drawing.spans import Line, line_width
from agent.views.filters.locator import Locator
from agent.views.fleet.fleet_state import FleetChange
from agent.views.fleet.node_row import NodeRow
from agent.views.registry import typed_filter
from agent.views.tables.list_view import ListRow
from agent.views.tables.polled_rows import PolledRow, PolledRows, PollResponse, ReportedRow
from agent.views.tables.table import Table
from agent.views.tables.view_spec import PolledView
from tui.console.context import ConsoleContext
from tui.console.panels.events import EventsPanel
from tui.console.polls.activity_poll import EVENTS_INTERVAL_S, IDLE_NODES_PER_S
from tui.console.polls.fleet_poll import FleetPoll
from tui.console.polls.remote_events import RemoteEvents
from tui.console.screens.tables import MIN_BORDERED_HEIGHT, WIDE, TableBased, selected_rows
from tui.console.widgets.detail_panel import DetailPanel
from tui.console.widgets.table_view import TableView
from tui.model.line_layout import as_line, clip, join, labelled_lines, wrapped
lazy from tui.client.client import Client

MIN_HEIGHT_WITH_DETAILS = 14
MIN_HEIGHT_WITH_TALL_DETAILS = 32
STATUS_CELLS = 22
"""Width reserved for the data's age and the number of missing nodes."""
FIELD_LABELS = {"cpu": "CPU", "mem": "Memory", "pid": "PID", "id": "ID", "node": "Host", "host": "Hostname"}
BORDER_CELLS = 10
"""Cells of a top border that its labels can't use."""


class ListView[T: PolledRow](TableBased[T]):
    """A table of rows that are polled from the nodes, with the details of the selected row below."""

    def __init__(self, ctx: ConsoleContext, spec: PolledView[T]) -> None:
        self.view = spec.name
        super().__init__(ctx)
        self.spec = spec
        model = self.model = self.new_model()
        self.table = self.new_table()
        self._shown = -1
        """The version of the model that the table holds."""
        self.poll = FleetPoll(ctx, self, model, self.ask, self._fresh, spec.every_s)
        self.grid = TableView(
            self.table,
            lead=spec.lead,
            detail=lambda item, context: ctx.with_keys(spec.detail(item, context.now)) if spec.detail else "",
            facts=lambda rows: spec.facts(rows, ""),
            old=lambda item, now: model.is_stale(item, now - spec.every_s + 1) or ctx.is_stale(),
            empty=self._empty,
        )
        self.grid.clock = ctx.now
        self.grid.wall_ms = ctx.wall_ms
        self.grid.glyphs = ctx.glyphs
        self.whole = DetailPanel(self._detail_panel_lines)
        self._events_panel = EventsPanel()
        remote_events = RemoteEvents(ctx.fleet.events)
        self._events_poll = FleetPoll(
            ctx, self._events_panel, remote_events, remote_events.ask, self._show_events
        )
        self.lower_row = Horizontal()

    def new_model(self) -> PolledRows[T]:
        return self.spec.model()

    def new_table(self) -> Table[T]:
        return self.spec.new_table()

    def compose(self) -> ComposeResult:
        yield self.table_panel
        with self.lower_row:
            yield from self.lower_panels()

    def lower_panels(self) -> list[Widget]:
        """Returns the panels below the table. A narrow terminal shows only the first one."""
        return [self.whole, self._events_panel]

    def lower_height(self) -> int:
        """Returns the height of the lower panels. It is the same for every row, so that cursor moves need no new layout."""
        height = self.app.size.height
        if height >= MIN_HEIGHT_WITH_TALL_DETAILS:
            return height // 4 + 1
        return 6 if height >= MIN_BORDERED_HEIGHT else 4

    def fit_panels(self) -> None:
        """Shows the panels and borders that the terminal has room for."""
        width, height = self.app.size
        self.lower_row.display = height >= MIN_HEIGHT_WITH_DETAILS and bool(self.lower_row.children)
        self.lower_row.styles.height = self.lower_height()
        is_borderless = height < MIN_BORDERED_HEIGHT
        for panel in self.lower_row.children[1:]:
            panel.display = width >= WIDE and not is_borderless
        self.table_panel.set_borderless(is_borderless)
        self.whole.set_borderless(is_borderless)

    def on_mount(self) -> None:
        self.fit_panels()
        self._fresh()
        self.select_sought()  # the rows may have arrived before the table was mounted

    def on_resize(self) -> None:
        self.fit_panels()
        self.update_labels()

    def on_table_view_moved(self) -> None:
        self.update_details()

    def on_unmount(self) -> None:
        self.poll.stop()
        self._events_poll.stop()

    async def ask(self, client: Client) -> PollResponse:
        """Fetches the table's data for one poll. Subclasses override this to send other requests."""
        assert self.spec.of is not None
        query = self.table.locator.query(self._mesh())
        return await client.fetch_progressively(self.spec.of, query, self.poll.show_partial)

    def _mesh(self) -> str | None:
        """Returns the mesh that the view's filter selects, or None if all meshes are shown."""
        return self.table.locator.mesh

    def items(self) -> dict[str, T]:
        """Returns the rows for the table, by id."""
        return dict(self.model.rows)

    def _fresh(self) -> None:
        """Updates the table and the detail panels after a poll has returned a response or an error."""
        if self._shown != self.model.version:
            self._shown = self.model.version
            self.table.items = self.items()
            self.table.rebuild(self.ctx.now())
            if self.grid.is_mounted:
                self.grid.relayout()
                self.select_sought()
                if not self.is_loading():
                    self._pending_row = None  # a row that appears later must not move the cursor
        if self.grid.is_mounted:
            self.grid.repaint()
            self.update_details()
            self.ctx.request_repaint()

    def reach(self, row: str) -> None:
        super().reach(row)
        if self.is_loading():
            self._pending_row = row  # a partial response can remove the row for a moment

    def set_locator(self, locator: Locator) -> None:
        before = self._mesh()
        super().set_locator(locator)
        if self.grid.is_mounted:
            self.update_details()
        if before != self._mesh():
            self.other_mesh()
            self.poll.beat(at_once=True)

    def other_mesh(self) -> None:
        """Hook that is called when the filter selects a different mesh, just before the rows are fetched again."""

    def folded(self, change: FleetChange) -> None:
        self.poll.beat(at_once=change.full)
        self.grid.repaint()
        self.update_details()

    def tick(self) -> None:
        self.poll.beat()
        if self._events_panel.is_attached:
            self._events_poll.beats = EVENTS_INTERVAL_S + len(self.ctx.fleet.rows) // IDLE_NODES_PER_S
            self._events_poll.beat()
        super().tick()
        self.update_details()

    def move(self, key: str) -> None:
        super().move(key)
        self.update_details()

    def row(self) -> NodeRow | None:
        item = self.table.current
        return self.ctx.fleet.rows.get(item.node_id) if isinstance(item, ReportedRow) else None

    def mesh_name(self) -> str:
        item = self.table.current
        return "" if item is None else item.mesh

    def link_target(self) -> Locator | None:
        item = self.table.current
        return item.link_target() if isinstance(item, ReportedRow) else None

    def chosen_nodes(self) -> list[NodeRow]:
        if not self.table.marks:
            return super().chosen_nodes()
        rows = self.ctx.fleet.rows
        found = dict.fromkeys(item.node_id for item in selected_rows(self, ReportedRow))
        return [rows[node] for node in found if node in rows]

    def summary(self) -> Line:
        rows = [row for row in self.model.rows.values() if self._mesh() in (None, row.mesh)]
        return self.spec.summary(rows)

    def update_labels(self) -> None:
        title = self.panel_title()
        note = self.panel_note()
        # The data's age is shown nowhere else, so a long filter is cut instead.
        room = self.app.size.width - BORDER_CELLS - len(title) - line_width(note)
        self.table_panel.set_title(title, clip(self.panel_detail(), room))
        self.table_panel.set_note(note)
        is_borderless = self.app.size.height < MIN_BORDERED_HEIGHT
        self.table_panel.set_footer([] if is_borderless else self.panel_footer())

    def is_loading(self) -> bool:
        """Returns True until all meshes have responded to the first request, so rows may still be missing."""
        return not self.model.error and (self.model.last_response_at is None or bool(self.model.loading))

    def panel_count(self) -> Line:
        if self.model.last_response_at is None:
            return []
        repeats_title = self.spec.noun[1] == self.panel_title().lower()
        return self.count_text(("", "") if repeats_title else self.spec.noun)

    def panel_note(self) -> Line:
        if self.is_loading():
            return [("loading…", "info")]
        room = max(STATUS_CELLS, self.app.size.width // 3)
        status = self.model.status_line(self.ctx.now(), room)
        status = [(text, "warn" if role == "hot" else role) for text, role in status]
        note = join([super().panel_note(), status], " · ")
        return note if line_width(note) <= room else status

    def _data_warning(self, node: str = "") -> str:
        """Returns why the rows are outdated or incomplete, or an empty string. `node` limits the warning to that host."""
        if self.model.error and self.model.last_response_at is not None:
            return f"no response: {self.model.error}"
        return self.model.missing_text(node)

    def panel_footer(self) -> Line:
        return clip(as_line(self._data_warning(), "warn"), self.app.size.width - BORDER_CELLS)

    def update_details(self) -> None:
        """Updates the lower panels. Called after every move, response and tick."""
        self.whole.set_title("Details", self.name_text())
        self.whole.remake()
        self._show_events()

    def _show_events(self) -> None:
        if self._events_panel.is_attached and self.ctx.fleet.received is not None:
            self._events_panel.show(self.ctx.fleet.events, self.ctx.wall_ms(), self._mesh())

    def detail_fields(self, item: T) -> list[tuple[str, str | Line]]:
        """Returns (label, value) pairs for the detail panel; empty for row types that describe themselves in prose."""
        row: object = item
        if type(row) is not ListRow:  # subclasses write their own paragraph
            return []
        return [
            (FIELD_LABELS.get(label, label.capitalize()), text)
            for label, text in row.labelled_values(self.ctx.now())
            if label != "mesh" or len(self.ctx.fleet.meshes()) > 1
        ]

    def detail_lines(self, item: T, width: int) -> list[Line]:
        """Returns the full description of a row: a line for each field or clause if they fit, else one paragraph."""
        paragraph = item.paragraph(self.ctx.now()).removeprefix("node ")  # the console says "host"
        paragraph = self.ctx.with_keys(paragraph)
        if self.has_tall_details():
            lines = labelled_lines(self.detail_fields(item), width)
            if not lines:
                lines = [line for clause in paragraph.split("; ") for line in wrapped(clause, width)]
            if len(lines) <= self.whole.size.height:
                return lines
        return wrapped(paragraph, width)

    def has_tall_details(self) -> bool:
        return self.app.size.height >= MIN_HEIGHT_WITH_TALL_DETAILS

    def _detail_panel_lines(self, width: int) -> list[Line]:
        lines: list[Line] = []
        item = self.table.current
        screen = self.app.size
        has_border = screen.height >= MIN_BORDERED_HEIGHT
        warning_fits_border = has_border and len(self._data_warning()) <= screen.width - BORDER_CELLS
        if not warning_fits_border:
            node = item.node if isinstance(item, ReportedRow) else ""
            lines += wrapped(self._data_warning(node), width, "warn")[:2]
        if item is not None:
            lines += self.detail_lines(item, width)
        return lines

    def loading_text(self) -> str:
        return "Loading…" if self.ctx.session.client else "Waiting for an agent…"

    def nothing(self) -> list[Line]:
        """Returns the message for a table that is empty although every node has responded."""
        return self.message_lines(self.spec.empty or [self.spec.none])

    def message_lines(self, texts: Sequence[str]) -> list[Line]:
        """Formats a message and an optional line of advice. Text in backticks, such as a key or command, is highlighted."""
        lines: list[Line] = []
        for text, role in zip(texts, ("text", "soft"), strict=False):
            parts = self.ctx.with_keys(text).split("`")
            spans = [(part, "name" if index % 2 else role) for index, part in enumerate(parts)]
            lines.append([("   ", "text"), *spans])
        return lines

    def _empty(self) -> list[Line]:
        width = self.app.size.width - BORDER_CELLS
        if self.is_loading():
            return wrapped(self.loading_text(), width, "soft")
        if self.model.error and not self.table.items:
            return wrapped(f"✕ {self.model.error}", width, "error")
        if self.table.items and not (self.table.is_folded and self._mesh() is None):
            wanted = typed_filter(self.table.locator) or f"@{self.table.locator.mesh}"
            return [
                [(f"   no {self.spec.noun[0]} matches ", "text"), (wanted, "name")],
                [("   Esc", "key"), (" clears the filter", "soft")],
            ]
        return self.nothing()
