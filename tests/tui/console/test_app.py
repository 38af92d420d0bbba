"""Tests of the console as its user sees it: text on screens of 80×24, 160×45 or less, and keys."""

import asyncio
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from agent.views.filters.locator import parse
from agent.views.registry import VIEWS
from agent.views.tables.tabs import view_title
from discovery.errors import LocalError, Refused, Unreachable
from tests.tui.console.console_fixture import NORMAL, WIDE, console, screen_text
from tests.tui.console.fake_client import FakeClient, send_done
from tests.tui.console.fake_context import FakeContext, in_event_loop
from tests.tui.console.fake_meshes import wide_frame
from tests.tui.console.fake_nodes import delta, event, first_frame, fleet, row
from tui.console.app import QuarterdeckApp
from tui.console.controllers.frame_lines import FrameLines
from tui.console.controllers.status import Status
from tui.console.options import ConsoleOptions


def rows_shown(text: str) -> list[str]:
    """Returns the node names in the order of the table."""
    names = [r["name"] for r in fleet()]
    table = text.partition(" HOST ")[2]
    return [name for line in table.splitlines() for name in names if line[4:].startswith(f"{name} ")]


@pytest.mark.parametrize("size", [NORMAL, WIDE])
@pytest.mark.slow_variants
def test_fleet_first_frame_shows_every_node_trouble_first(size: tuple[int, int]) -> None:
    async def main() -> None:
        async with console(size=size) as here:
            known = [r["name"] for r in fleet() if r["kind"] != "console"]
            await here.shows(*(known if size == WIDE else known[:8]), "Hosts 12 ", "role operate")
            shown = rows_shown(here.text)
            assert shown[:3] == ["alpha.compute.9e02f1", "alpha.broker.77b1e9", "alpha.broker.0ad412"]
            for glyph, word in (
                ("✕", "dead"),
                ("◐", "busy"),
                ("▽", "draining"),
                ("↻", "updating"),
                ("●", "alive"),
            ):
                assert any(glyph in line and word in line for line in here.text.splitlines()), word
            await here.shows("process has exited")
            assert "STALE" in here.line("alpha.compute.c80d15")
            assert "98%" in here.row("alpha.broker.77b1e9")
            await here.shows("1 host runs an older version")
            await here.press("down")
            await here.shows("alpha.broker.77b1e9  cpu went over 95 % ·")

    asyncio.run(main())


def test_every_line_at_80_cells_ends_inside_the_screen() -> None:
    async def main() -> None:
        async with console() as here:
            await here.shows("alpha.compute.9e02f1")
            lines = here.text.splitlines()
            assert len(lines) == 24
            assert all(len(line) == 80 for line in lines)
            assert all(word in lines[-1] for word in ("help", "quit", "start", "shell", "actions"))
            await here.press("down")
            await here.until(
                lambda: all(word in here.text.splitlines()[-1] for word in ("actions", "log", "quit"))
            )

    asyncio.run(main())


def test_first_paint_comes_before_any_connection() -> None:
    async def main() -> None:
        blocked = asyncio.Event()

        async def connect() -> Any:
            await blocked.wait()
            raise Unreachable("nobody")

        app = QuarterdeckApp(connect, send_done)
        async with app.run_test(size=NORMAL) as pilot:
            await pilot.pause()
            text = screen_text(app)
            assert (
                "1 Fleet 2 Map" in text and "joining…" in text and "waiting for an agent to respond" in text
            )

    asyncio.run(main())


def test_map_at_80_cells_stacks_its_meshes_and_scrolls_with_the_cursor() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("2")
            await here.shows("╭─ alpha")
            await here.press("G")
            await here.shows("console.6b2f00")

    asyncio.run(main())


def test_events_view_follows_until_the_cursor_moves_back() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("0")
            await here.shows("following", "left: shut down", " of 12  v all")
            assert "started: bound" not in here.text
            await here.press("v")
            await here.shows("Events 12 ", "started: bound")
            await here.press("up")
            here.client.put(
                delta(
                    events=[
                        event(
                            "node.changed", "alpha.gateway.4f1a77", 5, **{"from": "alive", "to": "degraded"}
                        )
                    ]
                )
            )
            await here.shows("1 new below", "Events 13 ")
            await here.press("f")
            await here.shows("following")
            assert here.app.navigator.views["events"].cursor_id() == "12"

    asyncio.run(main())


def test_events_of_a_new_stream_are_not_shown_twice() -> None:
    async def main() -> None:
        first, second = FakeClient(first_frame()), FakeClient(first_frame())
        async with console(clients=[first, second]) as here:
            held = len(here.app.ctx.fleet.events.items)
            first.lose()
            await here.shows("connection to alpha.console.31aa90 lost")
            await here.press("f5")
            await here.until(
                lambda: here.app.ctx.session.client is second and here.app.ctx.session.phase == "live"
            )
            assert len(here.app.ctx.fleet.events.items) == held

    asyncio.run(main())


@pytest.mark.slow
def test_node_page_tells_why_and_comes_back_to_the_same_place() -> None:
    async def main() -> None:
        async with console(size=(200, 40)) as here:
            await here.press("/", "=kind:broker", "enter", "down", "enter", "enter")
            await here.shows(
                "Facts",
                "reported by alpha.console.31aa90",
                "old: the host itself didn't respond",
            )
            assert f"{0x0AD412:016x}" in here.client.asked and "ticks" not in here.text
            await here.press("i")
            await here.shows("Other nodes", "alpha.gateway.4f1a77", "ticks   4210")
            await here.press("escape", "escape")
            await here.shows("Hosts 6 of 12 ")
            assert here.app.navigator.current.cursor_id() == f"{0x0AD412:016x}"

    asyncio.run(main())


def test_node_page_whose_document_is_refused_says_so_and_keeps_the_row() -> None:
    async def main() -> None:
        async with console(size=(100, 50)) as here:
            here.client.doc = Refused("gone", "left 12 s ago")
            await here.press("enter")
            await here.shows("left 12 s ago", "alpha.compute.9e02f1", "No response")

    asyncio.run(main())


def test_node_page_of_a_node_that_left_says_so() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("enter")
            await here.shows("Last report")
            here.client.put(delta(gone=[f"{0x9E02F1:016x}"]))
            await here.shows("no longer in the view")

    asyncio.run(main())


def test_filter_narrows_while_typing_and_escape_takes_it_back() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("/", "=kind:gate")
            await here.shows("Hosts 2 of 12 ")
            assert rows_shown(here.text) == ["alpha.gateway.4f1a77", "beta.gateway.b03c21"]
            await here.press("escape")
            await here.shows("Hosts 12 ", "alpha.broker.0ad412")

    asyncio.run(main())


def test_filter_error_is_shown_at_its_place_and_the_old_filter_stays() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("/", "=kind:broker", "enter", "/", "= cpux>3")
            await here.shows('no column "cpux"')
            await here.until(
                lambda: "cpux" in here.text.splitlines()[-1] and "^" in here.text.splitlines()[-2]
            )
            lines = here.text.splitlines()
            assert lines[-2].index("^") == lines[-1].index("cpux")
            assert "Hosts 6 of 12 " in here.text
            await here.press("enter")
            assert here.app.overlays.current is not None

    asyncio.run(main())


def test_empty_result_says_why_and_what_to_press() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("/", "=nothinglikethis", "enter")
            await here.shows("no host matches", "clears the filter")
            await here.press("escape")
            await here.shows("alpha.compute.9e02f1")

    asyncio.run(main())


def test_command_goes_to_a_locator_and_minus_goes_back() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press(":", "=fleet state:alive sort:-cpu @beta", "enter")
            await here.shows("@beta", "by cpu down")
            assert rows_shown(here.text)[0] == "beta.broker.77aa01"
            await here.press(":", "=events dead", "enter")
            await here.shows("Events 1 of 12 ")
            await here.press("-")
            await here.shows("by cpu down")
            await here.press("-")
            await here.shows("problems first")

    asyncio.run(main())


@pytest.mark.slow
def test_command_completes_with_tab_and_takes_a_node_by_name() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press(":", "=ev", "tab")
            await here.shows(":events")
            await here.press("ctrl+u", "=alpha.gateway.4f", "tab", "enter")
            await here.shows("› alpha.gateway.4f1a77")
            await here.press("escape", ":", "=nonsense", "enter")
            await here.shows("no view, action or host has this name")

    asyncio.run(main())


def test_sort_keys_go_through_the_columns_and_turn_round() -> None:
    async def main() -> None:
        async with console() as here:
            await here.shows("MEMORY")
            await here.press("s", "s", "s")
            await here.shows("by cpu down")
            assert rows_shown(here.text)[0] == "alpha.broker.77b1e9"
            await here.press("S")
            await here.hides("by cpu down")
            await here.shows("by cpu")

    asyncio.run(main())


def test_cursor_stays_on_its_node_while_rows_move() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("down", "down")
            on = here.app.navigator.current.cursor_id()
            here.client.put(
                delta(
                    [
                        row(
                            "alpha.gateway.4f1a77",
                            0x4F1A77,
                            state="dead",
                            evidence={"kind": "silent", "by": ["alpha.broker.11c3a0"], "text": ""},
                        )
                    ]
                )
            )
            await here.shows("no answer to broker.11c3a0")
            assert here.app.navigator.current.cursor_id() == on

    asyncio.run(main())


@pytest.mark.slow
def test_help_lists_every_key_of_this_view_and_every_view() -> None:
    async def main() -> None:
        async with console(size=(100, 100)) as here:
            await here.press("?")
            await here.shows(
                "Help · Fleet",
                "Drain the host, so that",
                "Kill the host's agent:",
                "Cordon the host:",
                "re-evaluate where to store",
                "Go to Logs",
            )
            await here.press("escape")
            await here.until(lambda: "Help · Fleet" not in here.text, "the help is closed")

    asyncio.run(main())


def test_every_action_is_carried_out_by_the_view_that_offers_it_or_by_the_app() -> None:
    async def main() -> None:
        async with console() as here:
            app = here.app
            for name in VIEWS:
                app.navigator.open(name)
                offered = [a for a in app.ctx.keymap.of(name) if not a.verb and a.group != "Move"]
                assert [a.id for a in offered if app.actions.find_handler(a) is None] == [], name

    asyncio.run(main())


def test_palette_finds_an_action_and_does_it() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("ctrl+p", "=events", "enter")
            await here.shows("following")

    asyncio.run(main())


def test_remapped_key_acts_and_the_old_one_does_not() -> None:
    async def main() -> None:
        async with console(keys={"op_kill": "K"}) as here:
            await here.press("down", ".", "right")
            await here.shows("K  kill")
            await here.press("escape", "down", "X")
            assert here.app.overlays.current is None
            await here.press("K")
            await here.shows("Kill 1 host")

    asyncio.run(main())


@pytest.mark.parametrize(("keys", "printed"), [({"op_kil": "K"}, "op_kill"), ({"op_kill": "d"}, "'d'")])
def test_bad_keys_are_refused_with_a_sentence(keys: dict[str, str], printed: str) -> None:
    async def connect() -> Any:
        return FakeClient()

    with pytest.raises(LocalError, match=printed):
        QuarterdeckApp(connect, send_done, ConsoleOptions(keys=keys))


@pytest.mark.parametrize("kind", ["c", "j", "t"])
@pytest.mark.slow_variants
def test_export_writes_what_is_shown_and_says_where(kind: str, tmp_path: Path) -> None:
    async def main() -> None:
        evil = row("alpha.evil.0000aa", 0xAA, addr="=cmd()|x")
        async with console(first_frame([*fleet(), evil]), size=WIDE, export_dir=tmp_path) as here:
            await here.press("/", "=evil", "enter", "e", kind)
            await here.shows("1 rows saved to")
            (path,) = tmp_path.iterdir()
            text = path.read_text("utf-8")
            assert "alpha.evil.0000aa" in text and "alpha.gateway" not in text
            printed = "fleet evil: 1 of 15 rows"
            if kind == "c":
                assert ",=cmd" not in text
            if kind == "j":
                [found] = json.loads(text)
                assert found["id"] == evil["id"] and found["saved"]["rows"] == printed
                assert found["saved"]["at_ms"] - 60_000 < found["read_at_ms"] <= found["saved"]["at_ms"]
            else:
                first = text.splitlines()[0]
                assert printed in first and re.search(
                    r"saved 20\d\d-\d\d-\d\d \d\d:\d\d:\d\d[+-]\d\d:\d\d by \S+@", first
                )

    asyncio.run(main())


def test_bookmark_is_kept_in_its_file_and_completed(tmp_path: Path) -> None:
    file = tmp_path / "bookmarks"

    async def main() -> None:
        async with console(bookmarks=file) as here:
            await here.press("/", "=broker", "enter", "b")
            await here.shows("bookmarked: fleet broker")
            assert file.read_text() == "fleet broker\n"
        async with console(bookmarks=file) as here:
            assert here.app.actions.command_line.bookmarks.plain == ["fleet broker"]

    asyncio.run(main())


def test_start_locator_opens_its_view_and_a_bad_one_is_told() -> None:
    async def main() -> None:
        async with console(locator="events dead") as here:
            await here.shows("Events 1 of 12 ")
        async with console(locator="fleet cpux>1") as here:
            await here.shows('no column "cpux"')

    asyncio.run(main())


def test_copy_hands_the_name_to_the_terminal_and_the_whole_row_where_that_is_wanted() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("down", "y")
            assert here.app.clipboard == "alpha.broker.77b1e9"
            await here.press("Y")
            copied = here.app.clipboard
            assert copied.startswith("alpha.broker.77b1e9") and copied.endswith("cpu over 95 % for 15 s")
            assert "degraded 3m" in copied and "\x1b" not in copied

    asyncio.run(main())


def test_ctrl_c_twice_leaves_and_once_does_not() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("ctrl+c")
            await here.shows("again quits the console")
            assert here.app.is_running
            await here.press("ctrl+c")
            await here.until(lambda: not here.app.is_running)

    asyncio.run(main())


@pytest.mark.slow
def test_escape_delay_is_set_before_textual_reads_it() -> None:
    env = {key: value for key, value in os.environ.items() if key != "ESCDELAY"}
    code = "import tui.console.app; from textual.constants import ESCAPE_DELAY; print(ESCAPE_DELAY)"
    reported = subprocess.run(
        [sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True
    )
    assert reported.stdout.strip() == "0.025"


@pytest.mark.slow
def test_mesh_option_is_shown_in_every_title_and_stays() -> None:
    async def main() -> None:
        async with console(mesh="alpha", size=WIDE) as here:
            assert "beta.broker" not in here.text
            for key, title in (
                ("1", "Hosts 8 of 12  @alpha"),
                ("2", " Map @alpha"),
                ("0", "v all  @alpha"),
            ):
                await here.press(key)
                await here.shows(title)
            await here.press("1", "/", "=broker", "enter", "escape")
            await here.shows("Hosts 8 of 12  @alpha")

    asyncio.run(main())


def test_mouse_puts_the_cursor_opens_a_row_and_switches_views() -> None:
    async def main() -> None:
        async with console() as here:
            await here.shows("alpha.broker.77b1e9")
            await here.pilot.pause()
            grid = here.app.navigator.current.grid  # type: ignore[attr-defined]
            line = next(y for y, text in enumerate(here.text.splitlines()) if "◐ alpha.broker.77b1e9" in text)
            await here.pilot.click(grid, offset=(10, line - grid.region.y))
            await here.until(
                lambda: here.app.navigator.current.cursor_id() == f"{0x77B1E9:016x}", "the cursor"
            )
            await here.pilot.click(grid, offset=(10, line - grid.region.y), times=2)
            await here.shows("› alpha.broker.77b1e9")
            await here.press("escape")
            x = here.text.splitlines()[0].index("Alerts")
            await here.pilot.click("#header", offset=(x + 1, 0))
            await here.shows("─ Alerts")

    asyncio.run(main())


@pytest.mark.slow
def test_events_of_other_nodes_are_sorted_in_and_the_title_names_their_source() -> None:
    async def main() -> None:
        async with console(size=WIDE) as here:
            await here.press("0")
            await here.shows(" of 12  v all", "reported by alpha.console.31aa90")
        async with console(size=WIDE) as here:
            here.client.others = [event("daemon.crashed", "alpha.broker.77b1e9", -100, daemon="nginx")]
            await here.press("0")
            await here.shows(" of 13  v all", "nginx", "of the whole fleet")

    asyncio.run(main())


def test_tabs_are_numbered_in_order_even_without_rows() -> None:
    bar = "1 Fleet  2 Map  3 Alerts  4 Services  5 Processes  6 Checks  7 Disks  8 Patches  9 Jobs  0 Events"

    async def main() -> None:
        async with console(first_frame([row("web-1", 1)]), size=WIDE) as here:
            await here.shows("web-1", bar)
            for tab in bar.split("  "):
                digit, title = tab.split()
                await here.press(digit)
                assert view_title(here.app.navigator.view_name) == title
            await here.press(":meshes")
            await here.shows("0 Events  Meshes")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("cells", "bar"),
    [
        (60, " 1 Fleet 2 Map 3 Alerts 4 5 6 7 8 9 0 Audit "),
        (80, " 1 Fleet 2 Map 3 Alerts 4 Services 5 6 7 8 9 0 Audit "),
    ],
)
@pytest.mark.slow_variants
def test_narrow_terminal_has_the_open_view_and_the_main_ones(cells: int, bar: str) -> None:
    async def main() -> None:
        async with console(size=(cells, 24)) as here:
            await here.press(":view_audit")
            await here.shows(bar)
            await here.pilot.click("#header", offset=(bar.index("4"), 0))
            await here.until(lambda: here.app.navigator.view_name == "daemons", "Services")

    asyncio.run(main())


def test_refused_key_comes_with_advice() -> None:
    async def main() -> None:
        async with console(clients=[Refused("login", "web-1 refuses the key")], settle=False) as here:
            await here.shows("web-1 refuses the key", "--operator-key")

    asyncio.run(main())


def test_tab_key_restores_the_users_filter_after_several_drill_downs() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("2", "/", "=kind:gateway", "enter")
            navigator = here.app.navigator
            own = navigator.current.locator
            for text in ("fleet state:dead", "fleet kind:broker"):
                navigator.drill_down(navigator.view_name, parse(text, VIEWS))
                assert navigator.current.locator.terms != own.terms
            await here.press("2")
            assert navigator.current.locator.terms == own.terms != ()

    asyncio.run(main())


def test_data_is_stale_without_a_connection_or_after_a_silence(clock):
    ctx = FakeContext()
    clock.advance(4)
    assert not ctx.is_stale()
    with patch.object(ctx.session, "phase", "lost"):
        assert ctx.is_stale()
    clock.advance(2)
    assert ctx.is_stale()


def test_status_message_and_first_ctrl_c_expire(clock):
    status = Status(clock.monotonic)
    status.show("saved", "text", 6)
    status.arm_quit()
    clock.advance(3)
    assert (status.message, status.is_quit_armed()) == (("saved", "text"), False)
    clock.advance(4)
    assert status.message is None


@in_event_loop
async def test_prompts_keep_mesh_and_order_and_offer_history_and_completion():
    async with console(locator="fleet sort:-cpu @beta") as here:
        view = here.app.navigator.current
        await here.press(
            "/", "=kin", "tab", "=broker", "enter", "/", "=gate", "enter", "/", "up", "up", "enter"
        )
        assert view.locator == parse("fleet kind:broker sort:-cpu @beta", VIEWS)
        await here.press("space", "escape")
        assert (view.locator, len(view.table.marks)) == (parse("fleet sort:-cpu @beta", VIEWS), 1)
        await here.press("escape")
        assert (view.locator.mesh, len(view.table.marks)) == ("beta", 0)
        await here.press("V", "space", "escape")
        assert view.table.chosen_columns is None


@in_event_loop
async def test_console_polls_for_its_header_and_closes_its_connection_at_exit(tmp_path):
    client = FakeClient(wide_frame(alerts=1))
    client.lists["alerts"] = [{"mesh": "beta", "state": "firing"}]
    client.lists["unconfirmed"] = [{"id": "c1", "op": "copy", "left_ms": 60_000}]
    async with console(clients=[client], last_used_file=tmp_path / "used") as here:
        await here.until(lambda: here.app.ctx.fleet.unconfirmed)
        await here.shows("Alerts(2)")
    assert client.closed
    assert (tmp_path / "used").exists()


@in_event_loop
async def test_console_over_ssh_saves_no_file_and_opens_no_setup_form(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with console(visiting=True) as here:
        await here.press("e", "j")
        assert list(tmp_path.iterdir()) == []
        assert "nothing can be saved here" in here.app.status.message[0]
        await here.press("6", "A")
        assert "not available in a console over ssh" in here.app.status.message[0]


def test_banner_appears_once_a_connected_agent_falls_silent(clock):
    lines = FrameLines(FakeContext(), None, None, None, None)
    clock.advance(2)
    assert lines.banner(200) == []
    clock.advance(2)
    assert "no data from gateway for 4s" in str(lines.banner(200))
