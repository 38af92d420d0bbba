"""Supplies the charts of the selected host."""

from __future__ import annotations  # noqa: TID251

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from agent.views.fleet.node_row import NodeRow
from tui.console.context import ConsoleContext
from tui.console.polls.cursor_poll import CursorPoll
from tui.model.charts.host_charts import DEFAULT_SPAN_MS, STEPS, HostCharts, current_values, host_charts
from tui.model.charts.metric_series import Series, stored_series
lazy from agent.protocol.api.history import LoadSeries
lazy from tui.client.client import Client

REFRESH_S = 60.0
"""Agents store one sample a minute."""
RETRY_S = 10.0


class _History(NamedTuple):
    all_metrics: LoadSeries
    charted: Series


class HistoryPoll(CursorPoll[NodeRow, _History]):
    """Fetches the selected host's stored metrics for the last `span_ms`, and charts them together with live samples."""

    refresh_s = REFRESH_S
    retry_s = RETRY_S
    cache_size = 16
    no_data_codes = ("not_held",)

    def __init__(self, ctx: ConsoleContext, on_update: Callable[[], object]) -> None:
        super().__init__(ctx, on_update)
        self.span_ms = DEFAULT_SPAN_MS
        self._charts = HostCharts()
        self._charts_inputs: object = None
        """The inputs from which `_charts` was built."""

    def key_of(self, row: NodeRow) -> tuple[str, int]:
        return row.id, self.span_ms

    async def fetch(self, client: Client, row: NodeRow) -> _History:
        now_ms = int(self.ctx.wall_ms())
        to_ms = now_ms
        if not row.present:
            # The time before a host went offline matters, however long ago that was.
            to_ms -= int(row.age_ms(self.ctx.now()) or 0)
        response = await client.history(row.id, to_ms - self.span_ms, to_ms, now_ms, STEPS)
        return _History(response["course"], stored_series(response["course"]))

    def follow(self, row: NodeRow | None) -> HostCharts:
        """Selects a host and returns its charts. Call this after each cursor move, tick and update."""
        self.select(row)
        if row is None:
            return HostCharts()

        ctx = self.ctx
        loaded = self.loaded
        ctx.live_samples.record(row, ctx.now(), ctx.wall_ms())
        is_live = row.present and not row.is_stale(ctx.now()) and not ctx.is_stale()
        titles = current_values(row, is_live=is_live)
        if loaded.is_loading and ctx.session.client is not None:
            return replace(titles, is_loading=True)

        live = ctx.live_samples.of(row.id)
        inputs = (loaded, titles, [samples[-1] for samples in live.values() if samples])
        if inputs != self._charts_inputs:
            stored = loaded.response.charted if loaded.response else {}
            charts = host_charts(row, stored, live, self.span_ms, ctx.wall_ms(), is_live=is_live)
            self._charts = replace(charts, error="not connected" if loaded.is_loading else loaded.error)
            self._charts_inputs = inputs
        return self._charts

    def history(self, node_id: str) -> LoadSeries | None:
        """Returns a node's cached metric history, including metrics that aren't charted, or None if not loaded."""
        loaded = self._cache.get((node_id, self.span_ms))
        return loaded.response.all_metrics if loaded and loaded.response else None
