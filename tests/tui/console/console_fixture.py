"""Runs the console in a test, on a screen in memory with a fake agent."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from typing import Any
from unittest.mock import patch

from textual._compositor import Compositor
from textual.css.model import RuleSet
from textual.css.stylesheet import Stylesheet
from textual.pilot import Pilot

from tests.tui.console.fake_client import FakeClient, send_done
from tests.tui.console.fake_nodes import first_frame
from tests.waiting import async_wait_until
from tui.console.app import QuarterdeckApp
from tui.console.options import ConsoleOptions
from tui.console.polls.activity_poll import ActivityPoll
from tui.console.polls.problem_poll import ProblemPoll

WIDE, NORMAL, TINY = (160, 45), (80, 24), (20, 5)
LIMIT_S = 60.0

_parse_rules = Stylesheet._parse_rules
_parsed_rules: dict[object, list[RuleSet]] = {}


def screen_text(app: QuarterdeckApp) -> str:
    """Returns the text on the screen."""
    strips = app.screen._compositor.render_strips()
    return "\n".join("".join(segment.text for segment in strip) for strip in strips)


def _skip_drawing(compositor: Compositor, **_: Any) -> None:
    """Skips the drawing of frames, which is a third of the work and has no effect in memory. `screen_text` draws the
    screen when a test reads it."""
    compositor._dirty_regions.clear()


def _parse_rules_once(stylesheet: Stylesheet, css: str, **options: Any) -> list[RuleSet]:
    """Shares parsed CSS between the consoles of all tests. Textual caches it only within one app."""
    key = (css, *options.items(), *stylesheet._variables.items())
    if key not in _parsed_rules:
        _parsed_rules[key] = _parse_rules(stylesheet, css, **options)
    return _parsed_rules[key]


@contextmanager
def fast_textual(drawn: bool = False) -> Iterator[None]:
    """Leaves out the work of Textual that a test doesn't need. With `drawn`, every frame is still drawn."""
    unseen = nullcontext() if drawn else patch.object(Compositor, "render_update", _skip_drawing)
    # Textual pauses until the process uses no processor time. The virtual clock advances only in that state anyway.
    idle = patch("textual._wait.process_time", float)
    shared_css = patch.object(Stylesheet, "_parse_rules", _parse_rules_once)
    with unseen, idle, shared_css:
        yield


class Console:
    """A running console with its fake client and Textual's pilot. `until` waits for a condition."""

    def __init__(self, app: QuarterdeckApp, client: FakeClient, pilot: Pilot[Any]) -> None:
        self.app, self.client, self.pilot = app, client, pilot

    @property
    def text(self) -> str:
        return screen_text(self.app)

    def line(self, part: str) -> str:
        """Returns the first line of the screen that contains `part`."""
        return next((line for line in self.text.splitlines() if part in line), "")

    def row(self, name: str) -> str:
        """Returns the line of a node in the table of nodes. Text above the table is ignored, because it may contain
        the name too."""
        return next((line for line in self.text.partition(" HOST ")[2].splitlines() if name in line), "")

    async def until(self, condition: Callable[[], object], what: str = "") -> None:
        """Waits until the condition is true. On a timeout it fails and prints the screen."""
        await async_wait_until(condition, lambda: f"{what}\n{self.text}", LIMIT_S, step_s=0.1)

    async def shows(self, *parts: str) -> None:
        """Waits until all these texts are on the screen and the layout is complete."""
        missing = list(parts)

        def all_seen() -> bool:
            text = self.text
            while missing and missing[0] in text:
                del missing[0]
            return not missing

        await self.until(all_seen, ", ".join(parts))
        await self.pilot.pause()

    async def hides(self, part: str) -> None:
        await self.until(lambda: part not in self.text, f"{part} to go")

    async def press(self, *keys: str) -> None:
        """Presses keys by their names. `=text` types the characters of the text, and `:text` enters a command."""
        for key in keys:
            if key.startswith(":") and key != ":":
                await self.press(":", f"={key[1:]}", "enter")
            elif key.startswith("="):
                for character in key[1:]:
                    self.app.press("space" if character == " " else character, character)
            else:
                self.app.press(key, key if len(key) == 1 else " " if key == "space" else None)
        await asyncio.sleep(0)


@asynccontextmanager
async def console(
    *frames: dict[str, Any],
    size: tuple[int, int] = NORMAL,
    send: Any = send_done,
    clients: list[Any] | None = None,
    settle: bool = True,
    lookout: bool = False,
    drawn: bool = False,
    **options: Any,
) -> AsyncIterator[Console]:
    """Starts a console with a fake agent that first sends `frames` (by default the example fleet).

    `clients`: the results of the connection attempts, one after the other; an exception is raised, and a function is
    awaited. `lookout`: the first screen also asks for daemons and failures.
    `drawn`: every frame is drawn, as for a terminal.
    """
    client = FakeClient(*(frames or (first_frame(),)))
    answers = [client] if clients is None else list(clients)

    async def connect() -> Any:
        answer = answers.pop(0) if len(answers) > 1 else answers[0]
        if isinstance(answer, Exception):
            raise answer
        if callable(answer):
            return await answer()
        return answer

    app = QuarterdeckApp(connect, send, ConsoleOptions(**options))
    quiet = nullcontext() if lookout else patch.object(ProblemPoll, "beat", lambda self: None)
    no_activity = nullcontext() if lookout else patch.object(ActivityPoll, "beat", lambda self: None)
    with quiet, no_activity, fast_textual(drawn):
        async with app.run_test(size=size) as pilot:
            here = Console(app, client, pilot)
            if settle:
                await here.until(
                    lambda: app.ctx.fleet.received is not None and app._paint_timer is None, "the first frame"
                )
            yield here
