"""Restores the latest snapshot of a daemon with `count = 1` before it starts, from whichever node has it.

The node waits while the daemon is still running elsewhere. If another node started a newer instance while this node was
unreachable, the local instance is stopped. If the daemon is still assigned here, it restarts from the newer snapshot.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from agent.storage.local_snapshots import LocalSnapshots
from agent.storage.snapshot_copies import SnapshotCopies
from agent.storage.snapshot_version import Wait, choose_snapshot
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_error
from discovery.errors import QuarterdeckError
from discovery.topic import Topic

logger = logging.getLogger(__name__)

FETCH_ATTEMPTS_MAX = 3
POLL_INTERVAL_S = 0.25
DISK_RETRY_S = 5.0


class Origin(NamedTuple):
    """The source node and age of the remote snapshot that a daemon was restored from."""

    node: str
    age_ms: int
    """Age of the snapshot when the daemon started."""


class SnapshotRestore:
    """Delays the start of this node's daemons until their newest snapshots have been fetched from other nodes."""

    def __init__(self, own: LocalSnapshots, copies: SnapshotCopies, name_of: Callable[[int], str]) -> None:
        self._local = own
        self._copies = copies
        self._name_of = name_of
        self._ready: set[str] = set()
        """Daemons that run here, or may start: their newest snapshot is in place."""
        self._searches: dict[str, asyncio.Task[None]] = {}
        self._hold_reasons = BoundedDict[str, str]()
        self._replaced = BoundedDict[str, str]()
        """Local daemons that have a newer instance elsewhere, each with the name of the node that reported it."""
        self.elsewhere: set[str] = set()
        """Daemons that wait because they still run on another node."""
        self.origins = BoundedDict[str, Origin]()
        self._tasks = Tasks("copies", PEER_ERRORS)
        self.holds_changed: Topic[[]] = Topic()
        """Published when the result of `hold_reasons` may have changed."""
        self.failed: Topic[[str, str]] = Topic()
        """Published with (daemon, reason) when a daemon starts without its newest snapshot."""
        copies.replaced.subscribe(self._on_replaced)

    def is_searching(self, name: str) -> bool:
        """Returns True while a daemon can't start because its newest snapshot is still being searched for."""
        return name in self._searches and name not in self._ready

    def hold_reasons(self, wanted: Iterable[str], running: Collection[str]) -> dict[str, str]:
        """Returns the daemons that may not run until their latest snapshot is restored, each with a status message.

        `wanted` names the daemons that are assigned to this node. Starts searching other nodes for the missing
        snapshots. This is also called after membership changes.
        """
        self._copies.check(running)
        wanted = self._local.moving.intersection(wanted)
        for name in self._searches.keys() - wanted:
            self._searches.pop(name).cancel()

        self.elsewhere &= wanted
        self._ready &= wanted.union(running)
        reasons = {}
        for name in wanted:
            if name in self._replaced:
                if name in running:
                    reasons[name] = f"was started elsewhere later, according to {self._replaced[name]}"
                    continue
                # The outdated instance has stopped. It needs the newer snapshot before it starts again.
                del self._replaced[name]
                self._ready.discard(name)
            if name in running or not self._copies.may_exist(name):
                self._ready.add(name)
            if name not in self._ready:
                if name not in self._searches:
                    self._hold_reasons[name] = "requesting its last snapshot"
                    self._searches[name] = self._tasks.spawn(self._search(name))
                reasons[name] = self._hold_reasons[name]
        return reasons

    async def _search(self, name: str) -> None:
        """Restores a daemon's newest snapshot from the mesh to the local disk, and then allows the daemon to start."""
        try:
            await self._restore_newest(name)
        except Exception as error:
            log_error(logger, "restoring a snapshot", error)
            self.failed.publish(
                name, f"starts from the snapshot on this host: {type(error).__name__}: {error}"
            )
        self._ready.add(name)
        self.elsewhere.discard(name)
        del self._searches[name]
        self.holds_changed.publish()

    async def _restore_newest(self, name: str) -> None:
        """Polls other nodes until the daemon runs nowhere else, then downloads its snapshot if theirs is newer."""
        started_at = time.monotonic()
        failures = 0
        while True:
            reports, unresponsive = await self._copies.collect_reports(name)
            choice = choose_snapshot(
                self._local.version(name), reports, unresponsive, time.monotonic() - started_at
            )
            if choice is None:
                return
            pause_s = POLL_INTERVAL_S
            if isinstance(choice, Wait):
                running_node = choice.runs_on
                if running_node is None:
                    self.elsewhere.discard(name)
                    self._set_hold_reason(name, f"no response from {self._name_of(unresponsive[0])}")
                else:
                    self.elsewhere.add(name)
                    self._set_hold_reason(
                        name, f"waiting for the instance on {self._name_of(running_node)} to stop"
                    )
            else:
                try:
                    version, data = await self._copies.fetch(choice.node, name)
                    await self._local.replace(name, version, data)
                    self.origins[name] = Origin(self._name_of(version.node), choice.age_ms)
                    return
                except QuarterdeckError as error:
                    logger.debug("daemon %s: fetching the snapshot failed: %s", name, type(error).__name__)
                    failures += 1
                    if failures == FETCH_ATTEMPTS_MAX:
                        raise
                except OSError as error:
                    self._set_hold_reason(
                        name, f"its snapshot can't be written: {error.strerror}; free some space on this host"
                    )
                    pause_s = DISK_RETRY_S
            await asyncio.sleep(pause_s)

    def _set_hold_reason(self, name: str, reason: str) -> None:
        if self._hold_reasons.get(name) != reason:
            self._hold_reasons[name] = reason
            self.holds_changed.publish()

    def _on_replaced(self, name: str, reported_by: int) -> None:
        """Marks a local daemon to be stopped, because a newer instance was started on another node."""
        if self._local.runs(name) and name not in self._replaced:
            logger.debug("daemon %s: superseded, according to %016x", name, reported_by)
            self._replaced[name] = self._name_of(reported_by)
            self.elsewhere.add(name)
            self.holds_changed.publish()

    def forget_origin(self, name: str) -> None:
        """Discards the record of which node supplied a daemon's snapshot, unless the daemon is still running."""
        if not self._local.runs(name):
            self.origins.pop(name, None)

    async def close(self) -> None:
        await self._tasks.close()
