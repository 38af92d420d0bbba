"""The Events view: a live list of events, newest at the bottom.

The user can also rewind, which shows the state of the fleet at the time of an earlier event.
"""

import asyncio

from textual.app import ComposeResult
from textual.containers import Container, Horizontal

from agent.protocol.api.search import Hit
from agent.text import formatting
from agent.views.drawing.spans import Line
from agent.views.events.event_columns import EVENTS_VIEW, event_lead
from agent.views.events.event_rows import EVENTS_MAX, EventRow
from agent.views.filters.locator import Locator
from agent.views.fleet.fleet_state import FleetChange
from agent.views.fleet.node_row import NodeRow
from agent.views.registry import typed_filter
from discovery.errors import QuarterdeckError
from tui.console.context import ConsoleContext
from tui.console.keymap import Action
from tui.console.messages import OpenAppliedSpec
from tui.console.panels.timeline import TimelinePanel
from tui.console.polls.fleet_poll import FleetPoll
from tui.console.polls.past_load_poll import PastLoadPoll
from tui.console.polls.remote_events import RemoteEvents
from tui.console.screens.following_table import FollowingTable
from tui.console.screens.tables import MIN_BORDERED_HEIGHT, WIDE
from tui.console.widgets.detail_panel import DetailPanel
from tui.console.widgets.table_view import TableView
from tui.model.charts.host_timelines import Occurrence
from tui.model.fleet import fleet_at_time
from tui.model.line_layout import as_line, labelled_lines, wrapped
lazy from tui.client.client import Client

PAST_PANEL_CELLS = 75
MIN_HEIGHT_WITH_DETAILS = 14
TALL_HEIGHT = 34
SHORT_DETAILS_HEIGHT = 5
TIMELINE_REFRESH_S = 10


class EventsView(FollowingTable[EventRow]):
    """The table of events, with the selected one in full and a timeline below."""

    view = "events"

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx)
        self.table = EVENTS_VIEW.new_table()
        self.table.fold(lambda event: event.is_routine)
        self.grid = TableView(
            self.table,
            lead=event_lead,
            facts=lambda events: frozenset(
                {"meshes"} if len({event.fields.mesh for event in events}) > 1 else ()
            ),
            empty=self._empty_lines,
        )
        self.grid.clock = ctx.now
        self.grid.wall_ms = ctx.wall_ms
        self.grid.glyphs = ctx.glyphs
        self.whole = DetailPanel(self._detail_lines)
        self._timeline = TimelinePanel()
        self._past_panel = DetailPanel(self._past_lines, title="Fleet at that time")
        self._upper_row = Container(self.table_panel, self._past_panel)
        self._lower_row = Horizontal(self.whole, self._timeline)

        self._is_rewound = False
        self._next_event_key = 0
        self._timeline_version: tuple[int, float] | None = None
        self._backfilled_agent = ""
        self._backfill_task: asyncio.Task[None] | None = None
        self._remote = RemoteEvents(ctx.fleet.events)
        self.poll = FleetPoll(ctx, self, self._remote, self._remote.ask, self._on_remote_events, beats=2)
        self._past_loads = PastLoadPoll(ctx, self._update_past)

    def compose(self) -> ComposeResult:
        yield self._upper_row
        yield self._lower_row

    def on_mount(self) -> None:
        self._arrange_panels()
        self._load_events()

    def on_unmount(self) -> None:
        if self._backfill_task is not None:
            self._backfill_task.cancel()
        self._past_loads.stop()
        self.poll.stop()

    def on_resize(self) -> None:
        self._arrange_panels()

    def _arrange_panels(self) -> None:
        width, height = self.app.size
        is_wide = width >= WIDE
        is_tall = height >= TALL_HEIGHT
        self._upper_row.styles.layout = "horizontal" if is_wide else "vertical"
        self._past_panel.styles.width = PAST_PANEL_CELLS if is_wide else "1fr"
        self._past_panel.display = self._is_rewound
        past_needs_room = self._is_rewound and not (is_wide or is_tall)
        self._lower_row.display = height >= MIN_HEIGHT_WITH_DETAILS and not past_needs_room
        self._lower_row.styles.height = height // 4 + 1 if is_tall else SHORT_DETAILS_HEIGHT
        self._timeline.display = is_wide and is_tall
        self.table_panel.set_borderless(height < MIN_BORDERED_HEIGHT)

    # -- events

    def folded(self, change: FleetChange) -> None:
        if change.full or change.events:
            self._load_events()
        else:
            self.grid.repaint()

    def tick(self) -> None:
        self.poll.beat()
        super().tick()
        self._update_past()
        self._update_timeline()

    def set_locator(self, locator: Locator) -> None:
        self.table.items = {event.id: event for event in self.ctx.fleet.events.items}
        super().set_locator(locator)
        if self.follow:
            self.table.move_to(len(self.table.order) - 1)
        self.whole.remake()
        self._update_timeline()

    def _on_remote_events(self) -> None:
        if self.ctx.fleet.events.next_key != self._next_event_key:
            self._load_events()
            self.ctx.request_repaint()

    def _load_events(self) -> None:
        events = self.ctx.fleet.events
        new_count = events.next_key - self._next_event_key
        self._next_event_key = events.next_key
        self.renew({event.id: event for event in events.items}, new_count)
        self._update_timeline()

    def _update_timeline(self) -> None:
        version = (self.table.revision, self.ctx.now() // TIMELINE_REFRESH_S)
        if version == self._timeline_version or not self._timeline.display or self.ctx.fleet.received is None:
            return
        self._timeline_version = version
        wall_ms = self.ctx.wall_ms()
        events = (self.table.items[key] for key in self.table.order)
        self._timeline.show(
            Occurrence(event.place, wall_ms - event.at_ms, event.role, event.fields.mesh)
            for event in events
            if event.at_ms is not None
        )

    def seek(self, hit: Hit) -> None:
        """Selects the event of a search hit, which may be older than the loaded ones."""
        if hit["at_ms"] is None:
            return
        if not self.table.unfolded:
            self.do_everything()
        self._start_backfill()
        self.go_to_time(hit["at_ms"])

    def _start_backfill(self) -> None:
        """Starts fetching the events that predate the console's live event stream, once per connected agent."""
        session = self.ctx.session
        if session.client is not None and self._backfilled_agent != session.agent:
            self._backfilled_agent = session.agent
            self._backfill_task = asyncio.create_task(self._backfill(session.client))

    async def _backfill(self, client: Client) -> None:
        try:
            stored = await client.events(EVENTS_MAX)
        except QuarterdeckError as error:
            self._backfilled_agent = ""
            self.ctx.show_status(f"earlier events of {self.ctx.session.agent}: {error}", "error")
            return
        if self.ctx.fleet.events.backfill(stored):
            self._load_events()
            self.move("")
            self.ctx.request_repaint()

    # -- rewinding

    def do_scrub_back(self) -> None:
        self._start_backfill()
        position = self.table.index.get(self.table.cursor or "", 0)
        if not self._rewind_to_first_change(range(position - 1, -1, -1)):
            self.ctx.show_status("no earlier change is stored")

    def do_scrub_on(self) -> None:
        if not self._is_rewound:
            self.ctx.show_status("already at the present: no later change")
            return
        position = self.table.index.get(self.table.cursor or "", -1)
        if not self._rewind_to_first_change(range(position + 1, len(self.table.order))):
            self.move("last")

    def _rewind_to_first_change(self, positions: range) -> bool:
        """Selects the first event that changed a node's state, among the rows at `positions`. Returns False if none did.

        The view then shows the fleet as it was at the time of that event.
        """
        for position in positions:
            if fleet_at_time.changes_fleet(self.table.items[self.table.order[position]]):
                self.follow = False
                self._set_rewound(True)
                self.table.move_to(position)
                self.move("")
                return True
        return False

    def _set_rewound(self, is_rewound: bool) -> None:
        if is_rewound != self._is_rewound:
            self._is_rewound = is_rewound
            self._arrange_panels()

    def clear_marks(self) -> bool:
        """Handles Esc by switching from a past state of the fleet back to live events. False if already live."""
        if not self._is_rewound:
            return False
        self.move("last")
        return True

    def _update_past(self) -> None:
        event = self.table.current if self._is_rewound and self.display else None
        self._past_loads.follow(event.at_ms if event else None, self.table.locator.mesh)
        if self._is_rewound:
            self._past_panel.remake()

    def _past_lines(self, cells: int) -> list[Line]:
        ctx = self.ctx
        event = self.table.current
        if event is None:
            return []
        nodes, moment = fleet_at_time.fleet_at(list(ctx.fleet.events.items), event.key, self._live_nodes())
        mesh = self.table.locator.mesh
        nodes = [node for node in nodes if mesh in (None, node.mesh)]
        loads, status = ({}, "") if moment is None else self._past_loads.at(moment, mesh)
        height = max(3, self._past_panel.size.height)
        return fleet_at_time.past_lines(
            nodes, moment, ctx.session.agent, cells, height, ctx.glyphs, loads, status
        )

    def _live_nodes(self) -> dict[str, fleet_at_time.LiveNode]:
        """Returns each node's current state and the time (on the agent's clock) when it began, by node id."""
        nodes = {}
        for row in self.ctx.fleet.rows.values():
            since_ms = row.since_ms(self.ctx.now())
            began_ms = None if since_ms is None or row.expired else self.ctx.wall_ms() - since_ms
            nodes[row.id] = fleet_at_time.LiveNode(row.name, row.mesh, row.state, began_ms)
        return nodes

    # -- selection

    def move(self, key: str) -> None:
        super().move(key)
        if key == "last":
            self._set_rewound(False)
        self._update_past()

    def row(self) -> NodeRow | None:
        event = self.table.current
        return self.ctx.fleet.rows.get(event.fields.node_id) if event is not None else None

    def do_open(self) -> None:
        """Opens the page of the selected event's node, or the diff of the spec if the event is about an applied spec."""
        event = self.table.current
        if event is not None and event.spec_id:
            self.ctx.post(OpenAppliedSpec(event.fields.mesh, event.spec_id))
        else:
            super().do_open()

    def label(self, action: Action) -> str:
        event = self.table.current
        if action.id == "open" and event is not None and event.spec_id:
            return "changes"
        return super().label(action)

    # -- texts

    def summary(self) -> Line:
        event = self.table.current
        if not self._is_rewound or event is None:
            return []
        return [(f"as of {formatting.moment(event.at_ms, self.ctx.wall_ms())}", "warn")]

    def panel_footer(self) -> Line:
        if not self._remote.has_response:
            agent = self.ctx.session.agent
            return as_line(agent and f"reported by {agent}", "soft")
        if self.poll.error:
            return [(f"events of other hosts are missing: {self.poll.error}", "warn")]
        return [("of the whole fleet", "soft")]

    def _empty_lines(self) -> list[Line]:
        if self.ctx.fleet.received is None:
            return [[("Waiting for an agent…", "soft")]]
        if not self.table.items:
            return [[("no events since the agent started", "soft")]]
        if self.table.is_folded:
            return [[("only routine events so far", "soft")]]
        return [
            [("no event matches ", "text"), (typed_filter(self.table.locator), "name")],
            [("Esc", "key"), (" clears the filter", "soft")],
        ]

    def _detail_lines(self, cells: int) -> list[Line]:
        row = self.table.current
        if row is None:
            return []
        event = row.fields
        if self.app.size.height < TALL_HEIGHT:
            command = f"command {event.op_id}" if event.op_id else ""
            parts = [event.node, row.story, f"[{event.kind}]", *row.extras, command]
            return wrapped("  ".join(filter(None, parts)), cells)
        fields = [
            ("Event", row.story),
            ("Host", event.node),
            ("Time", formatting.date(event.at_ms)),
            ("Kind", event.kind),
            ("Command", event.op_id),
            ("Fields", "  ".join(row.extras)),
        ]
        return labelled_lines(fields, cells)
