"""Tests the look that all views share: themes, ASCII mode, the header, and the states of a list."""

import asyncio
from types import SimpleNamespace

import pytest
from rich.color import Color, ColorSystem

from agent.protocol.lists.listing import PENDING, Listing
from agent.views.registry import VIEWS
from discovery.errors import Unreachable
from tests.tui.console.console_fixture import NORMAL, WIDE, Console
from tests.tui.console.sample_fleet import SampleClient
from tests.tui.console.snapshot import assert_snapshot, sample_console, screen_strips
from tui.console.screens.list_view import ListView
from tui.console.widgets import palettes, theme
from tui.console.widgets.line_filters import to_ascii


def colours_on_screen(here: Console) -> set[Color]:
    styles = {segment.style for strip in screen_strips(here) for segment in strip if segment.style}
    colours = {colour for style in styles for colour in (style.color, style.bgcolor)}
    return {colour for colour in colours if colour is not None and not colour.is_default}


async def wait_until_loaded(here: Console) -> None:
    view = here.app.navigator.current
    await here.until(lambda: view.size.height and "loading" not in here.text.lower(), f"{view.view} to load")


@pytest.mark.slow
@pytest.mark.parametrize("size", [NORMAL, WIDE])
def test_every_view_is_ascii_and_colourless_on_request(size: tuple[int, int]) -> None:
    async def main() -> None:
        async with sample_console(size, environment={"NO_COLOR": "1"}, glyphs="ascii") as here:

            async def check() -> None:
                await wait_until_loaded(here)
                assert here.text.isascii(), here.text
                assert "??" not in here.text, f"a symbol has no replacement\n{here.text}"
                assert not colours_on_screen(here), here.text

            for name in VIEWS:
                here.app.navigator.open(name)
                await check()
            await here.press("1", "down", "enter")
            await check()
            await here.press("?")
            await here.shows("Help")
            await check()

    asyncio.run(main())


def test_ascii_mode_keeps_letters_and_widths() -> None:
    assert to_ascii("╭─ größer 日本 → 🔥…") == "+- größer 日本 > ??~"


@pytest.mark.parametrize(
    ("wanted", "colour_system", "environment", "expected"),
    [
        ("auto", "truecolor", {}, "dark"),
        ("auto", "truecolor", {"COLORFGBG": "0;15"}, "light"),
        ("dark", "256", {"COLORFGBG": "0;15"}, "dark_256"),
        ("light", "256", {}, "light_256"),
        ("light", "standard", {}, "basic"),
        ("dark", "truecolor", {"NO_COLOR": "1"}, "plain"),
    ],
)
def test_theme_fits_the_terminal(
    monkeypatch: pytest.MonkeyPatch,
    wanted: str,
    colour_system: str,
    environment: dict[str, str],
    expected: str,
) -> None:
    monkeypatch.setattr(theme, "Console", lambda: SimpleNamespace(color_system=colour_system))
    for name in ("NO_COLOR", "COLORFGBG"):
        monkeypatch.setenv(name, environment.get(name, ""))
    assert theme.choose(wanted).name == expected


@pytest.mark.parametrize("look", [theme.DARK_256, theme.LIGHT_256], ids=lambda look: look.name)
def test_256_colour_palette_survives_the_conversion_from_rgb(look: theme.Theme) -> None:
    for name, colour in (palettes.FOREGROUNDS | palettes.BACKGROUNDS).items():
        sent = Color.parse((look.colours | look.grounds)[name]).downgrade(ColorSystem.EIGHT_BIT).number
        picked = getattr(colour, look.name)
        is_light_grey = picked > 246  # Rich rounds these to the next darker one
        assert sent == picked or (is_light_grey and sent == picked - 1), name


@pytest.mark.parametrize("width", [40, 80, 160])
def test_header_keeps_the_current_tab_alerts_and_read_only(width: int) -> None:
    async def main() -> None:
        async with sample_console((width, 24), read_only=True) as here:
            await here.press(":view_audit")
            parts = ("Alerts(3)", "Audit", "READ-ONLY")
            await here.until(lambda: all(part in here.text.splitlines()[0] for part in parts), "the header")

    asyncio.run(main())


def test_list_shows_error_partial_and_outdated_states() -> None:
    async def main() -> None:
        client = SampleClient()
        rows = client.lists["disks"]
        client.lists["disks"] = Unreachable("no route")
        async with sample_console(NORMAL, client) as here:
            await here.press("7")
            await here.shows("✕ no route")
            assert "no file systems" not in here.text
            view = here.app.navigator.current
            assert isinstance(view, ListView)
            view.poll.beat = lambda at_once=False: None

            view.poll.show_partial(Listing(rows[:1], more={PENDING: ["edge"]}))
            await here.shows("1 file system", "loading…", "waiting for mesh edge")
            assert "0s old" not in here.text
            view.poll.show_partial(Listing(rows))
            await here.shows("10 file systems", "0s old")
            view.model.failed("timeout")
            await here.shows("╰─ no response: timeout", "/srv")

    asyncio.run(main())


def test_row_that_was_requested_before_loading_is_selected() -> None:
    async def main() -> None:
        async with sample_console(NORMAL) as here:
            wanted = here.client.lists["alerts"][2]["id"]
            here.app.navigator.open("alerts")
            view = here.app.navigator.current
            view.reach(wanted)
            await here.until(lambda: view.cursor_id() == wanted, "the third alert")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("view", "size", "theme_name", "glyphs"),
    [
        ("alerts", WIDE, "dark", "unicode"),
        ("disks", WIDE, "dark", "unicode"),
        ("patches", WIDE, "light", "unicode"),
        ("disks", NORMAL, "basic", "ascii"),
    ],
)
def test_list_snapshot(view: str, size: tuple[int, int], theme_name: str, glyphs: str) -> None:
    async def main() -> None:
        async with sample_console(size, theme=theme_name, glyphs=glyphs) as here:
            here.app.navigator.open(view)
            await assert_snapshot(here, f"{view}-{size[0]}x{size[1]}-{theme_name}")

    asyncio.run(main())
