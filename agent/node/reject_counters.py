"""Counters of what a node refused or dropped since its start, by code."""

from __future__ import annotations

from collections import Counter

import msgspec

from agent.mesh.network.relay import Relay
from agent.node.gossip import Gossip
from agent.node.link_auth import LinkAuth
from agent.node.network import Network
from agent.node.resources import NodeResources
from agent.node.workload import Workload
from discovery.links import Listener

HARMLESS = frozenset({"paused", "own_echo", "unasked_ack", "no_witness"})
"""Counters of gossip that are no sign of trouble: late answers, pauses of this process."""
ACCEPTED = frozenset({"accepted", "links", "visits"})


class RejectCounters(msgspec.Struct, frozen=True):
    """Parts of one node that refuse something."""

    base: NodeResources
    gossip: Gossip
    network: Network
    workload: Workload
    listener: Listener
    relay: Relay
    link_auth: LinkAuth

    def counted(self) -> Counter[str]:
        """Returns the counters of all parts together."""
        pool, workload, log = self.gossip.pool, self.workload, self.base.log
        found: Counter[str] = Counter()
        for counters in (
            self.gossip.port.counters,
            pool.counters,
            pool.swim.counters,
            self.base.context.journal.counters,
        ):
            found.update({code: n for code, n in counters.items() if code not in HARMLESS})
        found.update(self.network.federation.counters())
        found.update(self.relay.counters)
        connections = self.listener.counters - self.link_auth.routine_refusals
        found.update({code: n for code, n in connections.items() if code not in ACCEPTED})
        found.update({code: n for code, n in workload.ops.counters.items() if code.startswith("refused")})
        found.update(self.workload.access.invitations.counters)
        data = workload.data.counters().items()
        found.update({code: n for code, n in data if "refused" in code or "damaged" in code})
        found.update(workload.chains.counters())
        if log.dropped:
            found["log_dropped"] = log.dropped
        return found
