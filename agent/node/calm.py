"""Decides when a node does less, because nothing happens and nobody looks.

While it is calm, periodic work is rare (`agent.process.ticker`), the lease of a mesh without neighbours rests, and few
probes are sent. The kernel then watches the hosts of the sentinels, by a keepalive each second: that wakes neither agent.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

from agent.node.components import Parts
from agent.process import ticker
from discovery.levels import CALM, supports
from discovery.lifecycle import State
from discovery.links import Link
from discovery.member import Member
from discovery.nat import is_behind_nat

CALM_AFTER_S = 30.0
LOOK_EVERY_S = (5.0, 1.0, 1.5, 2.0)
"""Time between two looks, by the number of sentinels. As many hosts watch this one, and on average the first of them looks
half a second after its silence."""
WATCHED_AFTER_S = 2.0
"""Time for which a console has to be open. `qd status` opens the same stream for a moment."""
SILENT_S = 1.3
"""Time without a packet, beyond the round trip, after which a keepalive counts as unanswered."""


class Calm:
    """Follows the mesh, and switches the parts of one node between their two paces."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._swim = parts.gossip.swim
        self._changed = self._swim.watch_changes()
        self._own_record = self._swim.local.record
        self._is_mesh_busy = self._needs_probes = False
        self._calm_from_s = time.monotonic() + CALM_AFTER_S
        self._watched_links: dict[int, Link] = {}
        """The links on which the kernel sends keepalives, by the id of their sentinel."""

    async def run(self) -> None:
        try:
            while True:
                self._look(time.monotonic())
                await ticker.tick(LOOK_EVERY_S[min(len(self._swim.present), len(LOOK_EVERY_S) - 1)])
        finally:
            self._set_pace(False, time.monotonic())

    def _look(self, now: float) -> None:
        swim = self._swim
        self._announce_watchers(now)
        if self._changed or swim.local.record is not self._own_record:
            self._changed.clear()
            self._own_record = swim.local.record
            self._judge_members([swim.local, *swim.present.values()])
        silent = [node for node, link in self._watched_links.items() if self._is_silent(node, link)]
        for node in silent:
            swim.probe(node, now)
        if silent or self._is_mesh_busy or swim.awareness or self._parts.workload.jobs.is_at_work:
            self._calm_from_s = now + CALM_AFTER_S
        self._set_pace(now >= self._calm_from_s, now)

    def _announce_watchers(self, now: float) -> None:
        """Says in this node's record that a console is attached to it, so that the whole mesh keeps its fast pace."""
        is_watched = self._parts.api.methods.watchers.is_open_since(now - WATCHED_AFTER_S)
        record = self._swim.local.record
        if is_watched != record.watched and record.kind != "console" and not self._parts.base.life.stopping:
            self._swim.update_self(now, watched=is_watched)

    def _judge_members(self, members: Iterable[Member]) -> None:
        self._is_mesh_busy = self._needs_probes = False
        for member in members:
            record = member.record
            is_in_doubt = member.suspect_since is not None or member.state in (State.JOINING, State.UPDATING)
            self._is_mesh_busy |= is_in_doubt or record.watched or record.kind == "console"
            # An older version counts on the probes of others, and probes keep the way through a router open.
            self._needs_probes |= not supports(record, CALM) or is_behind_nat(member)

    def _is_silent(self, node: int, link: Link) -> bool:
        member = self._swim.present.get(node)
        return member is not None and link.silent_s() > SILENT_S + (member.rtt_s or 0.0)

    def _set_pace(self, is_calm: bool, now: float) -> None:
        network, swim = self._parts.network, self._swim
        ticker.set_idle(is_calm)
        network.federation.set_calm(is_calm and not self._needs_probes)
        may_rely_on_links = is_calm and not (self._needs_probes or swim.udp_unreachable or swim.slowness > 1)
        links = network.connections.sentinel_links() if may_rely_on_links else None
        if (links or {}) != self._watched_links:
            for link in self._watched_links.values():
                link.watch_host(False)
            self._watched_links = links or {}
            for link in self._watched_links.values():
                link.watch_host(True)
        swim.set_calm(bool(links), now)
        self._parts.gossip.pool.flush()
