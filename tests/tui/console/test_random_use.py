"""Seeded random keys, clicks, resizes and fleet changes. Nothing may crash, and read-only mode may send nothing."""

import asyncio
import gc
import random
import string
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
from textual import events
from textual.geometry import Size

from agent.views.registry import VIEWS
from discovery.errors import Refused, Unreachable
from tests.tui.console.console_fixture import NORMAL, TINY, WIDE, Console
from tests.tui.console.fake_nodes import delta
from tests.tui.console.sample_fleet import SampleClient
from tests.tui.console.snapshot import sample_console
from tui.cli.commands.interactive.console import GC_THRESHOLDS
from tui.console.controllers.global_actions import GlobalActions
from tui.console.keymap import Action

EXCLUDED_ACTIONS = {"quit", "pause", "spec", "copy", "copy_row", "export"}
"""These end the console, or reach outside it."""
FREQUENT_KEYS = ("down", "down", "up", "left", "right", "enter", "enter", "space", "escape", "end")
SIZES = (WIDE, WIDE, NORMAL, NORMAL, TINY, (40, 10), (41, 60), (200, 11), (100, 32), (250, 70))
COLUMN_TITLES_Y = 2
MARKUP = "[/bold][red 日本"


class RandomUser:
    def __init__(self, here: Console, client: SampleClient, seed: int) -> None:
        self.here = here
        self.client = client
        self.rng = random.Random(seed)
        self.original_lists = dict(client.lists)

    async def step(self) -> None:
        weights = {
            self.navigate: 30,
            self.run_action: 25,
            self.press_any_key: 8,
            self.open_view: 8,
            self.type_filter: 2,
            self.use_mouse: 12,
            self.resize: 3,
            self.change_host: 6,
            self.change_list: 4,
        }
        [step] = self.rng.choices(list(weights), list(weights.values()))
        await step()
        if self.rng.random() < 0.3:  # the other steps form bursts, which arrive before any layout
            await asyncio.sleep(0.02)
            assert self.here.text

    async def navigate(self) -> None:
        await self.here.press(self.rng.choice(FREQUENT_KEYS))

    async def run_action(self) -> None:
        app = self.here.app
        actions = [
            action
            for action in app.ctx.keymap.of(app.navigator.current.scope())
            if action.id not in EXCLUDED_ACTIONS and not action.id.startswith("view_")
        ]
        action = self.rng.choice(actions)
        await self.here.press(action.keys[0] if action.keys else f":{action.id}")

    async def press_any_key(self) -> None:
        await self.here.press(self.rng.choice(string.ascii_letters + string.digits + string.punctuation))

    async def open_view(self) -> None:
        names = self.rng.choice([sorted(VIEWS), ["fleet", "map", "services", "web-1", "web-3"]])
        self.here.app.overlays.close()
        await self.here.press(":", f"={self.rng.choice(names)}", "enter", *self.rng.choices(FREQUENT_KEYS))

    async def type_filter(self) -> None:
        await self.here.press("/", "=" + self.rng.choice(["web", "shop", "@edge", MARKUP]), "enter")

    async def use_mouse(self) -> None:
        app = self.here.app
        x = self.rng.randrange(app.size.width)
        y = self.rng.choice([COLUMN_TITLES_Y, self.rng.randrange(app.size.height)])
        click = [events.MouseMove, events.MouseDown, events.MouseUp]
        for event in self.rng.choice([click, click * 2, [events.MouseScrollDown], [events.MouseScrollUp]]):
            app.post_message(event(None, x, y, 0, 0, 1, False, False, False))

    async def resize(self) -> None:
        size = Size(*self.rng.choice(SIZES))
        self.here.app._driver._size = size
        self.here.app.post_message(events.Resize(size, size))

    async def change_host(self) -> None:
        row = self.rng.choice(list(self.client.nodes.values()))
        changes = [
            {},
            {"state": "dead"},
            {"state": "degraded", "reason": MARKUP},
            {"name": self.rng.choice([MARKUP, "web-1"])},
            dict.fromkeys(("cpu", "mem", "disk", "history", "capacity", "net_in_bytes_s")),
        ]
        if self.rng.random() < 0.25:
            self.client.put(delta(gone=[row["id"]]))
        else:
            self.client.put(delta([row | self.rng.choice(changes)]))

    async def change_list(self) -> None:
        name, rows = self.rng.choice(list(self.original_lists.items()))
        incomplete = [{key: value for key, value in row.items() if self.rng.random() < 0.8} for row in rows]
        renamed = [row | {"name": MARKUP, "reason": MARKUP} for row in rows]
        errors = [Unreachable(MARKUP), Refused("unknown_method", name)]
        self.client.lists[name] = self.rng.choice([rows, rows[1:], [], incomplete, renamed, *errors])
        self.here.app.navigator.reload_current()


async def use_randomly(seed: int, steps: int, export_dir: Path, *, read_only: bool) -> None:
    run_action = GlobalActions.run

    def run_unless_excluded(self: GlobalActions, action: Action) -> None:
        if action.id not in EXCLUDED_ACTIONS:
            run_action(self, action)

    task_errors: list[dict[str, object]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: task_errors.append(context))
    client = SampleClient()
    with (
        patch.object(GlobalActions, "run", run_unless_excluded),
        patch("tui.console.polls.debounce.DELAY_S", 0),
    ):
        async with sample_console(client=client, read_only=read_only, export_dir=export_dir) as here:
            user = RandomUser(here, client, seed)
            for _ in range(steps):
                await user.step()
            here.app.navigator.open("fleet")
            await here.pilot.pause()
            here.app.navigator.open("fleet")  # a queued click may have left it
            await here.until(lambda: not any(client.followed.values()), "the log streams to close")
            assert not task_errors
            if read_only:
                assert not client.ops
                assert here.app.ctx.command_run is None


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(8))
def test_random_use_crashes_nothing(seed: int, tmp_path: Path) -> None:
    asyncio.run(use_randomly(seed, 500, tmp_path, read_only=seed % 4 == 0))


@pytest.mark.soak
def test_memory_levels_off_under_random_use(tmp_path: Path) -> None:
    """Counts garbage too, with the console's own thresholds: closed dialogs wait for a full collection."""
    counts = []
    step = RandomUser.step

    async def step_and_count(user: RandomUser) -> None:
        await step(user)
        counts.append(sys.getallocatedblocks())

    thresholds = gc.get_threshold()
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        with patch.object(RandomUser, "step", step_and_count):
            asyncio.run(use_randomly(1, 6000, tmp_path, read_only=True))
    finally:
        gc.set_threshold(*thresholds)
    assert max(counts[4000:]) < 1.15 * max(counts[2000:4000])
