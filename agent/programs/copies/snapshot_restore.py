"""Start of a daemon with `count = 1` from its last snapshot, wherever that was saved.

Before a daemon starts on a node, that node asks for the newest snapshot, waits while the daemon still runs elsewhere, and
puts the snapshot in place. A daemon that other nodes have started again, because they did not see this one, is stopped
here. If it shall run here, it starts from the newer snapshot."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from agent.process.tasks import PEER_ERRORS, Tasks
from agent.programs.copies.local_snapshots import LocalSnapshots
from agent.programs.copies.snapshot_copies import SnapshotCopies
from agent.programs.copies.snapshot_version import Wait, choose_snapshot
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_error
from discovery.errors import QuarterdeckError
from discovery.topic import Topic

logger = logging.getLogger(__name__)

FETCH_TRIES = 3
ASK_AGAIN_S = 0.25
DISK_RETRY_S = 5.0


class Origin(NamedTuple):
    """The snapshot from which a running daemon was started, if that came from another host."""

    node: str
    age_ms: int
    """Its age at the start."""


class SnapshotRestore:
    """Holds the daemons of one node back until their newest snapshots are in place."""

    def __init__(self, own: LocalSnapshots, copies: SnapshotCopies, name_of: Callable[[int], str]) -> None:
        self._own = own
        self._copies = copies
        self._name_of = name_of
        self._ready: set[str] = set()
        """Daemons that run here, or may start: their newest snapshot is in place."""
        self._searches: dict[str, asyncio.Task[None]] = {}
        self._hold_reasons = BoundedDict[str, str]()
        self._replaced = BoundedDict[str, str]()
        """Daemons that run here although a later start is known, each with the name of the node that told so."""
        self.elsewhere: set[str] = set()
        """Daemons that wait because they still run on another node."""
        self.origins = BoundedDict[str, Origin]()
        self._tasks = Tasks("copies", PEER_ERRORS)
        self.holds_changed: Topic[[]] = Topic()
        """A daemon may start now, has to stop, or waits for another reason."""
        self.failed: Topic[[str, str]] = Topic()
        """A daemon starts without its newest snapshot; with its name and the reason."""
        copies.replaced.subscribe(self._replace)

    def is_searching(self, name: str) -> bool:
        """Returns True while a daemon waits for its last snapshot."""
        return name in self._searches and name not in self._ready

    def hold_reasons(self, wanted: Iterable[str], running: Collection[str]) -> dict[str, str]:
        """Returns the daemons that may not run here yet, each with the reason, and searches for their snapshots. `wanted`:
        those that shall run here. Called when members have changed, among others."""
        self._copies.check(running)
        wanted = self._own.moving.intersection(wanted)
        for name in self._searches.keys() - wanted:
            self._searches.pop(name).cancel()
        self.elsewhere &= wanted
        self._ready &= wanted.union(running)
        found = {}
        for name in wanted:
            if name in self._replaced:
                if name in running:
                    found[name] = f"was started elsewhere later, according to {self._replaced[name]}"
                    continue
                del self._replaced[name]
                self._ready.discard(name)
            if name in running or not self._copies.may_exist(name):
                self._ready.add(name)
            if name not in self._ready:
                if name not in self._searches:
                    self._hold_reasons[name] = "requesting its last snapshot"
                    self._searches[name] = self._tasks.spawn(self._search(name))
                found[name] = self._hold_reasons[name]
        return found

    async def _search(self, name: str) -> None:
        """Puts the newest snapshot of a daemon in place, then lets the daemon start."""
        try:
            await self._find(name)
        except Exception as error:
            log_error(logger, "restoring a snapshot", error)
            self.failed.publish(
                name, f"starts from the snapshot on this host: {type(error).__name__}: {error}"
            )
        self._ready.add(name)
        self.elsewhere.discard(name)
        del self._searches[name]
        self.holds_changed.publish()

    async def _find(self, name: str) -> None:
        began, tries = time.monotonic(), 0
        while True:
            reports, silent = await self._copies.ask_members(name)
            choice = choose_snapshot(self._own.version(name), reports, silent, time.monotonic() - began)
            if choice is None:
                return
            pause_s = ASK_AGAIN_S
            if isinstance(choice, Wait):
                asked = choice.runs_on
                if asked is None:
                    self.elsewhere.discard(name)
                    self._hold(name, f"no response from {self._name_of(silent[0])}")
                else:
                    self.elsewhere.add(name)
                    self._hold(name, f"waiting for the instance on {self._name_of(asked)} to stop")
            else:
                try:
                    version, data = await self._copies.fetch(choice.node, name)
                    await self._own.replace(name, version, data)
                    self.origins[name] = Origin(self._name_of(version.node), choice.age_ms)
                    return
                except QuarterdeckError:
                    tries += 1
                    if tries == FETCH_TRIES:
                        raise
                except OSError as error:
                    self._hold(
                        name, f"its snapshot can't be written: {error.strerror}; free some space on this host"
                    )
                    pause_s = DISK_RETRY_S
            await asyncio.sleep(pause_s)

    def _hold(self, name: str, reason: str) -> None:
        if self._hold_reasons.get(name) != reason:
            self._hold_reasons[name] = reason
            self.holds_changed.publish()

    def _replace(self, name: str, reported_by: int) -> None:
        """Ends a daemon here that was started again elsewhere."""
        if self._own.runs(name) and name not in self._replaced:
            self._replaced[name] = self._name_of(reported_by)
            self.elsewhere.add(name)
            self.holds_changed.publish()

    def forget_origin(self, name: str) -> None:
        """Forgets the snapshot from which a daemon was started, if the daemon has ended."""
        if not self._own.runs(name):
            self.origins.pop(name, None)

    async def close(self) -> None:
        """Stops searching."""
        await self._tasks.close()
