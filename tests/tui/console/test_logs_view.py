"""Tests of opening a log, and of log lines with terminal sequences in them."""

import asyncio
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.text.safe_text import fold, width
from agent.views.events.logs import LogBuffer, LogSource
from tests.tui.console.bare_app import in_bare_app, open_view, posted, rendered
from tests.tui.console.console_fixture import Console, console
from tests.tui.console.fake_context import FakeContext, tick
from tests.tui.console.fake_nodes import WALL_MS, event
from tui.console.messages import OpenPrompt
from tui.model.host_page.panels import log_rows


@pytest.mark.parametrize("esc", ["\x1b", "\\x1b"], ids=["sent", "written out by its node"])
@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("{esc}[32mINFO{esc}[0m ready", "INFO ready"),
        ("{esc}[1;38;5;208mwarning{esc}[m: low{esc}[K", "warning: low"),
        ("{esc}]8;;https://x.example/a{esc}\\page{esc}]8;;{esc}\\ {esc}(B.", "page ."),
        ("{esc}]0;title\x07text", "text"),
        ("C:\\x10\\file [32m", "C:\\x10\\file [32m"),
    ],
)
def test_colours_of_a_log_are_not_shown(line: str, shown: str, esc: str) -> None:
    model = LogBuffer()
    model.add(LogSource("a", "n", daemon="web"), {"at_ms": 1, "line": line.format(esc=esc)})
    assert model.newest()[0].text == shown


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ('::1 - - [05/Jan/2027:20:01:02 +0000] "GET / HTTP/1.1" 502 157', '::1 - - "GET / HTTP/1.1" 502 157'),
        ("2027/01/05 20:01:02 [error] 7#7: no upstream", "[error] 7#7: no upstream"),
        ("Jan  5 20:01:02 web-1 cron[7]: ran", "web-1 cron[7]: ran"),
        ("expires 2027-01-05 20:01:02 UTC ", "expires 2027-01-05 20:01:02 UTC"),
    ],
)
def test_time_of_a_line_is_shown_once(line: str, shown: str) -> None:
    model = LogBuffer()
    model.add(LogSource("a", "n", daemon="web"), {"at_ms": WALL_MS, "line": line})
    [row] = log_rows(model.newest(), None, WALL_MS)
    assert row.lines[0][-1][0] == shown


def test_log_opens_at_its_newest_line_after_another_was_left_looking_back() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("4")
            await here.shows("crasher")
            await here.press("l")
            await here.shows("Logs crasher", "6 lines", "following")
            await here.press("up", "up")
            await here.shows("f follows")
            await here.press("4")
            await here.shows("crasher")
            await here.press("down", "l")
            await here.shows("Logs hang", "6 lines", "following")
            table = here.app.navigator.views["logs"].table
            await here.until(lambda: table.order[-1:] == [table.cursor], "the newest line")
            await here.press("up", "4", "l")
            await here.shows("Logs hang", "following")
            await here.press("escape")
            await here.shows("Services 11")

    asyncio.run(main())


@given(st.text(max_size=80), st.integers(2, 30))
def test_wrapped_text_is_complete_and_fits_the_width(text: str, cells: int) -> None:
    pieces = fold(text, cells)
    assert "".join(pieces) == text and all(width(piece) <= cells for piece in pieces)


async def open_log(here: Console, daemon: str) -> None:
    await here.press("4", "/", f"=name:{daemon}", "enter")
    await here.shows("Services 1 of 11")
    await here.press("l")
    await here.shows(f"Logs {daemon}", "6 lines")


def test_search_finds_the_newest_first_and_goes_on_to_older_ones() -> None:
    async def main() -> None:
        async with console() as here:
            await open_log(here, "crasher")
            table = here.app.navigator.views["logs"].table
            await here.press("F", "=er", "enter")
            await here.until(lambda: "serve" in table.current.text, "the newest line with it")
            await here.press("N")
            await here.until(lambda: "ERROR" in table.current.text, "the one before")
            await here.press("n", "n")
            await here.shows("search wrapped around", "find er")
            await here.press(":", "=logs alpha.broker.77b1e9:/var/log/dpkg.log", "enter")
            await here.shows("Logs /var/log/dpkg.log on alpha.broker.77b1e9")
            assert "find er" not in here.text

    asyncio.run(main())


def test_time_that_is_typed_is_where_the_cursor_goes() -> None:
    async def main() -> None:
        async with console() as here:
            await open_log(here, "crasher")
            table = here.app.navigator.views["logs"].table
            clock = here.line("ERROR").strip("│ ").split()[1]
            await here.press("T", f"={clock}", "enter")
            await here.until(lambda: "ERROR" in table.current.text, "the line of that time")
            await here.press("T", "=noon", "enter")
            await here.shows("not a time; use 12:03")

    asyncio.run(main())


def test_long_line_is_whole_once_wrapped_and_cut_again() -> None:
    async def main() -> None:
        async with console() as here:
            await open_log(here, "crasher")
            log = here.client.logs["000000000077b1e9/crasher"]
            words = " ".join(f"word{at}" for at in range(40))
            log.put_nowait({"at_ms": None, "line": words})
            log.put_nowait({"at_ms": None, "line": "the next line"})
            await here.shows("8 lines", "the next line")
            assert "word39" not in here.text
            await here.press("w")
            await here.shows("word0 ", "word20", "word39", "the next line")
            await here.press("w")
            await here.hides("word39")

    asyncio.run(main())


def test_line_panel_keeps_the_spaces_of_a_line() -> None:
    async def main() -> None:
        async with console() as here:
            await open_log(here, "crasher")
            here.client.logs["000000000077b1e9/crasher"].put_nowait({"at_ms": None, "line": "one  two"})
            await here.until(lambda: here.text.count("one  two") == 2, "the table and the panel")

    asyncio.run(main())


def test_previous_run_is_found_by_its_end_event() -> None:
    async def main() -> None:
        async with console() as here:
            node = "alpha.broker.77b1e9"
            here.client.own_events = [
                event("daemon.crashed", node, at_s, daemon=daemon, reason=why)
                for at_s, daemon, why in (
                    (-50, "crasher", "exit status 3"),
                    (-30, "crasher", "exit status 4"),
                    (-25, "web", "5"),
                )
            ]
            await here.press("4", "/", "=name:crasher", "enter")
            await here.shows("Services 1 of 11")
            await here.press("l")
            await here.shows("8 lines", "-- crashed: exit status 3 --", "-- crashed: exit status 4 --")
            table = here.app.navigator.views["logs"].table
            await here.press("<")
            await here.until(lambda: "status 4" in table.current.text, "the end of the last run")
            await here.press("<")
            await here.until(lambda: "status 3" in table.current.text, "the end of the one before")
            await here.press("<")
            await here.shows("no earlier run of alpha.broker.77b1e9/crasher")

    asyncio.run(main())


def test_whole_log_is_saved_without_colours(tmp_path: Path) -> None:
    async def main() -> None:
        async with console(export_dir=tmp_path) as here:
            await open_log(here, "crasher")
            await here.press("/", "=listening", "enter", "e", "a")
            saved = tmp_path / "quarterdeck-logs.log"
            await here.until(lambda: saved.exists() and saved.read_text().count("\n") == 7, "the file")
            assert "ERROR connection reset by peer\n" in saved.read_text()

    asyncio.run(main())


def find(view, text):
    view.do_search()
    posted(view.ctx, OpenPrompt)[-1].prompt.done(text)


@in_bare_app
async def test_search_and_movement_keys_cross_between_the_backlog_and_the_disk():
    ctx = FakeContext()
    ctx.client.long_logs["app"] = [(WALL_MS - 9000 + number, f"line {number}.") for number in range(1200)]
    view = open_view("logs from:nas/app", ctx)
    await rendered(view)
    await tick(view.tick)
    assert view.has_older_lines
    steps = [
        (lambda: find(view, "LINE 7."), 7),
        (lambda: view.move("last"), 1199),
        (lambda: view.jump(WALL_MS - 8990), 10),
        (lambda: view.move("first"), 0),
        (view.do_follow, 1199),
    ]
    for step, number in steps:
        await tick(step)
        assert (view.table.current.text, view.follow) == (f"line {number}.", number == 1199)


@in_bare_app
async def test_search_without_lines_finds_nothing():
    view = open_view("logs")
    find(view, "error")
    assert "not found" in view.ctx.status
