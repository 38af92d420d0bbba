"""The panels and charts with the details of a host, or with the state of its agent."""

from textual.containers import Container
from textual.widget import Widget
lazy from textual.app import ComposeResult
lazy from textual.geometry import Size

from tui.console.panels.charts_row import MetricPanel
from tui.console.panels.panel_grid import PanelGrid
from tui.model.charts.host_charts import HostCharts
from tui.model.host_page import details
from tui.model.host_page.content import HostState
from tui.model.host_page.details_charts import CHART_TITLES, metric_charts
from tui.model.host_page.details_layout import DetailsLayout, Place
from tui.model.host_page.layout import Layout
lazy from agent.protocol.api.history import LoadSeries


class DetailsGrid(PanelGrid):
    """The host's detail panels, shown one tab at a time. Panels are mounted on first use, because most are never shown."""

    DEFAULT_CSS = """
    DetailsGrid TitledPanel { position: absolute; }
    """

    def __init__(self) -> None:
        super().__init__("details", details.PANELS)
        self._charts = {name: MetricPanel(title) for name, title in CHART_TITLES.items()}
        self._area = Container()
        self._places: dict[str, Place] = {}

    def compose(self) -> ComposeResult:
        yield self._area
        yield self._tab_bar

    def show(
        self, host: HostState, part: str, size: Size, live: HostCharts, history: LoadSeries | None
    ) -> None:
        """Fills and lays out the panels about the host (`part` is `details.HOST`) or its agent (`details.ENGINE`)."""
        charts = metric_charts(host, live, history)
        omitted = details.omitted_panels(host) | (CHART_TITLES.keys() - charts.keys())
        layout = DetailsLayout(Layout(size.width, size.height, self.focused_name), part, omitted)
        self.set_navigation(layout.focus_order, layout.tab_targets, layout.current_tab)
        contents = layout.contents(host)
        for name, content in contents.items():
            self.panels[name].show(content)
        places = layout.places({name: content.line_count for name, content in contents.items()})
        for name in places.keys() & charts.keys():
            self._charts[name].show(charts[name], live, None)
        if places != self._places and self._area.is_attached:
            self._place(places)

    def _place(self, places: dict[str, Place]) -> None:
        self._places = places
        widgets: dict[str, Widget] = {**self.panels, **self._charts}
        for name, widget in widgets.items():
            widget.display = name in places
        for name, place in places.items():
            widget = widgets[name]
            widget.styles.offset = (place.x, place.y)
            widget.styles.width = place.width
            widget.styles.height = place.height
            if widget.parent is None:
                self._area.mount(widget)
