"""Loads the recorded CPU, memory and disk use of all hosts for a moment in the past."""

from typing import NamedTuple

from discovery.errors import QuarterdeckError
from discovery.text import clean
from discovery.time_units import HOUR_MS
from tui.console.polls.cursor_poll import CursorPoll, Loaded
from tui.console.polls.fleet_poll import failure_text
from tui.model.fleet.past_loads import RECORD_MAX_AGE_MS, PastLoad, PastLoads
lazy from tui.client.client import Client

WINDOW_MS = HOUR_MS
RETRY_MS = 10_000
"""Time after which a failed or incomplete request is repeated."""


class Moment(NamedTuple):
    """A past time in one mesh, or in all meshes."""

    at_ms: float
    mesh: str | None

    @property
    def window_start_ms(self) -> int:
        return int(self.at_ms // WINDOW_MS) * WINDOW_MS


class PastLoadPoll(CursorPoll[Moment, PastLoads]):
    """Fetches the hosts' CPU, memory and disk use at a selected past time.

    Each request covers one hour, so that moving back and forth in time doesn't repeat requests.
    """

    refresh_s = 0.0  # `is_needed` decides
    retry_s = RETRY_MS / 1000
    cache_size = 8

    def key_of(self, moment: Moment) -> tuple[int, str | None]:
        return moment.window_start_ms, moment.mesh

    def is_needed(self) -> bool:
        loads = self.loaded.response
        if loads is None or self.loaded.error or self.selection is None:
            return True
        if loads.requested_ms < self.selection.at_ms:
            return True
        return bool(loads.silent) and self.ctx.wall_ms() - loads.requested_ms >= RETRY_MS

    async def fetch(self, client: Client, moment: Moment) -> PastLoads:
        now_ms = self.ctx.wall_ms()
        from_ms = moment.window_start_ms - RECORD_MAX_AGE_MS
        to_ms = moment.window_start_ms + WINDOW_MS
        return PastLoads.read(await client.past(from_ms, to_ms, round(now_ms), moment.mesh), now_ms)

    def error_text(self, error: Exception) -> str:
        if isinstance(error, QuarterdeckError):
            return clean(failure_text(error)) or "no response"
        return f"invalid response: {type(error).__name__}"

    def follow(self, moment_ms: float | None, mesh: str | None) -> None:
        """Selects a past time, or none. Call this after each cursor move, tick and update."""
        moment = None if moment_ms is None else Moment(moment_ms, mesh)
        if moment != self.selection:
            self._debouncer.restart_delay()  # a held key sends no request, even within one window
        self.select(moment)

    def at(self, moment_ms: float, mesh: str | None) -> tuple[dict[str, PastLoad], str]:
        """Returns (resource usage by node id, caption) for a past time. The caption says if data is loading or missing."""
        loaded = self._cache.get(self.key_of(Moment(moment_ms, mesh)), Loaded())
        if loaded.response is None:
            return {}, f"loads: {loaded.error or 'loading…'}"
        caption = f"loads: {loaded.error}" if loaded.error else loaded.response.status_text(moment_ms)
        return loaded.response.at(moment_ms), caption
