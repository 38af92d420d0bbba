"""The cursor within a panel of rows, and across the panels of a page."""

from unittest.mock import Mock

from tests.tui.console.bare_app import in_bare_app, plain
from tui.console.panels.charts_row import ChartsRow
from tui.console.panels.panel_grid import PanelGrid
from tui.console.panels.rows_panel import RowsPanel
from tui.model.charts.host_charts import HostCharts
from tui.model.host_page.content import PanelContent, PanelRow
from tui.model.host_page.layout import OVERVIEW


def content(keys, **options):
    return PanelContent("Rows", [PanelRow(key, [[(key, "text")]]) for key in keys], **options)


@in_bare_app
async def test_cursor_stays_on_its_row_only_while_selected_by_the_user():
    panel = RowsPanel()
    panel.show(content("bc"))
    panel.show(content("abc"))
    assert panel.current.key == "a"
    panel.set_active(True)
    panel.show(content("bca"))
    assert panel.current.key == "a"
    panel.reset()
    panel.show(content("bca"))
    assert panel.current.key == "b"


@in_bare_app
async def test_log_panel_follows_new_rows_only_from_its_end():
    panel = RowsPanel()
    panel.set_active(True)
    for step, keys, expected in [(0, "ab", "b"), (-1, "abc", "a"), (2, "abcd", "d")]:
        panel.step(step)
        panel.show(content(keys, starts_at_end=True))
        assert panel.current.key == expected


@in_bare_app
async def test_mouse_selects_scrolled_rows_and_a_double_click_opens_only_a_row():
    panel = RowsPanel()
    panel.post_message = Mock()
    panel.show(content("abcd", header=[("H", "text")]))
    panel.select(3)
    assert plain(panel.build_lines(10, 3)) == "H\nc\nd"
    for y, chain, expected in [(1, 1, ("c", False)), (0, 2, ("c", False)), (2, 2, ("d", True))]:
        panel.on_click(Mock(chain=chain, get_content_offset=Mock(return_value=Mock(y=y))))
        assert (panel.current.key, panel.post_message.call_args.args[0].opens_row) == expected
    panel.on_mouse_scroll_up()
    assert panel.current.key == "c"
    panel.on_mouse_scroll_down()
    assert panel.current.key == "d"


@in_bare_app
async def test_grid_cursor_skips_empty_panels_and_leaves_a_hidden_one():
    contents = {"top": content("abc"), "empty": content(""), "log": content("yz", starts_at_end=True)}
    grid = PanelGrid("grid", contents)
    grid.set_navigation((OVERVIEW, *contents), {}, "")
    for name, rows in contents.items():
        grid.panels[name].show(rows)
    visited = ""
    for key in ("down", "up", "down", "last", "down", "down", "up", "up", "page_up", "first"):
        grid.move(key)
        visited += grid.current.key if grid.current else "-"
    assert visited == "a-aczzycb-"
    grid.focus_neighbour(-1)
    assert grid.focused_name == "log"
    grid.set_navigation((OVERVIEW, "top"), {}, "")
    assert grid.current is None


@in_bare_app
async def test_charts_without_data_distinguish_loading_from_an_error():
    row = ChartsRow()
    cases = {
        "error": HostCharts(error="timeout"),
        "loading": HostCharts(is_loading=True),
        "empty": HostCharts(),
    }
    for state, charts in cases.items():
        row.show(charts)
        assert {panel.state for panel in row.panels} == {state}
