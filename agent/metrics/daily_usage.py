"""Fetches and caches each host's CPU and memory usage of the last 24 hours, for the status page's plots."""

import asyncio
import logging
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from agent.protocol.api.history import HistoryQuery
from agent.rpc.history.load_history import LoadHistory
from agent.system.runtime.event_log import wall_ms
from agent.views.drawing.graph import read_shares
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.time_units import DAY_MS

logger = logging.getLogger(__name__)


STEPS = 96
HOSTS_MAX = 50
CACHE_S = 300.0
"""Cache lifetime of the plots. The page needs no login, and a refresh makes each host read a day of records."""
TIMEOUT_S = 2.0
"""Timeout for one host's history. A slower host has no plot until the cache expires."""


class DailyUsage(NamedTuple):
    """A host's usage over 24 hours, from 0 to 1 at equal intervals, oldest first. None marks a gap."""

    cpu: Sequence[float | None]
    memory: Sequence[float | None]


class DailyUsageCache:
    def __init__(self, history: LoadHistory) -> None:
        self._history = history
        self._days: dict[str, DailyUsage] = {}
        self._read_s = float("-inf")
        self._lock = asyncio.Lock()

    async def get(self, nodes: Sequence[str]) -> Mapping[str, DailyUsage]:
        """Returns the last day's usage by node id. The result is empty for more than HOSTS_MAX nodes."""
        async with self._lock:
            if time.monotonic() - self._read_s > CACHE_S:
                self._read_s = time.monotonic()
                self._days = {}
                await asyncio.gather(*map(self._read, nodes if len(nodes) <= HOSTS_MAX else ()))
        return self._days

    async def _read(self, node: str) -> None:
        now_ms = wall_ms()
        with log_and_ignore(logger, "reading a host's history", QuarterdeckError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                history = await self._history.find(HistoryQuery(node, now_ms - DAY_MS, now_ms, now_ms, STEPS))
            series = history["course"]
            self._days[node] = DailyUsage(
                read_shares(series.get("cpu"))[:STEPS], read_shares(series.get("mem"))[:STEPS]
            )
