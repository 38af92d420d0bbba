"""Gives the alert pipeline liveness information from gossip, and probes other nodes."""

import asyncio
import math
import time
from collections.abc import Collection
from itertools import count, islice

from agent.context.node_context import NodeContext
from agent.mesh.inventory.inventory import Inventory
from agent.system.platform.os_info import uptime_ms
from discovery.gossip_pool import GossipPool
from discovery.lifecycle import State

BOOT_S = 120.0
"""Seconds that a host may take from its boot to the start of its agent."""
PROBED_MAX = 16
PROBE_EVERY_S = 0.25
SSH_EVERY = 20
"""Every nth probe also goes over SSH, for networks that drop UDP."""


class GossipPeers:
    """Reports from gossip which nodes are present, and when each started and last responded. Implements `Peers`."""

    def __init__(self, pool: GossipPool, inventory: Inventory, me: NodeContext, started_s: float) -> None:
        """Initializes the peers. `started_s` is the monotonic time at which this process started."""
        self._me = me
        self._started_s = started_s
        self._pool = pool
        self._swim = pool.swim
        self._inventory = inventory

    def is_present(self, node_id: str) -> bool:
        node = int(node_id, 16) if node_id else 0
        return node == self._swim.local.id or node in self._swim.present

    def responded_at(self, node_id: str) -> float:
        member = self._swim.present.get(int(node_id, 16))
        if member is None:
            return math.inf if self.is_present(node_id) else -math.inf
        return member.heard_at

    def last_loss_at(self) -> float:
        members = self._swim.members.values()
        return max((member.since for member in members if member.state is State.DEAD), default=0.0)

    def started_ms(self, node_id: str) -> int | None:
        if int(node_id, 16) == self._me.id:
            return self._me.start_ms
        entry = self._inventory.entry(int(node_id, 16))
        return None if entry is None or entry.card is None else entry.card.start_ms

    def has_seen(self, node_id: str) -> bool:
        return self._inventory.has_seen(int(node_id, 16))

    def have_all_booted(self) -> bool:
        longest_ms = max([uptime_ms(), *self._inventory.uptimes_ms()])
        return longest_ms / 1000 < time.monotonic() - self._started_s + BOOT_S

    def ask_all(self, since: float) -> None:
        """Probes the present nodes that haven't responded after the monotonic time `since`."""
        self._swim.request_loads(time.monotonic(), since)
        self._pool.flush()

    async def find(self, node_ids: Collection[str], timeout_s: float = math.inf) -> bool:
        """Probes missing nodes until the timeout. Returns True as soon as any of the nodes responds."""
        until = time.monotonic() + timeout_s
        for turn in count():
            if any(map(self.is_present, node_ids)) or time.monotonic() >= until:
                break
            for node_id in islice(node_ids, PROBED_MAX):
                entry = self._inventory.entry(int(node_id, 16))
                if entry is not None:
                    self._swim.greet(entry.record, time.monotonic(), over_ssh=turn % SSH_EVERY == 0)
            self._pool.flush()
            await asyncio.sleep(PROBE_EVERY_S)
        return any(map(self.is_present, node_ids))
