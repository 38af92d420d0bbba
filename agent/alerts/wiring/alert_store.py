"""Reads and writes the alert records of the replicated log, and keeps them in memory while the disk is slow or full."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable

import msgspec

from agent.alerts.records.alert_record import RECORD_KIND, Alert, KnownAlerts, merge_records, record_batches
from agent.chain.hlc import Position, parse_stamp
from agent.chain.replication.feed_server import ALERTS, Peer
from agent.process.event_log import wall_ms
from agent.process.tasks import Tasks
from agent.programs.node_chains import NodeChains
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.identity import node_id

logger = logging.getLogger(__name__)

COMMIT_WAIT_S = 0.5
"""Seconds to wait until another node has the record. The notification is sent even without that."""
WRITE_WAIT_S = 3.0
"""Seconds to wait for the whole write of a record, including this node's disk."""
CATCH_UP_S = 1.0
"""Timeout for fetching the latest records from other nodes."""
CATCH_UP_PEERS = 8


class AlertStore:
    """Keeps `known_alerts` in sync with the alerts chain. `on_refused` receives the alerts of each failed write."""

    def __init__(
        self,
        chains: NodeChains,
        known_alerts: KnownAlerts,
        tasks: Tasks,
        on_refused: Callable[[list[Alert], Refused], None],
    ) -> None:
        self._chains = chains
        self._known_alerts = known_alerts
        self._tasks = tasks
        self._on_refused = on_refused
        self._unwritten: set[str] = set()
        """Ids of the alerts whose latest change couldn't be written to disk."""
        self._read_ids = BoundedDict[bytes, int]()
        """Id of the last record read, by the node that wrote it."""
        self._committing = asyncio.Lock()
        self._overdue_writes: set[asyncio.Task[None]] = set()

    def read_chain(self) -> None:
        """Applies new alert records of the chain to the known alerts."""
        store = self._chains.store
        for feed in store.feeds(ALERTS):
            after = self._read_ids.get(feed.writer, 0)
            if after >= feed.head.id:
                continue
            for stored in store.records(ALERTS, feed.writer, after):
                if stored.record.kind == RECORD_KIND and stored.record.body:
                    try:
                        stamp = parse_stamp(stored.record.body.get("hlc"))
                    except RemoteError:
                        logger.debug("skipping an alert record with an invalid timestamp")
                        continue
                    self._known_alerts.apply(
                        Position(*stamp, node_id(feed.writer), stored.record.id), stored.record.body
                    )
            self._read_ids[feed.writer] = feed.head.id
        self._known_alerts.prune(wall_ms())

    async def commit(self, alerts: Iterable[Alert]) -> None:
        """Writes alert records to the replicated log.

        A slow disk delays the notifications by WRITE_WAIT_S at most; the records are in memory meanwhile.
        """
        changed = list(alerts)
        if not changed:
            return
        if self._overdue_writes:
            self._unwritten.update(alert.id for alert in changed)
        else:
            writing = self._tasks.spawn(self._write_records(changed))
            await asyncio.wait([writing], timeout=WRITE_WAIT_S)
            if writing.done():
                writing.result()  # raises the error of a bug
                return
            logger.debug("the disk is slow: continuing with %d alert records in memory", len(changed))
            self._overdue_writes.add(writing)
            writing.add_done_callback(self._end_overdue_write)
        for alert in changed:
            self._keep_in_memory(alert)

    def _end_overdue_write(self, writing: asyncio.Task[None]) -> None:
        self._overdue_writes.discard(writing)
        if not writing.cancelled():
            self._tasks.spawn(self.retry_writes())

    def _keep_in_memory(self, alert: Alert) -> None:
        self._known_alerts.put(merge_records(alert, self._known_alerts.alerts.get(alert.id, alert)))

    async def _write_records(self, changed: list[Alert]) -> None:
        async with self._committing:
            for batch in record_batches(changed):
                known = self._known_alerts.alerts
                merged = [merge_records(alert, known.get(alert.id, alert)) for alert in batch]
                body = {"alerts": [msgspec.to_builtins(alert) for alert in merged]}
                try:
                    await self._chains.replicas.commit(ALERTS, RECORD_KIND, body, timeout_s=COMMIT_WAIT_S)
                except Refused as error:
                    self._on_refused(merged, error)
                self.read_chain()

    async def retry_writes(self) -> None:
        """Retries failed writes once the disk is writable, so that the next notifier doesn't repeat notifications."""
        if self._unwritten and ALERTS not in self._chains.store.unwritable:
            ids = self._unwritten
            self._unwritten = set()
            await self.commit(filter(None, map(self._known_alerts.alerts.get, ids)))

    def keep_for_retry(self, alert: Alert) -> None:
        """Keeps an alert in memory after a failed write, until `retry_writes` stores it."""
        self._keep_in_memory(alert)
        self._unwritten.add(alert.id)

    async def catch_up(self) -> None:
        """Fetches the latest alert records from other nodes, because the previous notifier's last writes may be
        missing here.
        """
        replicas = self._chains.replicas
        others = replicas.holders(ALERTS)[:CATCH_UP_PEERS]

        async def sync_from(member: Peer) -> None:
            with log_and_ignore(logger, "fetching alert records", QuarterdeckError):
                await replicas.sync(member, ALERTS)

        if others:
            syncs = [asyncio.ensure_future(sync_from(member)) for member in others]
            _, late = await asyncio.wait(syncs, timeout=CATCH_UP_S)
            for task in late:
                task.cancel()
        self.read_chain()
