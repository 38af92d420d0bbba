"""Repeats a request while its view is on screen, with one request in flight."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from enum import Enum, auto
from typing import Any, Protocol

from textual.widget import Widget

from agent.protocol.lists.listing import PENDING, Listing
from agent.views.tables.polled_rows import PolledRows, ReportedRow
from discovery.error_log import log_error
from discovery.errors import QuarterdeckError, Refused
from discovery.text import clean
from tui.console.context import ConsoleContext
lazy from tui.client.client import Client

log = logging.getLogger(__name__)

EVERY_S = 1.0
TICK_JITTER_S = 0.1
"""A tick that is this much too early still counts as due."""
LARGE_ROWS = 300
"""A list with more rows is read in batches, because key presses would have to wait for it."""
BATCH_ROWS = 50
BATCH_PAUSE_S = 0.001
"""More than zero, because a key press needs several turns of the event loop, and two other threads."""


class LoadState(Enum):
    """The loading state of polled data. During a periodic refresh, the previous state is kept."""

    LOADING = auto()
    PARTIAL = auto()
    """Some meshes have responded, and others are pending."""
    READY = auto()
    ERROR = auto()
    """The last request failed. The model keeps its earlier rows."""


class Poll:
    """Runs a task periodically, without overlap."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._started_at = float("-inf")
        self._task: asyncio.Task[None] | None = None

    def run(self, every_s: float, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        is_running = self._task is not None and not self._task.done()
        is_due = self.idle_s() >= every_s - TICK_JITTER_S
        if is_due and not is_running:
            self._started_at = self._now()
            self._task = asyncio.create_task(work())

    def idle_s(self) -> float:
        """Returns the time since the last task started."""
        return self._now() - self._started_at

    async def finished(self) -> None:
        if self._task is not None:
            await asyncio.wait([self._task])

    def stop(self) -> None:
        """Cancels the running task. The next one is due immediately."""
        if self._task is not None:
            self._task.cancel()
        self._task = None
        self._started_at = float("-inf")


def failure_text(error: Exception) -> str:
    """Returns the reason to show for a failed request."""
    if isinstance(error, Refused):
        return error.sentence
    if isinstance(error, QuarterdeckError):
        return str(error)
    return clean(f"{type(error).__name__}: {error}")


class PolledModel[Response_contra](Protocol):
    """The interface of a data model that `FleetPoll` updates: `fold` takes a response, and `failed` an error."""

    def fold(self, response: Response_contra, now: float, /) -> None: ...

    def failed(self, reason: str, /) -> None: ...


class FleetPoll[Response](Poll):
    """Periodically calls `fetch` while `view` is on screen, stores the response in `model`, and calls `on_update`.

    The interval is `beats * EVERY_S` seconds. `prepare` runs for each row of a large response, to fill caches that
    `on_update` reads.
    """

    def __init__(
        self,
        ctx: ConsoleContext,
        view: Widget,
        model: PolledModel[Response],
        fetch: Callable[[Client], Awaitable[Response]],
        on_update: Callable[[], None],
        beats: int = 1,
        prepare: Callable[[ReportedRow], object] = lambda row: None,
    ) -> None:
        super().__init__(ctx.now)
        self.ctx = ctx
        self._view = view
        self._model = model
        self._fetch = fetch
        self._on_update = on_update
        self.beats = beats
        self.state = LoadState.LOADING
        self.error = ""
        """Why the last request failed. Empty unless the state is ERROR."""
        self._prepare = prepare
        self._partial_task: asyncio.Task[None] | None = None

    def beat(self, at_once: bool = False) -> None:
        """Sends a request if one is due and the view is on screen. `at_once` ignores the interval."""
        client = self.ctx.session.client
        if client is None or not self._view.display:
            return
        self.run(0.0 if at_once else EVERY_S * self.beats, lambda: self._poll_once(client))

    def show_partial(self, response: Response) -> None:
        """Shows the rows received so far, while slower meshes are still pending."""
        self._cancel_partial()
        self._partial_task = asyncio.create_task(self._show_partial(response))

    def stop(self) -> None:
        self._cancel_partial()
        super().stop()

    def reset(self) -> None:
        """Stops and returns to LOADING. Call this when the model is cleared or the request changes."""
        self.stop()
        self._set_state(LoadState.LOADING)

    def _set_state(self, state: LoadState, error: str = "") -> None:
        self.state = state
        self.error = error

    def _cancel_partial(self) -> None:
        if self._partial_task is not None:
            self._partial_task.cancel()

    async def _show_partial(self, response: Response) -> None:
        try:
            await self._fold(response)
        except Exception:
            log.debug("invalid partial response; the complete one will report the error", exc_info=True)
            return
        if self.state is not LoadState.READY:
            self._set_state(LoadState.PARTIAL)
        self._on_update()

    async def _request(self, client: Client) -> Response:
        try:
            return await self._fetch(client)
        finally:
            self._cancel_partial()  # it would overwrite the result

    async def _fold(self, response: Response) -> None:
        model = self._model
        is_large = isinstance(response, Listing) and len(response.rows) > LARGE_ROWS
        if not is_large or not isinstance(model, PolledRows):
            model.fold(response, self.ctx.now())
            return
        for count, row in enumerate(model.fold_stepwise(response, self.ctx.now())):
            self._prepare(row)
            if count % BATCH_ROWS == 0:
                await asyncio.sleep(BATCH_PAUSE_S)

    async def _poll_once(self, client: Client) -> None:
        try:
            response = await self._request(client)
            await self._fold(response)
        except Exception as error:
            log_error(log, "polling a list", error)
            reason = failure_text(error)
            log.debug("poll for %s failed: %s", self._view.id, reason)
            self._set_state(LoadState.ERROR, clean(reason))
            self._model.failed(reason)
        else:
            has_pending_meshes = isinstance(response, Listing) and response.more.get(PENDING)
            self._set_state(LoadState.PARTIAL if has_pending_meshes else LoadState.READY)
        self._on_update()
