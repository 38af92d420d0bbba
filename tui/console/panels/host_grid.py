"""The grid of panels on the host page."""

from textual.app import ComposeResult
from textual.containers import Horizontal, Vertical
from textual.widget import Widget

from tui.console.panels.charts_row import ChartsRow
from tui.console.panels.panel_grid import PanelGrid
from tui.console.widgets.titled_panel import TitledPanel
from tui.model.host_page.layout import LOWER_PANELS, OVERVIEW, PANELS, SIDE_PANELS, Layout


class HostGrid(PanelGrid):
    """The overview of the host page: the Problems panel, the charts, and two rows of other panels.

    The parent view fills `charts` and `panels`, and then calls `apply_layout`.
    """

    DEFAULT_CSS = """
    HostGrid > Horizontal, HostGrid Vertical { height: auto; }
    """

    def __init__(self) -> None:
        super().__init__("host", PANELS)
        self.page_layout = Layout(0, 0)
        self.charts = ChartsRow()
        self._heights: dict[str, int] = {}
        self._side = Vertical(*(self.panels[name] for name in SIDE_PANELS))
        self._middle = Horizontal(self.panels["services"], self.panels["processes"], self._side)
        self._lower = Horizontal(*(self.panels[name] for name in LOWER_PANELS))

    def compose(self) -> ComposeResult:
        yield from (self.panels["problems"], self.charts, self._middle, self._lower, self._tab_bar)

    def apply_layout(self, layout: Layout) -> None:
        """Shows, hides and sizes the panels. Textual recomputes its layout only if a height has changed."""
        self.page_layout = layout
        tabs = {name.capitalize(): name for name in layout.focus_order} if layout.is_compact else {}
        self.set_navigation(layout.focus_order, tabs, self.focused_name.capitalize())
        heights = layout.heights({name: panel.content.line_count for name, panel in self.panels.items()})
        if heights == self._heights:
            return
        self._heights = heights
        widgets: dict[str, Widget] = {OVERVIEW: self.charts, **self.panels}
        for name, widget in widgets.items():
            widget.display = name in heights
            if name in heights:
                widget.styles.height = max(0, heights[name])
        self._side.display = any(name in heights for name in SIDE_PANELS)
        self._middle.display = self._side.display or "services" in heights or "processes" in heights
        self._lower.display = any(name in heights for name in LOWER_PANELS)

    def on_titled_panel_clicked(self, message: TitledPanel.Clicked) -> None:
        if message.panel in self.charts.panels:
            self.focus_panel(OVERVIEW)
            self.post_message(self.Selected())
