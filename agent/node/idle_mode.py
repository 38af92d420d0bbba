"""Puts a node into idle mode while the mesh is stable and no console is open, to save CPU time.

In idle mode, periodic work runs less often (`agent.system.runtime.ticker`), and pulses replace most gossip probes. If
there are no other meshes, the lease to publish this mesh isn't renewed either. While nothing happens on its host, an idle
node is also quiet: most polls sleep until there is activity.

Host failures are then detected by TCP keepalives to the few members that this node stays connected to, its sentinels.
The kernel sends one keepalive per second, without waking the agent at either end.
"""

import logging
import time
from collections.abc import Iterable
from math import inf

from agent.node.components import Components
from agent.node.node_activity import NodeActivity
from agent.system.runtime import ticker
from discovery.lifecycle import State
from discovery.links import Link
from discovery.member import Member
from discovery.nat import is_behind_nat

logger = logging.getLogger(__name__)

IDLE_AFTER_S = 30.0
QUIET_AFTER_S = 15.0
CHECK_INTERVALS_S = (5.0, 1.0, 5 / 3, 2.5)
"""Interval between checks for silent hosts, indexed by the number of other live members (the last is for 3 or more).

That many members also monitor each host. On average, the first of them checks about half a second after it falls silent.
Each interval divides 5 s, so that the checks share the wake-ups of other work.
"""
EARLY_PULSE_SHARE = 0.9
"""Share of that interval by which a pulse may be sent early, so that it shares the wake-up of a check."""
QUIET_CHECK_S = 4.5
"""Minimum time between two checks for activity on a quiet node."""
WATCHED_AFTER_S = 2.0
"""Time that a `watch` stream must be open to count as a console. `qd status` opens such a stream only briefly."""
SILENT_S = 1.2
"""Time without a packet, beyond the round trip, after which a keepalive counts as unanswered."""


class IdleMode:
    """Monitors the activity in the mesh, and switches the node's components between normal and idle mode."""

    def __init__(self, components: Components) -> None:
        self._components = components
        self._swim = components.gossip.swim
        self._changed_members = self._swim.watch_changes()
        self._own_record = self._swim.local.record
        self._is_mesh_busy = False
        self._needs_probes = False
        self._is_idle = False
        self._idle_from_s = time.monotonic() + IDLE_AFTER_S
        self._quiet_from_s = self._idle_from_s
        self._checked_at = -inf
        self._activity = NodeActivity(components)
        self._watched_links: dict[int, Link] = {}
        """The links on which the kernel sends keepalives, by the id of their sentinel."""

    async def run(self) -> None:
        try:
            with self._activity.watching_config():
                while True:
                    interval_s = CHECK_INTERVALS_S[min(len(self._swim.present), len(CHECK_INTERVALS_S) - 1)]
                    now = time.monotonic()
                    if self._needs_check(now):
                        next_check_s = CHECK_INTERVALS_S[0] if ticker.is_node_quiet() else interval_s
                        self._swim.advance_pulse(EARLY_PULSE_SHARE * next_check_s, now)
                        self._check(now)
                    await ticker.tick(interval_s)
        finally:
            self._set_mode(time.monotonic(), is_idle=False, is_quiet=False)

    def _needs_check(self, now: float) -> bool:
        """Returns True unless this node is quiet and its members are fine. Then one check per pulse is enough."""
        if not ticker.is_node_quiet() or self._changed_members or now >= self._checked_at + QUIET_CHECK_S:
            return True
        return any(self._is_silent(node, link) for node, link in self._watched_links.items())

    def _check(self, now: float) -> None:
        swim = self._swim
        self._checked_at = now
        self._announce_watchers(now)
        have_members_changed = bool(self._changed_members) or swim.local.record is not self._own_record
        if have_members_changed:
            self._changed_members.clear()
            self._own_record = swim.local.record
            self._evaluate_members([swim.local, *swim.present.values()])
        silent = [node for node, link in self._watched_links.items() if self._is_silent(node, link)]
        for node in silent:
            logger.debug("probing node %016x: its keepalives have stopped", node)
            swim.probe(node, now)
        if silent or self._is_mesh_busy or swim.awareness or self._components.workload.jobs.is_at_work:
            self._idle_from_s = now + IDLE_AFTER_S
        if self._activity.has_occurred() or have_members_changed:
            self._quiet_from_s = now + QUIET_AFTER_S
        is_idle = now >= self._idle_from_s
        self._set_mode(now, is_idle=is_idle, is_quiet=is_idle and now >= self._quiet_from_s)

    def _announce_watchers(self, now: float) -> None:
        """Sets the gossiped flag `watched` while a console is attached here, which keeps the mesh out of idle mode."""
        is_watched = self._components.api.handlers.watchers.is_open_since(now - WATCHED_AFTER_S)
        record = self._swim.local.record
        is_stopping = self._components.resources.shutdown.stopping
        if is_watched != record.watched and record.kind != "console" and not is_stopping:
            self._swim.update_self(now, watched=is_watched)

    def _evaluate_members(self, members: Iterable[Member]) -> None:
        """Determines whether any member prevents idle mode, and whether any still needs regular failure-detection probes."""
        self._is_mesh_busy = self._needs_probes = False
        for member in members:
            record = member.record
            is_unstable = member.suspect_since is not None or member.state in (State.JOINING, State.UPDATING)
            self._is_mesh_busy |= is_unstable or record.watched or record.kind == "console"
            # Probes keep NAT mappings open.
            self._needs_probes |= is_behind_nat(member)

    def _is_silent(self, node: int, link: Link) -> bool:
        member = self._swim.present.get(node)
        return member is not None and link.silent_s() > SILENT_S + (member.rtt_s or 0.0)

    def _set_mode(self, now: float, *, is_idle: bool, is_quiet: bool) -> None:
        """Switches periodic work, federation and failure detection into or out of idle mode.

        Gossip probes are reduced only if TCP keepalives can detect failed hosts instead. The keepalives are sent on
        the connections (links) that stay open to a few members, called sentinels.
        """
        if is_idle != self._is_idle:
            logger.debug("%s idle mode", "entering" if is_idle else "leaving")
            self._is_idle = is_idle
        network = self._components.network
        swim = self._swim
        ticker.set_idle(is_idle)
        ticker.set_quiet(is_quiet)
        swim.set_quiet(is_quiet, now)
        network.federation.set_idle(is_idle and not self._needs_probes)

        # Normal probing continues while a member depends on it, UDP fails, or slow responses have raised the timeouts.
        may_rely_on_links = is_idle and not (self._needs_probes or swim.udp_unreachable or swim.slowness > 1)
        keepalive_links: dict[int, Link] = {}
        if may_rely_on_links:
            # Stays empty unless every sentinel is connected.
            keepalive_links = network.connections.sentinel_links() or {}
        if keepalive_links != self._watched_links:
            # Turn keepalives off on the previous links, and on for the new ones.
            for link in self._watched_links.values():
                link.watch_host(False)
            self._watched_links = keepalive_links
            for link in self._watched_links.values():
                link.watch_host(True)
        swim.set_idle(bool(keepalive_links), now)
        self._components.gossip.pool.flush()
