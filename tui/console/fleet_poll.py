"""Asks the whole fleet a question again and again while a view shows the answer: one question at a time, never in the
background."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Protocol

from agent.core.views.safe_text import clean
from discovery.errors import QuarterdeckError, Refused

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp
    from tui.console.screens.base_view import ConsoleView

EVERY_S = 1.0
_EARLY_S = 0.1
"""A tick that comes this much early still asks."""


class Book(Protocol):
    """Stores the answers."""

    def fold(self, answer: Any, now: float) -> None: ...

    def failed(self, why: str) -> None: ...


class FleetPoll:
    """Keeps `book` up to date for `view`. Calls `ask(client)` for each question and `fresh` after each answer.

    Asks every `beats` times EVERY_S. `unknown` is the error for an agent that doesn't know the question.
    """

    def __init__(
        self, deck: QuarterdeckApp, view: ConsoleView, book: Book, ask: Callable[[Any], Awaitable[Any]],
        fresh: Callable[[], None], beats: int = 1, unknown: str = "",
    ) -> None:  # fmt: skip
        self._deck, self._view, self._book = deck, view, book
        self._ask, self._fresh = ask, fresh
        self.beats, self._unknown = beats, unknown
        self._asked_at = float("-inf")
        self._task: asyncio.Task[None] | None = None
        self._ignorant: Any = None
        """The client of an agent that doesn't know the question. It is asked again only on request."""

    def beat(self, now_please: bool = False) -> None:
        """Asks if it is time and the view is on screen."""
        deck = self._deck
        client, now = deck.session.client, deck.now()
        if client is None or deck.view_shown() is not self._view:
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
        deck, book = self._deck, self._book
        self._ignorant = None
        try:
            book.fold(await self._ask(client), deck.now())
        except Refused as why:
            old = why.code == "unknown_method"
            self._ignorant = client if old else None
            book.failed(f"{deck.session.agent} {self._unknown}" if old else why.sentence)
        except QuarterdeckError as why:
            book.failed(str(why))
        except Exception as why:
            # A broken answer is told over the rows; they stay.
            book.failed(clean(f"{type(why).__name__}: {why}"))
        self._fresh()
