"""A titled panel that shows an area chart."""

from agent.views.drawing.spans import Line
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.charts.area_chart import Chart, chart_lines


class ChartPanel(LinesPanel):
    """Fills its area with one chart."""

    chart: Chart | None = None

    def show_chart(self, chart: Chart) -> None:
        """Shows a chart. An unchanged chart isn't drawn again."""
        if chart != self.chart or self.state != "content":
            self.chart = chart
            self.show_content()

    def build_lines(self, width: int, height: int) -> list[Line]:
        if self.chart is None:
            return []
        return chart_lines(self.chart, width, height, self.look.glyphs)
