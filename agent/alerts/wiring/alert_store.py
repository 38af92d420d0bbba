"""Reads and writes the alert records of the replicated log, and keeps them in memory while the disk is slow or full."""

import asyncio
import logging
from collections.abc import Callable, Container, Iterable

import msgspec

from agent.alerts.records.alert_record import RECORD_KIND, Alert, KnownAlerts, merge_records, record_batches
from agent.chain.hlc import Position, parse_stamp
from agent.chain.replication.feed_server import ALERTS, Peer
from agent.mesh.federation.fanout import Fanout, rows_of
from agent.operations.node_chains import NodeChains
from agent.protocol.api.alerts import OWN_ALERTS, OwnAlertsRequest
from agent.protocol.api.lists import Row
from agent.system.clocks.steady_clock import CLOCK, steady_ms
from agent.system.runtime.tasks import Tasks
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.identity import node_id
from discovery.member import Member
from discovery.versions import LEVEL

logger = logging.getLogger(__name__)

COMMIT_WAIT_S = 0.5
"""Seconds to wait until another node has the record. The notification is sent even without that."""
WRITE_WAIT_S = 3.0
"""Seconds to wait for the whole write of a record, including this node's disk."""
CATCH_UP_S = 1.0
"""Timeout for fetching the latest records from other nodes."""
CATCH_UP_PEERS = 8


class AlertStore:
    """Keeps `known_alerts` in sync with the replicated alert log. `on_refused` is called after each failed write."""

    def __init__(
        self,
        chains: NodeChains,
        known_alerts: KnownAlerts,
        fanout: Fanout,
        tasks: Tasks,
        on_refused: Callable[[Refused], None],
    ) -> None:
        self._chains = chains
        self._known_alerts = known_alerts
        self._fanout = fanout
        self._tasks = tasks
        self._on_refused = on_refused
        self._unwritten: set[str] = set()
        """Ids of the alerts whose latest change couldn't be written to disk."""
        self._read_ids = BoundedDict[bytes, int]()
        """Id of the last record read, by the node that wrote it."""
        self._committing = asyncio.Lock()
        self._overdue_writes: set[asyncio.Task[None]] = set()

    def read_chain(self) -> None:
        """Applies the new records of the replicated alert log to the alerts in memory."""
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
                    stamp = stamp._replace(wall_ms=CLOCK.from_system(stamp.wall_ms))
                    position = Position(*stamp, node_id(feed.writer), stored.record.id)
                    self._known_alerts.apply(position, stored.record.body)
            self._read_ids[feed.writer] = feed.head.id
        self._known_alerts.prune(steady_ms())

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
                body = {"alerts": [msgspec.to_builtins(alert) for alert in merged], "level": LEVEL}
                try:
                    await self._chains.replicas.commit(ALERTS, RECORD_KIND, body, timeout_s=COMMIT_WAIT_S)
                except Refused as error:
                    self._unwritten.update(alert.id for alert in merged)
                    for alert in merged:
                        self._keep_in_memory(alert)
                    self._on_refused(error)
                self.read_chain()

    async def retry_writes(self) -> None:
        """Retries failed writes once the disk is writable, so that the next notifier doesn't repeat notifications."""
        if self._unwritten and ALERTS not in self._chains.store.unwritable:
            ids = self._unwritten
            self._unwritten = set()
            await self.commit(filter(None, map(self._known_alerts.alerts.get, ids)))

    def records(self, *, only_unwritten: bool) -> list[Row]:
        """Returns the alerts in memory, for a node that takes over sending."""
        alerts = self._known_alerts.alerts.values()
        return [
            msgspec.to_builtins(each) for each in alerts if not only_unwritten or each.id in self._unwritten
        ]

    async def catch_up(self) -> None:
        """Fetches the latest alert records from other nodes. The previous notifier's last writes may be missing here."""
        replicas = self._chains.replicas
        others = replicas.holders(ALERTS)[:CATCH_UP_PEERS]

        async def sync_from(member: Peer) -> None:
            with log_and_ignore(logger, "fetching alert records", QuarterdeckError):
                await replicas.sync(member, ALERTS)

        if others:
            syncs = [asyncio.ensure_future(sync_from(member)) for member in others]
            syncs.append(asyncio.ensure_future(self._fetch_from_memory({member.id for member in others})))
            _, late = await asyncio.wait(syncs, timeout=CATCH_UP_S)
            for task in late:
                task.cancel()
        self.read_chain()

    async def _fetch_from_memory(self, node_ids: Container[int]) -> None:
        """Fetches alerts from the memory of other nodes, for when a full disk there or here prevents their replication.

        This node would otherwise fire the alerts again under new ids, and resolve only the duplicates.
        """
        request = OwnAlertsRequest(records="all" if ALERTS in self._chains.store.unwritable else "unwritten")

        async def fetch(member: Member) -> None:
            responses = await self._fanout.call_all([member], OWN_ALERTS, request, CATCH_UP_S)
            for _, response in responses.received:
                self._known_alerts.adopt(rows_of(response))

        # One call each, so that a node that doesn't respond can't hold back the others' alerts.
        await asyncio.gather(*(fetch(each) for each in self._fanout.live_members() if each.id in node_ids))
