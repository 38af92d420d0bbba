"""The panel with the latest events of the fleet."""

from agent.views.drawing.spans import Line
from agent.views.events.event_rows import RecentEvents
from discovery.time_units import HOUR_MS
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.fleet.event_feed import FeedEntry, feed_entries, feed_lines


class EventsPanel(LinesPanel):
    """Lists the events that aren't routine, newest first."""

    def __init__(self) -> None:
        super().__init__(title="Events")
        self._entries: list[FeedEntry] = []
        self._wall_ms = 0.0
        self._shown_version: tuple[int, str | None, float] | None = None
        self.show_loading()

    def show(self, events: RecentEvents, wall_ms: float, mesh: str | None = None) -> None:
        """Shows the events of `mesh`, or of all meshes if that is None. Returns early if there are no new events."""
        # The hour is included because older events get a date.
        version = (events.next_key, mesh, wall_ms // HOUR_MS)
        if version == self._shown_version:
            return
        self._shown_version = version
        self._entries = feed_entries(events.items, mesh)
        self._wall_ms = wall_ms
        self.set_title("Events", f"@{mesh}" if mesh else "all hosts")
        if self._entries:
            self.show_content()
        else:
            self.show_empty("No recent events")

    def build_lines(self, width: int, height: int) -> list[Line]:
        return feed_lines(self._entries[:height], self._wall_ms, width, self.look.glyphs)
