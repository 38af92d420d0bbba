"""Reads and writes the timers of pending alerts in the replicated log."""

import logging
from collections.abc import Iterator, Sequence
from itertools import batched

import msgspec

from agent.alerts.track.durable_timers import SavedTimer
from agent.alerts.wiring.alert_store import COMMIT_WAIT_S
from agent.chain.replication.feed_server import ALERTS
from agent.operations.node_chains import NodeChains
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)

RECORD_KIND = "timers"
TIMERS_PER_RECORD = 100


class TimerStore:
    """Stores timers on a best-effort basis: a timer that isn't saved starts again after a restart."""

    def __init__(self, chains: NodeChains) -> None:
        self._chains = chains

    def read(self) -> Iterator[SavedTimer]:
        """Yields every stored state of every timer."""
        for stored in self._chains.store.records(ALERTS, containing=RECORD_KIND.encode()):
            if stored.record.kind == RECORD_KIND and stored.record.body:
                with log_and_ignore(logger, "reading saved timers", msgspec.ValidationError):
                    yield from msgspec.convert(stored.record.body.get("timers"), list[SavedTimer])

    async def write(self, timers: Sequence[SavedTimer]) -> None:
        """Saves timers, unless the disk is full."""
        for batch in batched(timers, TIMERS_PER_RECORD):
            body = {"timers": msgspec.to_builtins(list(batch))}
            with log_and_ignore(logger, "saving timers", Refused):
                await self._chains.replicas.commit(ALERTS, RECORD_KIND, body, timeout_s=COMMIT_WAIT_S)
