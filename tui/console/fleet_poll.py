"""Asks the whole fleet a question again and again while a view shows the answer: one question at a time, never in the
background."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Protocol

from agent.core.views.safe_text import clean
from discovery.errors import QuarterdeckError, Refused
from discovery.levels import too_old

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp
    from tui.console.screens.base_view import ConsoleView

EVERY_S = 1.0
_EARLY_S = 0.1
"""A tick that comes this much early still asks."""


class PolledModel(Protocol):
    """Stores the answers."""

    def fold(self, answer: Any, now: float) -> None: ...

    def failed(self, why: str) -> None: ...


class FleetPoll:
    """Keeps `model` up to date for `view`. Calls `ask(client)` for each question and `fresh` after each answer.

    Asks every `beats` times EVERY_S.
    """

    def __init__(
        self, app: QuarterdeckApp, view: ConsoleView, model: PolledModel, ask: Callable[[Any], Awaitable[Any]],
        fresh: Callable[[], None], beats: int = 1,
    ) -> None:  # fmt: skip
        self._app, self._view, self._model = app, view, model
        self._ask, self._fresh = ask, fresh
        self.beats = beats
        self._asked_at = float("-inf")
        self._task: asyncio.Task[None] | None = None
        self._ignorant: Any = None
        """The client of an agent that doesn't know the question. It is asked again only on request."""

    def beat(self, now_please: bool = False) -> None:
        """Asks if it is time and the view is on screen."""
        app = self._app
        client, now = app.session.client, app.now()
        if client is None or app.view_shown() is not self._view:
            return
        if self._task is not None and not self._task.done():
            return
        if client is self._ignorant and not now_please:
            return
        if not now_please and now - self._asked_at < EVERY_S * self.beats - _EARLY_S:
            return
        self._asked_at = now
        self._task = asyncio.create_task(self._once(client))

    def stop(self) -> None:
        """Stops asking."""
        if self._task is not None:
            self._task.cancel()

    async def _once(self, client: Any) -> None:
        app, model = self._app, self._model
        self._ignorant = None
        try:
            model.fold(await self._ask(client), app.now())
        except Refused as why:
            old = why.code == "unknown_method"
            self._ignorant = client if old else None
            model.failed(too_old(app.session.agent) if old else why.sentence)
        except QuarterdeckError as why:
            model.failed(str(why))
        except Exception as why:
            # A broken answer is told over the rows; they stay.
            model.failed(clean(f"{type(why).__name__}: {why}"))
        self._fresh()
