"""Tests the titled panels on their own, without the console."""

import asyncio

import pytest
from textual.app import ComposeResult
from textual.widgets import Button, Input, OptionList, Static

from tests.waiting import async_wait_until
from tui.console.widgets.chart import ChartPanel
from tui.console.widgets.themed_app import ThemedApp
from tui.console.widgets.titled_panel import LinesPanel, TitledPanel
from tui.model.charts.area_chart import Chart

SIZE = (30, 5)


class PanelApp(ThemedApp):
    def __init__(self, panel: TitledPanel, theme: str = "dark", glyphs: str = "unicode") -> None:
        super().__init__(theme, glyphs)
        self.panel = panel
        self.clicked_lines: list[int | None] = []

    def compose(self) -> ComposeResult:
        yield self.panel

    def on_titled_panel_clicked(self, message: TitledPanel.Clicked) -> None:
        self.clicked_lines.append(message.line)

    def text(self) -> str:
        return "\n".join(strip.text for strip in self.screen._compositor.render_strips())

    async def shows(self, *parts: str) -> None:
        await async_wait_until(lambda: all(part in self.text() for part in parts), self.text)


def test_labels_are_plain_text_in_the_border() -> None:
    async def main() -> None:
        panel = LinesPanel(title="Hosts")
        app = PanelApp(panel)
        async with app.run_test(size=SIZE):
            await app.shows("╭─ Hosts ─")
            panel.set_title("[b]x", "9")
            panel.set_note("by name")
            panel.set_footer("5s old")
            panel.show_lines([[("a" * 40, "text")]])
            await app.shows("╭─ [b]x 9 ───────── by name ─╮", f"│ {'a' * 25}… │", "╰─ 5s old ─")
            panel.set_active(True)
            panel.set_borderless(True)
            await app.shows(f"─ [b]x 9 ──────────── 5s old ─\n {'a' * 27}… ")

    asyncio.run(main())


def test_notices_replace_the_children() -> None:
    async def main() -> None:
        panel = TitledPanel(Static("one\ntwo\nthree"))
        panel.show_loading()
        app = PanelApp(panel)
        async with app.run_test(size=SIZE) as pilot:
            await app.shows("Loading…")
            assert "one" not in app.text()
            panel.show_content()
            await app.shows("two")
            await pilot.click(offset=(3, 2))
            await pilot.click(offset=(3, 0))
            await async_wait_until(lambda: app.clicked_lines == [1, None])
            panel.show_error("timeout")
            await app.shows("✕ timeout")
            panel.show_empty("No disks")
            await app.shows("No disks")

    asyncio.run(main())


def test_content_that_changed_while_hidden_is_shown() -> None:
    async def main() -> None:
        panel = LinesPanel()
        panel.show_lines([[("before", "text")]])
        app = PanelApp(panel)
        async with app.run_test(size=SIZE):
            await app.shows("before")
            panel.display = False
            await async_wait_until(lambda: "before" not in app.text())
            panel.show_lines([[("after", "text")]])
            panel.display = True
            await app.shows("after")

    asyncio.run(main())


@pytest.mark.parametrize("theme", ["plain", "basic"])
@pytest.mark.slow_variants
def test_focus_and_stock_widgets_work_in_ascii_without_colour(theme: str) -> None:
    async def main() -> None:
        panel = TitledPanel(
            Input(placeholder="typed"), Button("Send"), OptionList(*"abcdefghijklmnop"), title="Form"
        )
        app = PanelApp(panel, theme, "ascii")
        async with app.run_test(size=(30, 16)):
            await panel.mount(Static(app.look.content([("[b]", "error+bold"), ("x", "soft")])), before=0)
            await app.shows("+- Form -", "typed", "Send", "[b]x")
            panel.set_active(True)
            await app.shows("#= Form =")
            assert app.text().isascii()

    asyncio.run(main())


def test_chart_distinguishes_missing_data_from_zero() -> None:
    async def main() -> None:
        panel = ChartPanel(title="CPU")
        panel.show_chart(Chart([1.0, None, 0.0]))
        app = PanelApp(panel)
        async with app.run_test(size=SIZE):
            await app.shows("100% ⣿⣿⣿⣿⣿⣿⣿ ", "0 ⣿⣿⣿⣿⣿⣿⣿       ⣀⣀⣀⣀⣀⣀⣀", "-1h     -30m      now")

    asyncio.run(main())
