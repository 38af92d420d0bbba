"""The two panels of the Output view."""

from agent.text.safe_text import shorten
from agent.views.drawing.spans import Line
from discovery.text import clean
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.ops import command_run_lines
from tui.model.ops.command_run import CommandRun, HostRun

WHEEL_LINES = 3
COMMAND_CELLS_MIN = 24


class RunHostsPanel(LinesPanel):
    """Lists the hosts on which a shell command runs. The first row is "All hosts"."""

    _run: CommandRun | None = None
    _cursor = 0
    first_row = 0

    def show_run(self, run: CommandRun, cursor: int) -> None:
        self._run = run
        self._cursor = cursor
        self.set_title("Hosts", str(len(run.hosts)))
        self.show_content()

    def build_lines(self, width: int, height: int) -> list[Line]:
        if self._run is None:
            return []
        self.first_row = min(self._cursor, max(self.first_row, self._cursor - height + 1))
        self._selected_line = self._cursor - self.first_row
        lines: list[Line] = []
        for host in [None, *self._run.hosts][self.first_row : self.first_row + height]:
            if host is None:
                lines.append([("  All hosts", "title")])
            else:
                lines.append(command_run_lines.host_line(self._run, host, width))
        return lines


class RunOutputPanel(LinesPanel):
    """Shows the output of one host and follows its end, or shows an overview of all hosts."""

    _run: CommandRun | None = None
    _host: HostRun | None = None
    _now = 0.0
    _first_line = 0
    _first_line_max = 0
    _is_following = False

    def show_run(self, run: CommandRun, host: HostRun | None, now: float) -> None:
        if run is not self._run or host is not self._host:
            self._first_line = 0
            self._is_following = host is not None
        self._run = run
        self._host = host
        self._now = now
        self.show_content()

    def scroll_lines(self, count: int) -> None:
        self._first_line = max(0, self._first_line + count)
        self._is_following = count > 0 and self._first_line >= self._first_line_max
        if self._run is not None:
            self.show_content()

    def build_lines(self, width: int, height: int) -> list[Line]:
        if self._run is None:
            return []
        if self._host is None:
            lines = command_run_lines.overview_lines(self._run, width, height, self._now)
        else:
            lines = command_run_lines.output_lines(self._host, width)
        self._first_line_max = max(0, len(lines) - height)
        if self._is_following or self._first_line > self._first_line_max:
            self._first_line = self._first_line_max
        return lines[self._first_line : self._first_line + height]

    def show_content(self) -> None:
        super().show_content()
        if self._run is None:
            return
        # A long command must leave room for the result.
        command = shorten(clean(self._run.command), max(COMMAND_CELLS_MIN, self.size.width // 2))
        self.set_title(f"$ {command}")
        if self._host is None:
            self.set_note(command_run_lines.summary_line(self._run))
        else:
            self.set_note(command_run_lines.heading_line(self._run, self._host, self._now))
        below = self._first_line_max - self._first_line
        self.set_footer(
            f"{self._first_line} lines above, {below} below · PgUp PgDn" if self._first_line_max else ""
        )

    def on_mouse_scroll_down(self) -> None:
        self.scroll_lines(WHEEL_LINES)

    def on_mouse_scroll_up(self) -> None:
        self.scroll_lines(-WHEEL_LINES)
