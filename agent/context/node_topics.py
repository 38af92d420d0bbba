"""News of one node that concerns several of its parts. Each part subscribes to what it needs, after all are made."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Literal

from discovery.topic import Topic

if TYPE_CHECKING:
    from agent.chain.admin.admin_state import AdminState
    from agent.spec.spec_file import FleetSpec
    from discovery.errors import Refused
    from discovery.member import Addr
    from discovery.swim.effects import Effect


class NodeTopics:
    """Topics of one node. `agent.node.subscriptions` says who hears of which."""

    def __init__(self) -> None:
        self.gossip_effect: Topic[[Effect]] = Topic()
        """Effects of gossip: a member joined, changed or was evicted, a push/pull is due, …"""
        self.incompatible_peer: Topic[[Addr, int, int]] = Topic()
        """Datagrams in another wire version: address, its version, this node's."""
        self.synced: Topic[[]] = Topic()
        """Gossip has got a full member list from another member for the first time."""
        self.members_changed: Topic[[]] = Topic()
        """Another member of the mesh came, changed or went."""
        self.own_record_changed: Topic[[]] = Topic()
        """This node published another member record of its own."""
        self.addrs_changed: Topic[[list[Addr]]] = Topic()
        """Addresses at which other hosts reach this node changed."""
        self.alone: Topic[[str]] = Topic()
        """Nobody answered who could be a member; with the reason. It may come after a member was found."""
        self.lan_addrs_found: Topic[[list[Addr]]] = Topic()
        """Nodes were found on this LAN, of whatever mesh."""
        self.admin_state_changed: Topic[[AdminState]] = Topic()
        """Records of the admin chain were folded; there may be nothing new in the state."""
        self.secrets_changed: Topic[[]] = Topic()
        """Other secrets or contacts are in force, or a value of one has arrived."""
        self.spec_accepted: Topic[[FleetSpec]] = Topic()
        """Another fleet spec is in force."""
        self.replica_counts_changed: Topic[[Mapping[tuple[Literal["chain", "artifact"], str], int]]] = Topic()
        """The spec wants another number of copies of artifacts or chains; with the number of each."""
        self.alert_records_changed: Topic[[]] = Topic()
        """The chain of alerts has other records."""
        self.job_records_changed: Topic[[]] = Topic()
        """The chain of jobs has other records."""
        self.view_changed: Topic[[Iterable[int]]] = Topic()
        """Rows or events that consoles show changed; with the ids of the nodes of other meshes among them."""
        self.write_refused: Topic[[Refused]] = Topic()
        """A record could not be made durable, for instance on a full disk."""
