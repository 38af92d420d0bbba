"""Compares the console's screen with a text file in `snapshots/`. `make snapshots` rewrites those files.

A snapshot holds the screen's text, and then for each row the columns at which the style changes.
"""

import difflib
import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from rich.color import Color
from rich.style import Style
from textual.strip import Strip

from tests.tui.console.console_fixture import LIMIT_S, WIDE, Console, console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_nodes import WALL_MS
from tests.tui.console.sample_fleet import SampleClient
from tests.waiting import async_wait_until

SNAPSHOTS = Path(__file__).with_name("snapshots")
SETTLED_S = 2.5
"""A screen is recorded once it has been unchanged for this long, which includes two ticks."""
_ENVIRONMENT = {
    "TZ": "UTC",
    "TERM": "xterm-256color",
    "COLORTERM": "truecolor",
    "NO_COLOR": "",
    "COLORFGBG": "",
}


@contextmanager
def _fixed_environment(overrides: dict[str, str]) -> Iterator[None]:
    stopped_time = SimpleNamespace(monotonic=lambda: 1000.0, time=lambda: WALL_MS / 1000)
    try:
        with (
            patch.dict(os.environ, _ENVIRONMENT | overrides),
            patch("tui.console.clock.time", stopped_time),
            patch("tui.console.app.shows_unicode", return_value=True),
        ):
            time.tzset()
            yield
    finally:
        time.tzset()


@asynccontextmanager
async def sample_console(
    size: tuple[int, int] = WIDE,
    client: FakeClient | None = None,
    environment: dict[str, str] | None = None,
    **options: Any,
) -> AsyncIterator[Console]:
    """Starts a console on the sample fleet, with stopped clocks and in UTC."""
    starts_on_sample_fleet = client is None and "locator" not in options
    client = client or SampleClient()
    with _fixed_environment(environment or {}):
        async with console(size=size, clients=[client], lookout=True, **options) as here:
            here.client = client
            if starts_on_sample_fleet:
                # A view's key selects the first problem of that view, but only once Fleet has loaded the problems.
                fleet_view = here.app.navigator.current
                await here.until(lambda: fleet_view.problem_poll.is_complete, "the problems")
            yield here


def screen_strips(here: Console) -> list[Strip]:
    return here.app.screen._compositor.render_strips()


def _colour_name(colour: Color | None) -> str:
    if colour is None or colour.is_default:
        return "default"
    return f"ansi{colour.number}" if colour.triplet is None else colour.triplet.hex


def _style_changes(strip: Strip) -> str:
    """Returns entries such as `4:#ff7058+bold` for the foreground and `0:on#10141a` for the background."""
    changes = []
    current = {}
    x = 0
    for segment in strip:
        style = segment.style or Style()
        background = "on" + _colour_name(style.bgcolor)
        if style.reverse:
            background += "+reverse"
        layers = {"background": (x, background)}
        # The foreground of blanks is invisible, and depends on how the line was split into segments.
        if segment.text.strip():
            attributes = [name for name in ("bold", "dim", "italic", "underline") if getattr(style, name)]
            indent = len(segment.text) - len(segment.text.lstrip())
            layers["foreground"] = (x + indent, "+".join([_colour_name(style.color), *attributes]))
        for layer, (column, name) in layers.items():
            if segment.text and current.get(layer) != name:
                current[layer] = name
                changes.append(f"{column}:{name}")
        x += segment.cell_length
    return " ".join(changes)


def render_snapshot(here: Console) -> str:
    strips = screen_strips(here)
    text = [strip.text.rstrip() for strip in strips]
    styles = [f"{row:2} {_style_changes(strip)}" for row, strip in enumerate(strips, start=1)]
    return "\n".join([*text, "", "Styles by row and column:", *styles, ""])


async def settled_snapshot(here: Console, settled_s: float = SETTLED_S) -> str:
    """Returns the snapshot once the screen has stopped changing."""
    latest = ""
    changed_at = 0.0

    def has_settled() -> bool:
        nonlocal latest, changed_at
        current = render_snapshot(here)
        if current != latest:
            latest = current
            changed_at = time.monotonic()
        return time.monotonic() - changed_at >= settled_s

    await async_wait_until(has_settled, "the screen to stop changing", LIMIT_S, step_s=0.2)
    return latest


async def assert_snapshot(here: Console, name: str) -> None:
    """Waits until the screen equals the snapshot. Fails with a diff on timeout."""
    path = SNAPSHOTS / f"{name}.txt"
    if os.environ.get("QD_UPDATE_SNAPSHOTS"):
        SNAPSHOTS.mkdir(exist_ok=True)
        path.write_text(await settled_snapshot(here), encoding="utf-8")
        return
    assert path.exists(), f"{path} is missing; `make snapshots` records it"
    expected = path.read_text(encoding="utf-8")

    def difference() -> str:
        actual = render_snapshot(here)
        diff = difflib.unified_diff(
            expected.splitlines(), actual.splitlines(), path.name, "screen", lineterm="", n=0
        )
        return "\n".join(["the snapshot; if the change is intended, run `make snapshots`", *diff])

    await async_wait_until(lambda: render_snapshot(here) == expected, difference, LIMIT_S, step_s=0.2)
