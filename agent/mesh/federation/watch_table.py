"""The other meshes that were seen with hosts, and the rules that say when one is down. Pure.

Each node has a copy. Copies converge because the entry with the higher rank wins, and no rank depends on a clock.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from enum import Enum
from math import inf
from typing import Annotated

import msgspec
from msgspec.structs import replace

from discovery.summary import HostReport, Summary

_log = logging.getLogger(__name__)

WATCHED_MAX = 1_000
SETTLE_S = 15.0
"""Time that a remembered mesh has to appear after this node starts to listen for it."""
RENEWALS_PER_WRITE = 300
"""An unchanged entry is stored and replicated once per this many summaries: every ten minutes."""

Natural = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class MeshState(Enum):
    UNWATCHED = "unwatched"
    FORGOTTEN = "forgotten"
    UP = "up"
    UNKNOWN = "unknown"
    """Up when last heard of, and this node hasn't listened for long enough to know more."""
    OFF = "off"
    """Silent as planned."""
    DOWN = "down"


class WatchedMesh(msgspec.Struct, frozen=True, kw_only=True):
    """The last sighting of a mesh's hosts, as it is stored and sent."""

    summary: Summary
    hosts: HostReport
    seen_ms: Natural
    via_gateway: bool = False
    """True if the watching mesh had a gateway at the time."""
    silent: bool = False
    """True once a node has waited in vain for the next sighting."""
    forget_serial: Natural = 0
    """Serial number of the last `forget_mesh` before the sighting. A later op voids the entry."""
    generation: Natural = 0
    """Grows when the mesh's epochs start again, as after a reinstallation of all its hosts."""

    @property
    def name(self) -> str:
        return self.summary.mesh

    @property
    def rank(self) -> tuple[int, int, tuple[int, int], bool]:
        return self.forget_serial, self.generation, self.summary.order, self.silent

    @property
    def status(self) -> tuple[object, ...]:
        """The values whose change other members need at once."""
        grace_s = self.hosts.grace_s
        hosts = (self.hosts.total, self.hosts.running > 0, grace_s is None, grace_s == 0)
        return self.forget_serial, self.generation, self.summary.epoch, self.silent, hosts

    @property
    def version(self) -> tuple[object, ...]:
        """The values whose change is worth a write."""
        return self.status, self.summary.renewal // RENEWALS_PER_WRITE

    def is_off_as_planned(self, now_ms: int) -> bool:
        grace_s = self.hosts.grace_s
        if grace_s is None:
            return True
        return grace_s > 0 and now_ms < self.seen_ms + grace_s * 1000


class WatchTable:
    """One node's copy. `now` is monotonic seconds, and `now_ms` Unix time."""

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
        """Takes a valid summary that was created at `made_at`."""
        name = sighting.name
        known = self.entries.get(name)
        if made_at <= self._forgotten_at.get(name, -inf):
            return  # The last summary of an undeployed mesh may still be in transit.
        if not _is_evidence(sighting.hosts, known) or not self._has_room_for(name):
            return
        valid_s = sighting.summary.ttl_ms / 1000 if sighting.hosts.running else 0.0
        self._up_until[name] = made_at + valid_s
        self._silent_at[name] = made_at + valid_s

        serial = self.forgotten.get(name, 0)
        generation = 0
        if known is not None:
            serial = max(serial, known.forget_serial)
            generation = known.generation
            if sighting.summary.order <= known.summary.order:
                is_same_period = abs(sighting.seen_ms - known.seen_ms) <= known.summary.ttl_ms
                if is_same_period:
                    return  # Another member was faster.
                generation += 1
        self._put(replace(sighting, forget_serial=serial, generation=generation), announce=True)

    def merge(self, entry: WatchedMesh, now: float, now_ms: int) -> None:
        """Takes an entry from disk or from another member."""
        name = entry.name
        known = self.entries.get(name)
        if self._is_forgotten(entry) or not self._has_room_for(name):
            return
        if known is not None and entry.rank <= known.rank:
            return
        self._silent_at.setdefault(name, now + SETTLE_S)
        age_ms = now_ms - entry.seen_ms
        is_fresh = 0 <= age_ms < entry.summary.ttl_ms
        if is_fresh and entry.hosts.running and not entry.silent:
            self._up_until[name] = now + (entry.summary.ttl_ms - age_ms) / 1000
            self._silent_at[name] = max(self._silent_at[name], self._up_until[name])
        self._put(entry, announce=False)

    def note_shutdown(self, name: str, grace_s: int | None) -> None:
        """Records that the last hosts of a mesh said goodbye, where its version can't say so in a summary."""
        entry = self.entries[name]
        # The higher generation outranks the copies of members that saw only silence.
        hosts = replace(entry.hosts, running=0, grace_s=grace_s)
        self._put(replace(entry, hosts=hosts, generation=entry.generation + 1), announce=True)

    def set_forgotten(self, serials: Mapping[str, int], now: float) -> None:
        """Takes the `forget_mesh` ops of the admin chain, and deletes the entries that they void."""
        for name, serial in serials.items():
            if serial != self.forgotten.get(name):
                self._forgotten_at[name] = now
        self.forgotten = serials
        for name, entry in list(self.entries.items()):
            if self._is_forgotten(entry):
                _log.debug("mesh %s: forgotten", name)
                del self.entries[name]
                del self._silent_at[name]
                self._up_until.pop(name, None)
                self.to_announce.discard(name)
                self.to_store.add(name)

    def set_listening(self, listening: bool, now: float) -> None:
        """Sets whether this node receives summaries. Silence means nothing to a node that doesn't."""
        if listening and not self._listening:
            for name in self.entries:
                self._silent_at[name] = now + SETTLE_S
        self._listening = listening

    def expire(self, now: float) -> float:
        """Marks the meshes whose next sighting is overdue. Returns the time of the next call."""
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
        known = self.entries.get(entry.name)
        self.entries[entry.name] = entry
        if known is None or (known.version, known.via_gateway) != (entry.version, entry.via_gateway):
            self.to_store.add(entry.name)
        if announce and (known is None or known.status != entry.status):
            _log.debug("mesh %s: %s, silent: %s", entry.name, entry.hosts, entry.silent)
            self.to_announce.add(entry.name)


def _is_evidence(report: HostReport, known: WatchedMesh | None) -> bool:
    """Returns True if a report shows running hosts, or how the last ones stopped."""
    if report.running:
        return True
    if known is None:
        return False
    if report.by_host:
        return True
    # A console outlives the hosts of its mesh. It may report a shutdown that it has just witnessed, but nothing that it
    # says can excuse an outage that has already begun.
    return report.grace_s != 0 and not known.silent
