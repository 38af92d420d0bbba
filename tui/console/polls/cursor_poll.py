"""Loads data about the row under the cursor, once the cursor has stopped moving."""

import logging
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from math import inf

from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_error
from discovery.errors import Refused
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.polls.debounce import Debouncer
from tui.console.polls.fleet_poll import TICK_JITTER_S, Poll
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)


@dataclass(frozen=True, eq=False)
class Loaded[Response]:
    """The latest response and error of a `CursorPoll` for one selected row."""

    response: Response | None = None
    """The last successful response. A later error doesn't remove it."""
    error: str = ""
    is_loading: bool = True
    """True until the first request has succeeded or failed."""
    next_request_at: float = -inf


class CursorPoll[Selection, Response]:
    """Fetches data about the row under the cursor into `loaded`, and calls `on_update` after each request.

    Only one request runs at a time. A subclass implements `key_of` and `fetch`. By default, the data isn't refreshed.
    """

    refresh_s = inf
    retry_s = inf
    cache_size = 0
    """Number of selections whose data is kept for when the cursor returns."""
    no_data_codes: tuple[str, ...] = ()
    """Codes of the refusals that only mean that there is no data, and so aren't errors."""

    def __init__(self, ctx: ConsoleContext, on_update: Callable[[], object]) -> None:
        self.ctx = ctx
        self.selection: Selection | None = None
        self.loaded: Loaded[Response] = Loaded()
        self._on_update = on_update
        self._cache = BoundedDict[Hashable, Loaded[Response]](self.cache_size)
        self._debouncer = Debouncer(self.beat)
        self._poll = Poll(ctx.now)

    def key_of(self, selection: Selection) -> Hashable:
        """Returns the cache key for the selected item's data, such as the row's id."""
        raise NotImplementedError

    async def fetch(self, client: Client, selection: Selection) -> Response:
        raise NotImplementedError

    def is_needed(self) -> bool:
        """Returns True if requests may be sent. A subclass overrides this to pause them."""
        return True

    def error_text(self, error: Exception) -> str:
        if isinstance(error, Refused) and error.code in self.no_data_codes:
            return ""
        return clean(str(error)) or type(error).__name__

    def select(self, selection: Selection | None, *, at_once: bool = False) -> None:
        """Sets the selected item, whose data is fetched once the cursor stops, or immediately with `at_once`.

        Call this after each cursor move and timer tick.
        """
        self.selection = selection
        key = None if selection is None else self.key_of(selection)
        if self._debouncer.select(key):
            self._poll.stop()
            self.loaded = self._cache.get(key, Loaded())
        if at_once:
            self._debouncer.skip_delay()
        self.beat()

    def stop(self) -> None:
        self.select(None)

    def beat(self) -> None:
        """Sends a request if one is due."""
        client = self.ctx.session.client
        if client is None or self.selection is None or not self._debouncer.is_settled:
            return
        if self.is_needed() and self.ctx.now() >= self.loaded.next_request_at - TICK_JITTER_S:
            self._poll.run(0.0, partial(self._request, client, self.selection))

    async def _request(self, client: Client, selection: Selection) -> None:
        key = self.key_of(selection)
        response = self.loaded.response
        error_text = ""
        try:
            response = await self.fetch(client, selection)
        except Exception as error:
            log_error(logger, f"the request of {type(self).__name__}", error)
            error_text = self.error_text(error)
        # Counted from the end of the request, so that a slow host gets a pause too.
        next_request_at = self.ctx.now() + (self.retry_s if error_text else self.refresh_s)
        self.loaded = Loaded(response, error_text, is_loading=False, next_request_at=next_request_at)
        self._cache[key] = self.loaded
        self._on_update()
