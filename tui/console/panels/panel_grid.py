"""The focus and the cursor among the panels of a page, and the line of tabs below them."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from textual.containers import Vertical
from textual.message import Message

from agent.views.drawing.spans import Line, line_width
from tui.console.panels.rows_panel import RowsPanel
from tui.console.widgets.lines import Lines
from tui.model.host_page.content import PanelRow
from tui.model.host_page.layout import OVERVIEW


class PanelGrid(Vertical):
    """Base class for a page of panels with a tab bar. Tracks the focused panel and moves the cursor between panels.

    A subclass lays out `panels` and `_tab_bar`, and calls `set_navigation` whenever its layout changes.
    """

    @dataclass
    class Selected(Message):
        """The mouse has changed the focus or the selected row."""

        opens_row: bool = False

    def __init__(self, id_prefix: str, names: Iterable[str]) -> None:
        super().__init__()
        self.focused_name = OVERVIEW
        self.panels = {name: RowsPanel(id=f"{id_prefix}-{name}") for name in names}
        self._focus_order: tuple[str, ...] = (OVERVIEW,)
        self._tab_targets: Mapping[str, str] = {}
        self._current_tab = ""
        self._tab_bar = Lines(self._tab_lines)
        self._tab_bar.pick = self._pick_tab

    @property
    def current(self) -> PanelRow | None:
        """The selected row of the focused panel; None while the focus is on the host's overview instead of a panel."""
        panel = self.panels.get(self.focused_name)
        return None if panel is None else panel.current

    def set_navigation(
        self, focus_order: tuple[str, ...], tab_targets: Mapping[str, str], current_tab: str
    ) -> None:
        """Sets the order in which panels get the focus, and the tabs to show.

        `tab_targets` maps each tab's title to the name of the panel that a click on the tab focuses.
        """
        self._focus_order = focus_order
        self._tab_targets = tab_targets
        self._current_tab = current_tab
        if self.focused_name not in focus_order:
            self.focus_panel(OVERVIEW)
        if self._tab_bar.is_mounted:
            self._tab_bar.remake()

    def reset(self) -> None:
        self.focus_panel(OVERVIEW)
        for panel in self.panels.values():
            panel.reset()

    def focus_panel(self, focused_name: str) -> None:
        self.focused_name = focused_name
        for name, panel in self.panels.items():
            panel.set_active(name == focused_name)

    def focus_neighbour(self, direction: int) -> None:
        """Focuses the next (1) or previous (-1) panel, and wraps around."""
        order = self._focus_order
        self.focus_panel(order[(order.index(self.focused_name) + direction) % len(order)])

    def move(self, key: str) -> None:
        """Moves the cursor. At the end of a panel, the cursor continues in the next panel with rows."""
        if key == "first":
            self.focus_panel(OVERVIEW)
            return
        direction = -1 if key in ("up", "page_up") else 1
        panel = self.panels.get(self.focused_name)
        if panel is None:
            self._enter_next_panel(direction)
        elif key == "last":
            panel.select(len(panel.content.rows))
        else:
            distance = max(1, panel.size.height - 1) if key.startswith("page_") else 1
            if not panel.step(direction * distance):
                self._enter_next_panel(direction)

    def _enter_next_panel(self, direction: int) -> None:
        order = self._focus_order[::direction]
        for name in order[order.index(self.focused_name) + 1 :]:
            if name not in self.panels:  # the host itself, or charts
                self.focus_panel(name)
                return
            content = self.panels[name].content
            if content.rows:
                self.focus_panel(name)
                enters_at_end = direction < 0 or content.starts_at_end
                self.panels[name].select(len(content.rows) if enters_at_end else 0)
                return

    def _tabs(self) -> Line:
        return [
            (f" {title} ", "tab" if title == self._current_tab else "soft") for title in self._tab_targets
        ]

    def _tab_lines(self, cells: int) -> list[Line]:
        return [self._tabs()] if len(self._tab_targets) > 1 else []

    def _pick_tab(self, x: int, y: int) -> None:
        tabs = self._tabs()
        for index, name in enumerate(self._tab_targets.values()):
            if x < line_width(tabs[: index + 1]):
                self.focus_panel(name)
                self.post_message(self.Selected())
                return

    def on_rows_panel_picked(self, message: RowsPanel.Picked) -> None:
        self.focus_panel(next(name for name, panel in self.panels.items() if panel is message.panel))
        self.post_message(self.Selected(opens_row=message.opens_row))
