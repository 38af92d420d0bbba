"""Supplies the charts of the service that is selected on the host page."""

from collections import deque
from collections.abc import Callable
from dataclasses import replace

from agent.protocol.api.history import SERVICE_HISTORY, ServiceHistory, ServiceHistoryQuery, ServiceHour
from tui.console.context import ConsoleContext
from tui.console.polls.cursor_poll import CursorPoll
from tui.console.polls.history_poll import REFRESH_S, RETRY_S
from tui.model.charts.host_charts import HostCharts
from tui.model.charts.metric_series import LIVE_SAMPLES_MAX
from tui.model.charts.service_charts import MAX_SPAN_MS, LiveUsage, service_charts
from tui.model.host_page.content import HostState
from tui.model.ops.service_ref import ServiceRef
lazy from tui.client.client import Client


class ServiceHistoryPoll(CursorPoll[ServiceRef, ServiceHistory]):
    """Fetches the selected service's hourly history, and charts it with its live usage."""

    refresh_s = REFRESH_S
    retry_s = RETRY_S
    no_data_codes = ("not_held", "unknown")

    def __init__(self, ctx: ConsoleContext, on_update: Callable[[], object]) -> None:
        super().__init__(ctx, on_update)
        self.span_ms = MAX_SPAN_MS
        self._live: dict[ServiceRef, deque[LiveUsage]] = {}
        self._live_received: float | None = None

    def key_of(self, service: ServiceRef) -> ServiceRef:
        return service

    async def fetch(self, client: Client, service: ServiceRef) -> ServiceHistory:
        now_ms = int(self.ctx.wall_ms())
        query = ServiceHistoryQuery(service.node, service.name, now_ms - MAX_SPAN_MS, now_ms, now_ms)
        return await client.ask(SERVICE_HISTORY, query)

    def record(self, host: HostState) -> None:
        """Records a live usage sample for each of the host's services, so that a service without history has a chart."""
        received = host.report.sources["services"].received
        if received == self._live_received or not host.row.present:
            return
        self._live_received = received
        at_ms = host.wall_ms - host.report.elapsed_ms("services", host.now)
        previous = self._live
        self._live = {}
        for service in host.services:
            reference = ServiceRef(host.row.id, service.op_name)
            samples = previous.get(reference) or deque(maxlen=LIVE_SAMPLES_MAX)
            if samples and at_ms < samples[-1].at_ms:
                samples.clear()  # the clock was set back
            cpu = service.fields.cpu
            mem_bytes = service.fields.mem_bytes
            if cpu is not None and mem_bytes is not None:
                samples.append(LiveUsage(at_ms, ServiceHour(cpu, cpu, mem_bytes, mem_bytes)))
            self._live[reference] = samples

    def follow(self, service: ServiceRef) -> HostCharts:
        """Selects a service and returns its charts. `service.node` must be an id. Call this after each move and tick."""
        self.select(service)
        is_connected = self.ctx.session.client is not None
        if self.loaded.is_loading and is_connected:
            return HostCharts(is_loading=True)
        live = self._live.get(service, ())
        charts = service_charts(self.loaded.response, live, self.span_ms, self.ctx.wall_ms())
        return replace(charts, error=self.loaded.error if is_connected else "not connected")
