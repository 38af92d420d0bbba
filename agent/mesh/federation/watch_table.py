"""The table of monitored meshes, with the rules that decide when a mesh is down. Pure.

Each node has a copy of the table. Of two entries for one mesh, every node keeps the one with the higher
`WatchedMesh.rank`. That choice doesn't depend on the node's clock, so the copies converge.
"""

import logging
from collections.abc import Mapping
from enum import Enum
from math import inf
from typing import Annotated

import msgspec
from msgspec.structs import replace

from discovery.summary import HostReport, Summary

logger = logging.getLogger(__name__)

WATCHED_MAX = 1_000
SETTLE_S = 15.0
"""Time that a stored mesh gets to send a summary after this node starts listening, before it counts as silent."""
RENEWALS_PER_WRITE = 300
"""An unchanged entry is stored and replicated once per this many summaries: every ten minutes."""

type Natural = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class MeshState(Enum):
    UNWATCHED = "unwatched"
    FORGOTTEN = "forgotten"
    UP = "up"
    UNKNOWN = "unknown"
    """The mesh was up when last seen, and this node hasn't been listening long enough to detect an outage."""
    OFF = "off"
    """The mesh is silent, but within the downtime that it announced."""
    DOWN = "down"


class WatchedMesh(msgspec.Struct, frozen=True, kw_only=True):
    """The last known status and host counts of a monitored mesh. Stored in the journal and sent to members."""

    summary: Summary
    hosts: HostReport
    seen_ms: Natural
    via_gateway: bool = False
    """True if the monitoring mesh had a gateway when the summary arrived."""
    silent: bool = False
    """True once a node has found the mesh's next summary to be overdue."""
    forget_serial: Natural = 0
    """Serial number of the last `forget_mesh` op before this summary arrived. A later op invalidates the entry."""
    generation: Natural = 0
    """Incremented when the mesh's lease epochs restart, such as after all its hosts were reinstalled."""

    @property
    def name(self) -> str:
        return self.summary.mesh

    @property
    def rank(self) -> tuple[int, int, tuple[int, int], bool]:
        """The sort key that resolves conflicts between two entries for the same mesh. The higher rank wins."""
        return self.forget_serial, self.generation, self.summary.order, self.silent

    @property
    def status(self) -> tuple[object, ...]:
        """A comparison key that changes whenever the entry must be sent to other members immediately."""
        grace_s = self.hosts.grace_s
        hosts = (self.hosts.total, self.hosts.running > 0, grace_s is None, grace_s == 0)
        return self.forget_serial, self.generation, self.summary.epoch, self.silent, hosts

    @property
    def version(self) -> tuple[object, ...]:
        """A comparison key that changes whenever the entry must be written to disk."""
        return self.status, self.summary.renewal // RENEWALS_PER_WRITE

    def is_off_as_planned(self, now_ms: int) -> bool:
        grace_s = self.hosts.grace_s
        if grace_s is None:
            return True
        return grace_s > 0 and now_ms < self.seen_ms + grace_s * 1000


class WatchTable:
    """One node's table of monitored meshes. In all methods, `now` is monotonic seconds and `now_ms` is Unix time."""

    def __init__(self) -> None:
        self.entries: dict[str, WatchedMesh] = {}
        self.forgotten: Mapping[str, int] = {}
        self.to_store: set[str] = set()
        """Names whose entry has to be written or deleted. The caller empties this set."""
        self.to_announce: set[str] = set()
        """Names whose status this node has changed. The caller empties this set."""
        self._forgotten_at: dict[str, float] = {}
        self._up_until: dict[str, float] = {}
        self._silent_at: dict[str, float] = {}
        self._listening = False

    def state(self, name: str, now: float, now_ms: int) -> MeshState:
        entry = self.entries.get(name)
        if entry is None:
            return MeshState.FORGOTTEN if name in self.forgotten else MeshState.UNWATCHED
        if now < self._up_until.get(name, -inf):
            return MeshState.UP
        if entry.is_off_as_planned(now_ms):
            return MeshState.OFF
        return MeshState.DOWN if entry.silent else MeshState.UNKNOWN

    def observe(self, sighting: WatchedMesh, made_at: float) -> None:
        """Records a verified summary that this node has received. `made_at` is the monotonic time of its creation."""
        name = sighting.name
        stored = self.entries.get(name)
        if made_at <= self._forgotten_at.get(name, -inf):
            return  # The last summary of an undeployed mesh may still be in transit.
        if not _is_informative(sighting.hosts, stored) or not self._has_room_for(name):
            return
        valid_s = sighting.summary.ttl_ms / 1000 if sighting.hosts.running else 0.0
        self._up_until[name] = made_at + valid_s
        self._silent_at[name] = made_at + valid_s

        serial = self.forgotten.get(name, 0)
        generation = 0
        if stored is not None:
            serial = max(serial, stored.forget_serial)
            generation = stored.generation
            if sighting.summary.order <= stored.summary.order:
                is_same_period = abs(sighting.seen_ms - stored.seen_ms) <= stored.summary.ttl_ms
                if is_same_period:
                    return  # Another member was faster.
                generation += 1
        self._put(replace(sighting, forget_serial=serial, generation=generation), announce=True)

    def merge(self, entry: WatchedMesh, now: float, now_ms: int) -> None:
        """Merges an entry from disk or from another member, unless it is outdated or its mesh was forgotten."""
        name = entry.name
        stored = self.entries.get(name)
        if self._is_forgotten(entry) or not self._has_room_for(name):
            return
        if stored is not None and entry.rank <= stored.rank:
            return
        self._silent_at.setdefault(name, now + SETTLE_S)
        age_ms = now_ms - entry.seen_ms
        is_fresh = 0 <= age_ms < entry.summary.ttl_ms
        if is_fresh and entry.hosts.running and not entry.silent:
            self._up_until[name] = now + (entry.summary.ttl_ms - age_ms) / 1000
            self._silent_at[name] = max(self._silent_at[name], self._up_until[name])
        self._put(entry, announce=False)

    def set_forgotten(self, serials: Mapping[str, int], now: float) -> None:
        """Deletes the entries of the meshes that operators have removed with the `forget_mesh` operation.

        `serials` maps each such mesh's name to the serial number of its latest removal. An entry that was recorded
        after that removal is kept.
        """
        for name, serial in serials.items():
            if serial != self.forgotten.get(name):
                self._forgotten_at[name] = now
        self.forgotten = serials
        for name, entry in list(self.entries.items()):
            if self._is_forgotten(entry):
                logger.debug("mesh %s: forgotten", name)
                del self.entries[name]
                del self._silent_at[name]
                self._up_until.pop(name, None)
                self.to_announce.discard(name)
                self.to_store.add(name)

    def set_listening(self, listening: bool, now: float) -> None:
        """Sets whether this node currently receives summaries. Meshes are marked as silent only while it does."""
        if listening and not self._listening:
            for name in self.entries:
                self._silent_at[name] = now + SETTLE_S
        self._listening = listening

    def expire(self, now: float) -> float:
        """Marks the meshes whose summary is overdue as silent. Returns the time at which to call this method again."""
        deadline = inf
        if not self._listening:
            return deadline
        for name, entry in self.entries.items():
            if entry.silent:
                continue
            if now >= self._silent_at[name]:
                self._put(replace(entry, silent=True), announce=True)
            else:
                deadline = min(deadline, self._silent_at[name])
        return deadline

    def _is_forgotten(self, entry: WatchedMesh) -> bool:
        return entry.forget_serial < self.forgotten.get(entry.name, 0)

    def _has_room_for(self, name: str) -> bool:
        return name in self.entries or len(self.entries) < WATCHED_MAX

    def _put(self, entry: WatchedMesh, *, announce: bool) -> None:
        stored = self.entries.get(entry.name)
        self.entries[entry.name] = entry
        if stored is None or (stored.version, stored.via_gateway) != (entry.version, entry.via_gateway):
            self.to_store.add(entry.name)
        if announce and (stored is None or stored.status != entry.status):
            logger.debug("mesh %s: %s, silent: %s", entry.name, entry.hosts, entry.silent)
            self.to_announce.add(entry.name)


def _is_informative(report: HostReport, stored: WatchedMesh | None) -> bool:
    """Returns True if a mesh's new host report should replace `stored`, the entry recorded for that mesh.

    A report with running hosts always does. A report without any does so only if it shows how the last hosts of an
    already monitored mesh stopped.
    """
    if report.running:
        return True
    if stored is None:
        return False
    if report.by_host:
        return True
    # A console can outlive the hosts of its mesh. It may report a planned shutdown that it has just observed, but it
    # can't turn an outage in progress into planned downtime.
    return report.grace_s != 0 and not stored.silent
