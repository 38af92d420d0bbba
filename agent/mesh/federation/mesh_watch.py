"""Monitors other meshes for outages: records their summaries in the `WatchTable`, and persists that table."""

import logging
import time
from collections.abc import Iterable
from math import inf

import msgspec

from agent.context.node_context import NodeContext
from agent.mesh.federation.host_report import EMPTY_REPORT
from agent.mesh.federation.watch_sync import WatchSync
from agent.mesh.federation.watch_table import MeshState, WatchedMesh, WatchTable
from agent.system.clocks.steady_clock import steady_ms
from discovery.directory import MeshEntry
from discovery.member import Addr, Member

logger = logging.getLogger(__name__)

FACT_PREFIX = "watched mesh "


class MeshWatch:
    """Updates, stores and replicates the table of other meshes that are monitored for outages.

    Only hosts store the table. A console or workstation receives it from the hosts.
    """

    def __init__(self, context: NodeContext, table: WatchTable, sync: WatchSync, *, is_host: bool) -> None:
        self._journal = context.journal
        self._is_host = is_host
        self.table = table
        self.sync = sync
        self.deadline = inf
        """Monotonic time at which `flush` must be called, even if nothing has arrived."""
        self.version = 0
        """Incremented whenever the table has a change that must be stored."""
        self._load()

    def _load(self) -> None:
        for key in self._journal.keys(FACT_PREFIX):
            try:
                entry = msgspec.json.decode(self._journal.get(key, ""), type=WatchedMesh)
            except msgspec.MsgspecError as error:
                logger.debug(
                    "%s is unreadable, and has to come from another member: %s", key, type(error).__name__
                )
                continue
            self.table.merge(entry, time.monotonic(), steady_ms())
        self.table.to_store.clear()

    def state(self, name: str) -> MeshState:
        return self.table.state(name, time.monotonic(), steady_ms())

    def addrs(self) -> list[Addr]:
        """Returns the last known addresses of the monitored meshes, except meshes that have no hosts left."""
        entries = self.table.entries.values()
        return [addr for entry in entries if entry.hosts.total for addr in entry.summary.addrs]

    def observe(self, listing: MeshEntry, source: Member | None, *, has_gateway: bool) -> None:
        """Records a mesh's new summary in the table. `source` is the member of this mesh that forwarded it, if any."""
        from_operator_machine = source is not None and not source.record.is_host
        if from_operator_machine and self._is_host and listing.mesh not in self.table.entries:
            # A laptop may reach meshes that no host can. They would all be down when it is closed.
            return
        from_gateway = source is not None and source.record.kind == "gateway"
        sighting = WatchedMesh(
            summary=listing.summary,
            hosts=listing.summary.hosts or EMPTY_REPORT,
            seen_ms=max(0, steady_ms() - round(listing.silent_s(time.monotonic()) * 1000)),
            via_gateway=has_gateway or from_gateway,
        )
        self.table.observe(sighting, listing.made_at)

    def flush(self) -> bool:
        """Marks the meshes that have stopped reporting, then saves the changed table entries and sends them to members.

        Returns True if any entry has changed.
        """
        table = self.table
        self.deadline = table.expire(time.monotonic())
        if not table.to_store:
            return False
        self.version += 1
        self._store(table.to_store)
        self.sync.announce(table.to_announce)
        table.to_store.clear()
        table.to_announce.clear()
        return True

    def _store(self, names: Iterable[str]) -> None:
        if not self._is_host:
            return
        for name in names:
            entry = self.table.entries.get(name)
            text = None if entry is None else msgspec.json.encode(entry).decode()
            self._journal.set(FACT_PREFIX + name, text)
        self._journal.start_commit()

    async def close(self) -> None:
        self._store(self.table.entries)  # for the exact times of the last sightings
        await self.sync.close()
