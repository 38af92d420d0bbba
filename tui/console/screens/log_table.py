"""The table of the Logs view. Follows new lines, and pages or searches through older ones on the hosts."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from agent.text.safe_text import fold
from agent.views.drawing.spans import Line
from agent.views.events import logs
from agent.views.events.logs import LOGS_VIEW, WRAPPED, LogBuffer, LogLine
from agent.views.filters.locator import Locator
from agent.views.fleet.fleet_state import FleetChange
from discovery.errors import QuarterdeckError
from tui.console.context import ConsoleContext
from tui.console.messages import OpenPrompt
from tui.console.polls.log_history import LineSearch, LogHistory
from tui.console.polls.log_poll import LogPoll
from tui.console.prompt import Prompt
from tui.console.screens.following_table import FollowingTable
from tui.console.screens.log_saving import save_logs
from tui.console.timers import start_timer
from tui.console.widgets.table_view import TableView
from tui.model.log_labels import source_column

BATCH_S = 0.1
"""Lines are collected for this long before they are drawn."""

NEXT_LEVEL = {"": "warn", "warn": "error"}


class LogTable(FollowingTable[LogLine]):
    """The table of log lines.

    In the view's filter, the term `from:` selects which logs are open. All other terms filter their lines.
    """

    view = "logs"

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx)
        self.table = LOGS_VIEW.new_table()
        self.table.searches_cells = False  # hosts search their older lines for the same words
        self.table.columns = [
            source_column(column, lambda: self.streams.sources) if column.key == "source" else column
            for column in self.table.columns
        ]
        self.buffer = LogBuffer()
        self.streams = LogPoll(ctx, self.buffer, self._schedule_update)
        self.find = ""
        self._search_history: list[str] = []
        self._saving: asyncio.Task[None] | None = None
        self._reading: asyncio.Task[None] | None = None
        self.history: LogHistory | None = None
        """The lines shown, if they were read from disk; None while new lines are shown as they come."""
        self._gaps: list[tuple[LogLine, LogLine, int]] = []
        """Where older lines are only on disk (`LogBuffer.gaps`)."""
        self._is_opening = False
        """True until the backlog of each log is shown."""
        self._pending_action: Callable[[], None] | None = None
        """The action of a key that was pressed meanwhile."""
        self.wrapped = False
        self._cells = 0
        """Width to which long lines are wrapped, while they are."""
        self.names: list[str] = []
        """The selected logs, as they were named."""
        self._locator = Locator("logs")
        self._lines_seen = 0
        self._timer: asyncio.TimerHandle | None = None
        self.grid = TableView(
            self.table,
            lead=logs.log_lead,
            facts=self._facts,
            old=lambda line, now: ctx.is_stale(),
            empty=self.empty_lines,
        )
        self.grid.clock = ctx.now
        self.grid.wall_ms = ctx.wall_ms
        self.grid.glyphs = ctx.glyphs
        self.grid.find = lambda: self.find
        self.grid.on_columns_resized = self._rewrap

    def on_mount(self) -> None:
        self._update_lines()

    def on_unmount(self) -> None:
        self.streams.stop()
        for task in (self._saving, self._reading):
            if task is not None:
                task.cancel()

    # -- what is followed

    @property
    def locator(self) -> Locator:
        return self._locator

    def whole_locator(self) -> Locator:
        """Returns the view's filter plus a `from:` term for the open logs, so that the view can be reopened as is."""
        rest = logs.without_sources(self._locator)
        if not self.names:
            return rest
        return replace(rest, terms=(*logs.sources_locator(self.names).terms, *rest.terms))

    def set_locator(self, locator: Locator) -> None:
        line_filter = logs.without_sources(locator).with_hosts(self.ctx.fleet.find)
        self.table.set_locator(line_filter, self.ctx.now())
        self._locator = locator
        names = logs.selected_sources(locator)
        if names:
            if names != self.names or not self.display:
                self._leave_history()  # a newly opened log starts at its newest line
            if names != self.names:
                self.find = ""
            self.names = names
        self.follow_logs()
        self.folded(FleetChange())
        if self.follow:
            self.table.move_to(len(self.table.order) - 1)
            if self.grid.is_mounted:
                self.grid.show_cursor()

    def follow_logs(self) -> None:
        """Streams new lines from the logs in `names`. Skips logs whose node the console doesn't know yet."""
        if self.streams.want(self.names):
            self._is_opening = bool(self.streams.sources)
            self._schedule_update()
        if self.display:
            self.streams.beat()

    def left(self) -> None:
        self.streams.stop()
        self._is_opening = bool(self.streams.sources)
        self._pending_action = None

    def _once_open(self, act: Callable[[], None]) -> None:
        """Calls `act` now, or defers it until the logs that are being opened have loaded their initial lines."""
        if self._is_opening:
            self._pending_action = act
        else:
            act()

    def do_follow(self) -> None:
        if self._pending_action is not None:
            self.move("last")
        else:
            super().do_follow()

    # -- older lines

    def move(self, key: str) -> None:
        """Moves the cursor for a navigation key, and loads more lines when it moves past either end of the table.

        The table shows either live lines, or a section of older lines from the hosts' disks (`self.history`).
        """
        if key:
            self._pending_action = None
        if key == "first":
            self._once_open(self._to_first)
            return

        table = self.table
        position = table.index.get(table.cursor or "", 0)
        is_up = key in ("up", "page_up")
        passes_top = is_up and position == 0
        passes_bottom = key in ("down", "page_down") and position >= len(table.order) - 1
        if key == "last" or (passes_bottom and self.history and self.history.at_end):
            # The user has reached the end of the log, so return to the live lines.
            self._leave_history()
            super().move("last")
        elif passes_top and self.history:
            self._read(LogHistory.older, step=-1, again=False)
        elif passes_bottom and self.history:
            self._read(LogHistory.newer, step=1, again=False)
        else:
            super().move(key)
            if is_up:
                # The cursor may have left the buffered live lines. Older lines are only on disk.
                self._read_gap_if_reached(passes_top)

    def _to_first(self) -> None:
        if self.history or self._gaps or self.streams.lacks_backlog():
            self._read(LogHistory.to_first, 1)
        else:
            super().move("first")

    def _read_gap_if_reached(self, passes_top: bool) -> None:
        """Loads older lines from the hosts' disks if the cursor has moved above the fully buffered part of the logs.

        `passes_top` is True if the user tried to move up from the table's first row.
        """
        if not self._gaps or self.history:
            return
        _, line, count = self._gaps[-1]
        current = self.table.current
        if passes_top or (current is not None and self._is_beyond_gap(current)):
            self._read(lambda history: history.above(line, count), -1, again=False)

    def jump(self, at_ms: float) -> None:
        self._once_open(partial(self._jump, at_ms))

    def _jump(self, at_ms: float) -> None:
        if self.history or (self._gaps and at_ms <= self._gaps[-1][1].key[0]):
            self.read_from(at_ms)
        else:
            super().jump(at_ms)

    def read_from(self, at_ms: float) -> None:
        """Fetches the log lines around `at_ms` from the hosts, and selects the first line at or after that time."""
        self._read(lambda history: history.to_time(at_ms), 1)

    def _read(
        self,
        go: Callable[[LogHistory], Awaitable[str | None]],
        step: int,
        *,
        again: bool = True,
        missing: str = "",
    ) -> None:
        """Starts reading stored log lines from the hosts' disks, and shows them in place of the live lines.

        `go` loads the lines and returns the id of the line to select. If the filter hides that line, the next visible
        line in the direction of `step` (-1 older, 1 newer) is selected. `missing` is the status message to show if `go`
        returns None.

        A read that is still running is cancelled. With `again=False` the new call is ignored instead, so that holding
        down a key doesn't keep restarting the read.
        """
        client = self.ctx.session.client
        if self._reading is not None and not self._reading.done():
            if not again:
                return
            self._reading.cancel()
        if client is None or not self.streams.sources:
            self.ctx.show_status("no log selected, or no agent connected")
            return
        history = self.history or LogHistory(client, self.streams.sources)
        self.follow = False
        self._reading = asyncio.create_task(self._show_history(history, go, step, missing))

    async def _show_history(
        self, history: LogHistory, go: Callable[[LogHistory], Awaitable[str | None]], step: int, missing: str
    ) -> None:
        try:
            to = await go(history)
            if to is not None:
                to = await history.find(self._line_search(), step, to) or to
        except QuarterdeckError as error:
            self.ctx.show_status(f"older lines can't be read: {error}", "error")
            return
        if to is None and missing:
            self.ctx.show_status(missing)
            return
        self.history = history
        self.renew({line.id: line for line in history.lines}, 0)
        if to is not None:
            self.table.select(to)
        if self.table.current is not None and self.table.current.ends_run:
            self._reveal_above()
        super().move("")
        self.ctx.request_repaint()

    def _line_search(self, text: str = "") -> LineSearch:
        """Returns the search criteria for log lines that contain `text` and pass the view's filter."""
        words = [term.value for term in self.table.locator.terms if term.kind == "word" and not term.negated]
        return LineSearch(
            lambda line: self.table.accepts(line, self.ctx.now()),
            text,
            max(words, key=len, default=""),
            logs.min_level(self.table.locator),
        )

    def _leave_history(self) -> None:
        """Leaves the older lines that were read from disk, and shows the live lines again."""
        self.follow = True
        self._pending_action = None
        if self._reading is not None:
            self._reading.cancel()
        if self.history is not None:
            self.history = None
            self._update_lines()

    # -- following

    def _schedule_update(self) -> None:
        """Schedules a redraw after BATCH_S, so that log lines that arrive close together are drawn in one batch."""
        if self._timer is None and self.is_mounted:
            self._timer = start_timer(self, BATCH_S, self._update_lines)

    def _update_lines(self) -> None:
        self._timer = None
        fresh = self.buffer.added_count - self._lines_seen
        self._lines_seen = self.buffer.added_count
        if self.history is None:
            self._gaps = self.buffer.gaps()
            lines = [*self.buffer.newest(), *(gap for gap, _, _ in self._gaps)]
            self.renew({line.id: line for line in lines}, fresh)
        else:
            self.unseen += fresh
        self._is_opening = self._is_opening and self.streams.is_opening()
        if self._pending_action is not None and not self._is_opening:
            act = self._pending_action
            self._pending_action = None
            act()
        self.ctx.request_repaint()

    def folded(self, change: FleetChange) -> None:
        if change.full or change.has_state_changes or change.gone:
            self.follow_logs()
        if self.grid.is_mounted:
            self.grid.repaint()
            self.whole.remake()

    def tick(self) -> None:
        self.follow_logs()
        if self._is_opening:
            self._schedule_update()
        self.grid.repaint()

    # -- long lines

    def do_wrap(self) -> None:
        """Toggles between wrapping and truncating long lines."""
        self.wrapped = not self.wrapped
        self.table.height = self._height if self.wrapped else lambda line: 1
        self.grid.further = logs.wrapped_part if self.wrapped else None
        self._cells = 0
        self.table.heights_changed()
        self.grid.relayout()
        self.grid.show_cursor()
        self.whole.remake()

    def _height(self, line: LogLine) -> int:
        return len(fold(line.text, self._cells)) if self._cells else 1

    def _rewrap(self) -> None:
        """Wraps the lines again after the column's width or the lines have changed."""
        cells = self.grid.placed[-1].width if self.wrapped and self.grid.placed else 0
        if cells != self._cells:
            self._cells = cells
            self.table.heights_changed()

    def escape_goes_back(self) -> bool:
        return not self.table.locator.terms

    # -- finding

    def do_run_before(self) -> None:
        """Jumps back to where the daemon's previous process ended, so that its last log lines are on screen."""
        self._once_open(self._to_run_before)

    def _to_run_before(self) -> None:
        table = self.table
        line: LogLine | None = table.current
        if line is None:
            self.ctx.show_status("no log line is selected")
            return
        earlier = (table.items[line_id] for line_id in reversed(table.order[: table.index[line.id]]))
        run_end = next((each for each in earlier if each.ends_run and each.source == line.source), None)
        if run_end is None or self._is_beyond_gap(run_end):
            name = line.source.name
            self._read(lambda history: history.run_before(line), -1, missing=f"no earlier run of {name}")
            return
        self.follow = False
        table.select(run_end.id)
        self._reveal_above()
        self.move("")

    def _reveal_above(self) -> None:
        """Scrolls so that the selected line is the last one on the screen."""
        first, height = self.table.span(self.table.cursor or "") or (0, 1)
        self.grid.reveal(max(0, first + height - self.grid.size.height + 1))

    def _is_beyond_gap(self, line: LogLine) -> bool:
        """Returns True if `line` is older than the period for which the table has all lines of all open logs.

        The lines before and after it may then exist only on a host's disk.
        """
        return not self.history and bool(self._gaps) and line.key <= self._gaps[-1][0].key

    def do_level(self) -> None:
        """Cycles the level filter through warnings and errors, errors only, and all lines."""
        level = NEXT_LEVEL.get(logs.min_level(self._locator), "")
        self.set_locator(logs.with_min_level(self._locator, level))
        self.ctx.show_status(
            f"only {level} and worse; lines without a level are hidden" if level else "lines of all levels"
        )

    def do_search(self) -> None:
        """Opens the search prompt. Matches are highlighted while the user types, and Enter selects the newest one."""

        def done(text: str) -> None:
            self._set_find(text)
            if text:
                self._search(-1, here=True)

        undo = partial(self._set_find, self.find)
        prompt = Prompt("find ", done, self._search_history, live=self._set_find, undo=undo)
        self.ctx.post(OpenPrompt(prompt))

    def do_search_next(self) -> None:
        self._search(1)

    def do_search_back(self) -> None:
        self._search(-1)

    def _set_find(self, text: str) -> None:
        """Sets the search text. Its matches are highlighted, and the keys `n` and `N` jump between them."""
        self.find = text
        self.grid.relayout()

    def _search(self, step: int, here: bool = False) -> None:
        if self.find:
            self._once_open(partial(self._to_match, step, here))
        else:
            self.do_search()

    def _to_match(self, step: int, here: bool) -> None:
        if self._find_next(step, here):
            return
        if self.history or (self._gaps and step < 0):
            missing = f"no {'older' if step < 0 else 'newer'} line has {self.find!r}"
            self._read(partial(self._find_on_disk, step), step, missing=missing)
        else:
            self.ctx.show_status(f"{self.find!r} not found in the lines shown")

    async def _find_on_disk(self, step: int, history: LogHistory) -> str | None:
        begin = None
        if history is not self.history:
            _, line, count = self._gaps[-1]
            begin = await history.above(line, count)
        return await history.find(self._line_search(self.find), step, begin)

    def _find_next(self, step: int, here: bool) -> bool:
        """Selects the next loaded line that contains the search text. Returns False if there is none.

        `step` is 1 to search down and -1 to search up. With `here`, the selected line itself may match. The search
        wraps around only if the logs are fully loaded. Otherwise it stops where lines may be missing, so that the
        caller can continue on the hosts' disks.
        """
        table = self.table
        needle = self.find.lower()
        count = len(table.order)
        if not count:
            return False

        start = table.index.get(table.cursor or "", 0)
        may_have_unloaded_lines = bool(self.history or self._gaps)
        for distance in range(0 if here else 1, count + 1):
            position = start + step * distance
            has_wrapped = not 0 <= position < count
            if has_wrapped and may_have_unloaded_lines:
                return False
            position %= count
            line: LogLine = table.items[table.order[position]]
            if step < 0 and self._is_beyond_gap(line):
                return False  # A closer match may be among the lines that are only on disk.
            if needle in line.text.lower():
                if has_wrapped:
                    self.ctx.show_status("search wrapped around")
                self.follow = False
                table.move_to(position)
                self.grid.show_cursor()
                self.grid.repaint()
                self.whole.remake()
                return True
        return False

    def save_all(self) -> None:
        """Saves the open logs to a file in the background, including the lines that are only on the hosts' disks."""
        client = self.ctx.session.client
        if client is None or not self.streams.sources:
            self.ctx.show_status("no log selected, or no agent connected")
            return
        self._saving = asyncio.create_task(save_logs(self.ctx, client, list(self.streams.sources)))

    # -- the screen

    def _facts(self, lines: list[LogLine]) -> frozenset[str]:
        facts = logs.log_facts(lines) | ({"sources"} if len(self.names) > 1 else frozenset())
        return facts | ({WRAPPED} if self.wrapped else frozenset())

    @property
    def has_older_lines(self) -> bool:
        """True if the table shows live lines, and a host has older lines on disk that aren't loaded."""
        return bool(self._gaps) and self.history is None

    def empty_lines(self) -> list[Line]:
        """Returns the text for a table without lines."""
        return []
