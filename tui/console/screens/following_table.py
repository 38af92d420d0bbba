"""The base class of the chronological views, Events and Logs."""

from collections.abc import Mapping
from typing import Protocol

from agent.views.drawing.spans import Line
from agent.views.filters.locator import LocatorError
from agent.views.tables.view_spec import ViewRow
from tui.console.context import ConsoleContext
from tui.console.messages import OpenPrompt
from tui.console.prompt import Prompt
from tui.console.screens.tables import TableBased
from tui.console.widgets.detail_panel import DetailPanel
from tui.model.line_layout import join
from tui.model.user_input.time_input import TIME_FORMS, parse_time_ms


class TimedRow(ViewRow, Protocol):
    at_ms: float | None


class FollowingTable[T: TimedRow](TableBased[T]):
    """A chronological table that keeps its newest row selected until the user scrolls back or jumps to a time."""

    whole: DetailPanel
    """The selected row in full, below the table."""

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx)
        self.follow = True
        self.unseen = 0
        """Number of rows that arrived while `follow` was off."""
        self._time_history: list[str] = []
        self._target_ms: float | None = None
        """Time whose row is selected once it has loaded; None once the user has moved."""

    def renew(self, items: Mapping[str, T], new_count: int) -> None:
        """Replaces the table's rows with `items`, of which `new_count` have just arrived."""
        self.table.items = items
        self.table.cursor_moved = True
        self.table.rebuild(self.ctx.now())
        if self.follow:
            self.unseen = 0
            self.table.move_to(len(self.table.order) - 1)
        else:
            self.unseen += new_count
        if self.grid.is_mounted:
            self.grid.relayout()
            if self.follow:
                self.grid.show_cursor()
            self.whole.remake()
        if self._target_ms is not None:
            self.unseen = 0  # the initial rows don't count as new
            self._select_target(self._target_ms)

    def move(self, key: str) -> None:
        if key or self._has_left_target():
            self._target_ms = None
        super().move(key)
        self.whole.remake()
        at_end = self.table.cursor == (self.table.order[-1] if self.table.order else None)
        if key == "last":
            self.follow = True
            self.unseen = 0
        elif not at_end:
            self.follow = False

    def on_table_view_moved(self) -> None:
        self.move("")

    def on_table_view_scrolled_back(self) -> None:
        self.follow = False
        self.ctx.request_repaint()

    def do_follow(self) -> None:
        """Turns automatic scrolling to the newest row on or off."""
        if self.follow:
            self.follow = False
        else:
            self.move("last")

    def panel_note(self) -> Line:
        following: Line = [("following", "soft")]
        if not self.follow:
            new = f"{self.unseen} new below, " if self.unseen else ""
            following = [(new, "hot"), (self.ctx.key_of("follow"), "key"), (" follows", "soft")]
        return join([super().panel_note(), following], " · ")

    # -- jumping to a time

    def do_time(self) -> None:
        """Prompts the user for a time, and selects the first row at or after that time."""

        def done(text: str) -> None:
            if not text.strip():
                return
            at_ms = parse_time_ms(text, self.ctx.wall_ms())
            if at_ms is None:
                raise LocatorError(0, f"not a time; use {TIME_FORMS}")
            self.jump(at_ms)

        self.ctx.post(OpenPrompt(Prompt("time ", done, self._time_history)))

    def jump(self, at_ms: float) -> None:
        """Selects the first loaded row at or after a time."""
        row_id = self._first_row_since(at_ms)
        if row_id is None:
            self.move("last")
            self.ctx.show_status("nothing after that time: this is the last line")
            return
        self.follow = False
        self.table.select(row_id)
        self.move("")

    def go_to_time(self, at_ms: float) -> None:
        """Selects the first row at or after `at_ms`, either now or as soon as that row has loaded."""
        self._target_ms = at_ms
        self.follow = False
        self._select_target(at_ms)

    def is_seeking(self) -> bool:
        row = self.table.current
        return self._target_ms is not None and (row is None or row.at_ms != self._target_ms)

    def _select_target(self, at_ms: float) -> None:
        row_id = self._first_row_since(at_ms)
        if row_id is not None:
            self.table.select(row_id)
            if self.grid.is_mounted:
                self.move("")

    def _has_left_target(self) -> bool:
        """Returns True if the cursor has left the row that `go_to_time` selected, for example through a click."""
        if self._target_ms is None:
            return False
        return self._first_row_since(self._target_ms) not in (None, self.table.cursor)

    def _first_row_since(self, at_ms: float) -> str | None:
        """Returns the id of the first row that isn't older than `at_ms`; None if all are."""
        times = {}
        for row_id in self.table.order:
            row_ms = self.table.items[row_id].at_ms
            if row_ms is not None and row_ms >= at_ms:
                times[row_id] = row_ms
        return min(times, key=times.__getitem__, default=None)
