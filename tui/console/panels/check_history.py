"""The panels with the response times and the uptime of one check."""

from textual.containers import Vertical

from agent.protocol.lists.checks import ListedCheck
from agent.views.drawing.graph import round_top
from agent.views.drawing.spans import Line
from agent.views.lists.checks import took_text, uptime_text
from tui.console.widgets.chart import ChartPanel
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.alerting.check_page import period_states
from tui.model.charts.area_chart import Chart
from tui.model.charts.uptime_bar import uptime_bar


class UptimePanel(LinesPanel):
    """A panel with a check's uptime bar, which shows the worst state of each day."""

    DEFAULT_CSS = "UptimePanel { height: 4; }"
    _days = ""

    def show_days(self, states: str) -> None:
        self._days = states
        self.show_content()

    def build_lines(self, width: int, height: int) -> list[Line]:
        axis = f"-{len(self._days)}d".ljust(width - len("today")) + "today"
        return [uptime_bar(self._days, width), [(axis, "soft")]]


class CheckHistoryPanels(Vertical):
    """Two panels about a health check: its response times over the last day, and its uptime over the last 30 days."""

    def __init__(self) -> None:
        self._times = ChartPanel()
        self._uptime = UptimePanel()
        super().__init__(self._times, self._uptime)

    def show(self, check: ListedCheck | None, *, is_loading: bool = False, error: str = "") -> None:
        """Shows the history of a check. If a refresh has failed, `error` is shown below the previously loaded history."""
        has_runs = check is not None and check.kind in ("heartbeat", "command")
        took: Line = [(took_text(check.took_ms), "net+bold")] if check and check.took_ms else []
        self._times.set_title("Run time" if has_runs else "Response time", took)
        self._uptime.set_title("Uptime", [(uptime_text(check.uptime), "text")] if check else "")

        history = None if check is None else check.history
        for panel in (self._times, self._uptime):
            panel.set_footer([(error, "warn")] if error and history else "")
            if history is not None:
                continue
            if error:
                panel.show_error(error)
            elif is_loading:
                panel.show_loading()
            else:
                panel.show_empty("No history")
        if history is not None:
            self._uptime.show_days(period_states(history.days))
            self._show_times([period.took_ms for period in history.half_hours])

    def _show_times(self, times_ms: list[float | None]) -> None:
        slowest_ms = max(filter(None, times_ms), default=None)
        if slowest_ms is None:
            self._times.show_empty("Nothing was measured in the last day")
            return
        top_ms, _ = round_top(slowest_ms, base=1000)
        label = f"{top_ms:g}ms" if top_ms < 1000 else f"{top_ms / 1000:g}s"
        self._times.show_chart(Chart(times_ms, "net", top_ms, label, ("-24h", "-12h", "now")))
