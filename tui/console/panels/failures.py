"""The panel that lists the recent failures of one host."""

from collections.abc import Sequence

from agent.views.drawing.spans import Line
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.charts.failure_ring import FailureGroup, HostFailures, failure_lines, group_failures


class FailuresPanel(LinesPanel):
    """Lists recent failures, newest first. Repetitions of the same failure share one line."""

    def __init__(self) -> None:
        super().__init__(title="Failures")
        self._groups: list[FailureGroup] = []
        self._last_report: Sequence[str] = ()
        self._now = 0.0
        self._wall_ms = 0.0
        self.show_loading()

    def show_host(
        self, host: HostFailures, now: float, wall_ms: float, last_report: Sequence[str] = ()
    ) -> None:
        """Shows the failures of a host, or why they are unknown. A dead host's `last_report` goes below them."""
        self._groups = group_failures(host.rows)
        self._last_report = last_report
        self._now = now
        self._wall_ms = wall_ms
        self.set_title("Failures", host.name)
        has_content = bool(host.rows or last_report)
        footer = host.error if host.error and has_content else host.warning
        self.set_footer([(footer, "warn")] if footer else "")
        if has_content:
            self.show_content()
        elif host.is_complete:
            self.show_empty("No recent failures")
        elif host.error:
            self.show_error(host.error)
        elif host.is_loading:
            self.show_loading()
        else:
            self.show_empty("Offline; no earlier failures are known")

    def show_no_host(self) -> None:
        self.set_title("Failures")
        self.set_footer("")
        self.show_empty("No host selected")

    def build_lines(self, width: int, height: int) -> list[Line]:
        report: list[Line] = []
        if self._last_report:
            first, *rest = self._last_report
            report = [[("Last report  ", "soft"), (first, "text")], *([(text, "text")] for text in rest)]
        room = height - min(len(report), height // 2)
        return [
            *failure_lines(self._groups[:room], self._now, self._wall_ms, width, self.look.glyphs),
            *report,
        ]
