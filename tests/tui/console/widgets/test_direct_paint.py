"""Tests that output written directly, without Textual, leaves the terminal as Textual would have drawn it."""

import asyncio
import random
import re
import time
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from rich.color import ColorSystem
from rich.style import Style
from textual._compositor import CompositorUpdate
from textual.app import App
from textual.strip import Strip

from agent.text.safe_text import char_width
from tests.tui.console.console_fixture import NORMAL, WIDE, Console, console
from tests.tui.console.fake_nodes import delta, event, first_frame, fleet
from tui.console.dialogs.base import TextDialog
from tui.console.widgets.direct_paint import Strokes

SEQUENCE = re.compile(r"\x1b\[([0-9;]*)([a-zA-Z])|([^\x1b]+)")
GROUND = re.compile(r"48;2;\d+;\d+;\d+")
BLANK, SECOND_HALF = (" ", ""), ""
KEYS = (
    *"1234567890",
    "down",
    "down",
    "up",
    "space",
    "escape",
    "escape",
    "enter",
    "?",
    "s",
    "c",
    "end",
    "home",
    "tab",
    "/",
    "x",
)


class CellTerminal:
    """A fake terminal that keeps the character and style of each cell. For a blank only the background counts. Like a
    real one it blanks a wide character of which one half is overwritten."""

    def __init__(self) -> None:
        self.cells: dict[tuple[int, int], tuple[str, str]] = {}

    def feed(self, text: str, x: int = 0, y: int = 0) -> None:
        look = ""
        for args, command, printed in SEQUENCE.findall(text):
            if command == "H":
                y, x = (int(n) - 1 for n in args.split(";"))
            elif command == "m":
                look = "" if args == "0" else args
            for sign in printed:
                if sign == "\n":
                    x, y = 0, y + 1
                    continue
                end = x + char_width(sign)
                if self.cells.get((x, y), BLANK)[0] == SECOND_HALF:
                    self._put(x - 1, y, " ", self.cells[x, y][1])
                if self.cells.get((end, y), BLANK)[0] == SECOND_HALF:
                    self._put(end, y, " ", self.cells[end, y][1])
                self._put(x, y, sign, look)
                if end == x + 2:
                    self._put(x + 1, y, SECOND_HALF, look)
                x = end

    def _put(self, x: int, y: int, sign: str, look: str) -> None:
        ground = GROUND.search(look)
        self.cells[x, y] = sign, look if sign != " " else ground[0] if ground else ""

    def differences(self, here: Console) -> dict[tuple[int, int], object]:
        """Returns (shown, wanted) for the first cells that Textual would draw differently now."""
        wanted = drawn_by_textual(here).cells
        wrong = [at for at, cell in wanted.items() if self.cells.get(at) != cell]
        return {at: (self.cells.get(at), wanted[at]) for at in wrong[:20]}


def drawn_by_textual(here: Console) -> CellTerminal:
    """Returns the screen as Textual draws it now."""
    found = CellTerminal()
    for y, strip in enumerate(here.app.screen._compositor.render_strips()):
        found.feed(strip.render(here.app.console), y=y)
    return found


def random_changes(rng: random.Random, rows: list[dict[str, Any]]) -> dict[str, Any]:
    changed = rng.sample(rows, rng.randrange(1, len(rows)))
    for each in changed:
        each |= {"cpu": rng.random(), "mem": rng.random(), "rtt_ms": rng.random() * 30}
        if rng.random() < 0.1:
            each["state"] = rng.choice(("alive", "degraded", "draining", "dead"))
    happened = [event("node.state", changed[0]["name"], 0, to="alive")] if rng.random() < 0.2 else []
    return delta(changed, events=happened)


@pytest.fixture(autouse=True)
def true_colour(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bypasses the escape codes that styles have cached in earlier tests, which may have had fewer colours."""

    def render_style(style: Style, text: str, color_system: ColorSystem) -> str:
        return f"\x1b[{Strip.render_ansi(style, ColorSystem.TRUECOLOR)}m{text}\x1b[0m"

    monkeypatch.setattr(Strip, "render_style", staticmethod(render_style))


@pytest.fixture
def next_moment(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Stops the console's clocks, so that no age changes between two drawings. Returns what sets them to the present."""
    clocks = SimpleNamespace()

    def advance() -> None:
        clocks.monotonic, clocks.time = partial(float, time.monotonic()), partial(float, time.time())

    advance()
    monkeypatch.setattr("tui.console.clock.time", clocks)
    return advance


@pytest.mark.parametrize(
    ("size", "steps"), [(NORMAL, 100), (WIDE, 25), pytest.param(WIDE, 100, marks=pytest.mark.soak)]
)
@pytest.mark.slow
def test_terminal_shows_what_textual_would_have_drawn(
    size: tuple[int, int], steps: int, rng: random.Random, next_moment: Callable[[], None]
) -> None:
    terminal, written = CellTerminal(), 0

    def displayed(app: App[Any], _screen: object, update: object) -> None:
        nonlocal written
        if isinstance(update, CompositorUpdate) and not app._batch_count:
            written += isinstance(update, Strokes)
            terminal.feed(update.render_segments(app.console))

    async def main() -> None:
        rows = fleet()
        for each, name in zip(rows, ("日本語のノードがここに", "alpha.größer.é", "n" * 60), strict=False):
            each["name"] = name
        async with console(first_frame(rows), size=size, drawn=True) as here:
            for step in range(steps):
                next_moment()
                if not written or rng.random() < 0.6:  # no key until numbers were written directly
                    here.client.put(random_changes(rng, rows))
                else:
                    await here.press(rng.choice(KEYS))
                await here.pilot.pause()
                here.app._tick()
                await here.pilot.pause()
                here.app.pen.flush()
                await here.until(lambda: not terminal.differences(here), f"step {step} is drawn")

    with patch.object(App, "_display", displayed):
        asyncio.run(main())
    assert written, "all was drawn by Textual"


@pytest.mark.usefixtures("next_moment")
@pytest.mark.slow
def test_wide_character_across_the_edge_of_a_panel_is_whole_again_when_that_shrinks() -> None:
    terminal = CellTerminal()

    def displayed(app: App[Any], _screen: object, update: object) -> None:
        if isinstance(update, CompositorUpdate) and not app._batch_count:
            terminal.feed(update.render_segments(app.console))

    def narrow_dialog(*lines: str) -> TextDialog:
        return TextDialog("", lambda cells: [[(line, "text")] for line in lines], width=50)

    async def main() -> None:
        rows = fleet()
        for number, each in enumerate(rows):
            each["name"] = f"日本語のノードがここに{number}"
        async with console(first_frame(rows), drawn=True) as here:
            await here.press("2")
            await here.shows("─ alpha 8 hosts")
            here.app.overlays.open(narrow_dialog(*["long"] * 20))
            await here.shows("long")
            here.app.overlays.open(narrow_dialog("short"))
            await here.shows("short")
            await here.until(lambda: not terminal.differences(here), "the terminal matches the screen")

    with patch.object(App, "_display", displayed):
        asyncio.run(main())
