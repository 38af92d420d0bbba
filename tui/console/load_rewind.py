"""Loads the figures of an earlier moment when the user has stopped there: not while a key is held, and one question at
a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from agent.views.safe_text import clean
from discovery.errors import QuarterdeckError, Refused
from tui.model.past_loads import LoadQuery, PastLoads

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp

REST_S = 0.2
"""A moment has to be on screen for this long before its figures are asked for."""


class LoadRewind:
    """Fills `past_loads` for the moment on screen and calls `fresh` when an answer has come."""

    def __init__(self, app: QuarterdeckApp, past_loads: PastLoads, fresh: Callable[[], None]) -> None:
        self._app, self._past_loads, self._fresh = app, past_loads, fresh
        self._looked: tuple[float, str | None] | None = None
        self._task: asyncio.Task[None] | None = None

    def look(self, moment_ms: float | None, mesh: str | None) -> None:
        """Called with the moment that is on screen."""
        self._looked = None if moment_ms is None else (moment_ms, mesh)
        if self._question() is not None and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._run())

    def stop(self) -> None:
        """Stops asking."""
        if self._task is not None:
            self._task.cancel()

    def _question(self) -> LoadQuery | None:
        if self._looked is None or self._app.session.client is None:
            return None
        return self._past_loads.next_query(*self._looked, self._app.wall_ms())

    async def _run(self) -> None:
        while self._question() is not None:
            looked = self._looked
            await asyncio.sleep(REST_S)
            client = self._app.session.client
            if looked != self._looked or client is None or (question := self._question()) is None:
                continue
            await self._ask(client, question)
            self._fresh()

    async def _ask(self, client: Any, question: LoadQuery) -> None:
        now_ms = self._app.wall_ms()
        self._past_loads.query_sent(question, now_ms)
        try:
            self._past_loads.fold(
                question, await client.past(question.from_ms, question.to_ms, round(now_ms), question.mesh)
            )
        except Refused as why:
            self._past_loads.failed(question, why.sentence)
        except QuarterdeckError as why:
            self._past_loads.failed(question, str(why))
        except Exception as why:
            self._past_loads.failed(question, f"invalid answer: {clean(type(why).__name__)}")
