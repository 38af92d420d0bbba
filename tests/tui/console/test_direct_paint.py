"""Tests that output written directly, without Textual, leaves the terminal as Textual would have drawn it."""

from __future__ import annotations

import asyncio
import random
import re
from typing import Any
from unittest.mock import patch

import pytest
from textual._compositor import CompositorUpdate
from textual.app import App

from agent.core.views.safe_text import char_width
from tests.tui.console.console_fixture import NORMAL, WIDE, Console, console
from tests.tui.console.fake_client import delta, event, first_frame, fleet
from tui.console.widgets.direct_paint import Strokes

SEQUENCE = re.compile(r"\x1b\[([0-9;]*)([a-zA-Z])|([^\x1b]+)")
GROUND = re.compile(r"48;2;\d+;\d+;\d+")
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
    """A fake terminal that keeps the character and style of each cell. For a blank only the background counts."""

    def __init__(self) -> None:
        self.cells: dict[tuple[int, int], tuple[str, str]] = {}

    def feed(self, text: str, x: int = 0, y: int = 0) -> None:
        look = ""
        for args, command, said in SEQUENCE.findall(text):
            if command == "H":
                y, x = (int(n) - 1 for n in args.split(";"))
            elif command == "m":
                look = "" if args == "0" else args
            for sign in said:
                if sign == "\n":
                    x, y = 0, y + 1
                    continue
                ground = GROUND.search(look)
                self.cells[x, y] = sign, look if sign != " " else ground[0] if ground else ""
                x += char_width(sign)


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


@pytest.mark.parametrize("size", [NORMAL, WIDE])
def test_terminal_shows_what_textual_would_have_drawn(size: tuple[int, int]) -> None:
    seed = random.randrange(10**6)
    rng, terminal, written = random.Random(seed), CellTerminal(), 0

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
            for step in range(100):
                if not written or rng.random() < 0.6:  # no key until numbers were written directly
                    here.client.put(random_changes(rng, rows))
                else:
                    await here.press(rng.choice(KEYS))
                await here.pilot.pause()
                here.app._tick()
                await here.pilot.pause()
                here.app.pen.flush()
                wanted = drawn_by_textual(here).cells
                wrong = {
                    at: (terminal.cells.get(at), cell)
                    for at, cell in wanted.items()
                    if terminal.cells.get(at) != cell
                }
                assert not wrong, f"seed {seed}, step {step}: {dict(list(wrong.items())[:20])}\n{here.text}"

    with patch.object(App, "_display", displayed):
        asyncio.run(main())
    assert written, f"seed {seed}: all was drawn by Textual"
