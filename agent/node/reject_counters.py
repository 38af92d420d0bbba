"""Counts the packets, logins and requests that a node has refused or dropped since it started."""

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
"""Gossip counters that don't indicate a problem, such as late acks and pauses of this process."""
ACCEPTED = frozenset({"accepted", "links", "visits"})
"""Listener counters that count accepted connections instead of refusals."""


class RejectCounters(msgspec.Struct, frozen=True):
    """Sums the refusal and drop counters of a node's components."""

    resources: NodeResources
    gossip: Gossip
    network: Network
    workload: Workload
    listener: Listener
    relay: Relay
    link_auth: LinkAuth

    def totals(self) -> Counter[str]:
        """Returns the number of refusals and drops in all components, by code."""
        pool = self.gossip.pool
        workload = self.workload
        log = self.resources.log
        totals: Counter[str] = Counter()
        journal = self.resources.context.journal
        for counters in (self.gossip.port.counters, pool.counters, pool.swim.counters, journal.counters):
            totals.update({code: count for code, count in counters.items() if code not in HARMLESS})
        totals.update(self.network.federation.counters())
        totals.update(self.relay.counters)
        connections = self.listener.counters - self.link_auth.routine_refusals
        totals.update({code: count for code, count in connections.items() if code not in ACCEPTED})
        ops = workload.ops.counters.items()
        totals.update({code: count for code, count in ops if code.startswith("refused")})
        totals.update(workload.access.invitations.counters)
        data = workload.data.counters().items()
        totals.update({code: count for code, count in data if "refused" in code or "damaged" in code})
        totals.update(workload.chains.counters())
        if log.dropped:
            totals["log_dropped"] = log.dropped
        return totals
