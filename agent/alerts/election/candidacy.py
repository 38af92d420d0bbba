"""Publishes which alerts this node can send, and keeps track of the other nodes that can."""

import logging
import math
import time
from collections.abc import Collection, Container, Iterator
from itertools import chain

from agent.alerts.election.notifier_election import (
    BEHIND,
    STOPPED,
    WRONG_CLOCK,
    Candidate,
    Capabilities,
    rank_notifiers,
)
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.network.clock_skew import has_wrong_clock, was_set_back
from agent.system.clocks.steady_clock import steady_ms
from agent.system.runtime.shutdown import Shutdown
from discovery.gossip_pool import GossipPool
from discovery.lifecycle import State
from discovery.member import Member
from discovery.versions import HEAD_START_MS, runs_this_version

logger = logging.getLogger(__name__)


AGREE_S = 2.0
"""Seconds after a change of this node's capabilities in which the others may not have published theirs yet."""
STEP_BACK_EVERY_S = 300.0


class Candidacy:
    """This node's participation in the election of the node that sends alerts (the notifier).

    `start_ms` is the agent's start time. The agent that has been running the longest wins.
    """

    def __init__(self, pool: GossipPool, life: Shutdown, inventory: Inventory, start_ms: int) -> None:
        self._pool = pool
        self._life = life
        self._inventory = inventory
        self._start_ms = start_ms
        self._since_ms = start_ms - HEAD_START_MS
        self._started_s = time.monotonic()
        self.has_wrong_clock = was_set_back(start_ms)
        self._capabilities = Capabilities()
        self._able: Collection[str] = ()
        self._stored: Container[str] = ()
        self._is_behind = False
        self._published = b""
        self._published_s = self._stepped_back_s = -math.inf
        self._changed_members: set[int] | None = None
        self._candidates: dict[int, Candidate] = {}
        self._rankings: dict[str, list[int]] = {}
        """Notifier and standby node by capability. Cleared when any candidate changes."""
        self._rankings_key: tuple[object, ...] = ()

    def set_capabilities(self, capabilities: Capabilities) -> None:
        """Sets the groups of receivers (capabilities) that the active rules need to notify. Call `offer` next."""
        self._capabilities = capabilities
        self._able = ()
        self._read_all_members()

    def set_behind(self, is_behind: bool) -> bool:
        """Demotes this node in the election while it can't write records or has a wrong clock.

        Returns True on a change.
        """
        is_wrong = has_wrong_clock(self._pool.swim, self._start_ms, time.monotonic() - self._started_s)
        if (is_behind, is_wrong) == (self._is_behind, self.has_wrong_clock):
            return False
        self._is_behind = is_behind
        self.has_wrong_clock = is_wrong
        logger.debug("notifier election: disk unwritable: %s, clock wrong: %s", is_behind, is_wrong)
        if self._since_ms != STOPPED:  # the node that took over stays the sender
            self._since_ms = steady_ms() - HEAD_START_MS
        self._read_all_members()
        self._publish()
        return True

    def _read_all_members(self) -> None:
        self._candidates.clear()
        self._rankings.clear()
        if self._changed_members is None:
            self._changed_members = self._pool.swim.watch_changes()
        self._changed_members.update(self._pool.swim.members)
        self._read_members()

    def offer(self, able: Collection[str], stored: Container[str]) -> None:
        """Gossips which alerts this node can send, so that it can be elected to send them.

        `able` has the node's capabilities, each of which stands for the receivers of some rules. `stored` has the names
        of the contacts that are stored in the mesh.
        """
        self._able = able
        self._stored = stored
        self._publish()

    def update_members(self) -> bool:
        """Reads changed member records. Returns True if the election result may have changed."""
        changed = self._read_members()
        # A workstation offers only what no host can send, so its offer depends on the other members.
        if not self._pool.swim.local.record.is_host and self._publish():
            return True
        return changed

    def _read_members(self) -> bool:
        changed = False
        while self._changed_members:
            node = self._changed_members.pop()
            member = self._pool.swim.members.get(node)
            found = self._candidate(member) if member is not None else None
            changed = changed or found != self._candidates.get(node)
            if found is None:
                self._candidates.pop(node, None)
            else:
                self._candidates[node] = found
        if changed:
            self._rankings.clear()
        return changed

    def _candidate(self, member: Member) -> Candidate | None:
        if not member.present or member.record.state is State.UPDATING:
            return None
        if self._is_behind and member.record.is_host:
            return self._capabilities.presume(member.id, member.record.tells, self._stored)
        return self._capabilities.parse(member.id, member.record.kind, member.record.tells)

    def _publish(self) -> bool:
        """Gossips this node's rank and sending capabilities. Returns True if they have changed."""
        swim = self._pool.swim
        able = self._able
        on_host = swim.local.record.is_host
        if not on_host:
            able = self._capabilities.missing_on_hosts(able, self._offers_of_hosts(), self._stored)
        handicap = 0
        if self.has_wrong_clock:
            handicap = WRONG_CLOCK
        elif self._is_behind:
            handicap = BEHIND
        encoded = self._capabilities.pack(self._since_ms, able, is_host=on_host, handicap=handicap)
        if encoded == self._published:
            return False
        self._published = encoded
        self._published_s = time.monotonic()
        swim.update_self(time.monotonic(), tells=encoded)
        self._pool.flush()
        return True

    def _offers_of_hosts(self) -> Iterator[bytes]:
        living = (member.record for member in self._pool.swim.present.values())
        for record in chain(living, (entry.record for entry in self._inventory.away())):
            if record.is_host and not record.limit:
                yield record.tells

    @property
    def is_agreed(self) -> bool:
        """False briefly after this node's capabilities change, while several nodes may each seem to be elected."""
        return not self._pool.swim.present or time.monotonic() - self._published_s >= AGREE_S

    def _everybody(self) -> list[Candidate]:
        mine = None if self._life.stopping else self._candidate(self._pool.swim.local)
        return [*self._candidates.values(), *([] if mine is None else [mine])]

    def ranking(self, capability: str) -> list[int]:
        """Returns the ids of the node elected to notify a group of receivers (`capability`), and of its standby."""
        own_state = (self._published, self._life.stopping, self._pool.swim.local.record.state)
        if own_state != self._rankings_key:
            self._rankings_key = own_state
            self._rankings.clear()
        if capability not in self._rankings:
            self._rankings[capability] = rank_notifiers(capability, self._everybody())
        return self._rankings[capability]

    def count_able(self, capability: str) -> int:
        """Counts the nodes, other than consoles, that can notify the receivers that `capability` stands for."""
        return sum(capability in each.capabilities and not each.is_console for each in self._everybody())

    def step_back(self) -> bool:
        """Moves this node to the end of the notifier ranking, so that the standby node takes over sending.

        Returns False and does nothing if this node stepped back recently. Being elected again so soon means that the
        other nodes have failed to send too.
        """
        if time.monotonic() - self._stepped_back_s < STEP_BACK_EVERY_S:
            return False
        hosts = (member.record for member in self._pool.swim.present.values() if member.record.is_host)
        # During an upgrade, the only standby may be a host without the head start.
        self._since_ms = steady_ms() - (HEAD_START_MS if all(map(runs_this_version, hosts)) else 0)
        self._stepped_back_s = time.monotonic()
        return self._publish()

    def withdraw(self) -> None:
        """Leaves the election, because this agent is stopping."""
        self._since_ms = STOPPED
        self._publish()
