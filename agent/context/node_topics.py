"""Publish/subscribe topics through which the components of a node notify each other."""

from collections.abc import Iterable, Mapping
from typing import Literal

from discovery.topic import Topic
lazy from agent.chain.admin.admin_state import AdminState
lazy from agent.spec.spec_file import FleetSpec
lazy from discovery.errors import Refused
lazy from discovery.member import Addr
lazy from discovery.swim.effects import Effect


class NodeTopics:
    """The publish/subscribe topics of one node. `agent.node.subscriptions` registers the subscribers."""

    def __init__(self) -> None:
        self.gossip_effect: Topic[[Effect]] = Topic()
        """Each output of the gossip protocol, such as a joined or evicted member, or a push/pull that is due."""
        self.incompatible_peer: Topic[[Addr, int, int]] = Topic()
        """A peer uses another wire version. Arguments: the peer's address, its version, and this node's version."""
        self.synced: Topic[[]] = Topic()
        """The node received its first full member list from a peer."""
        self.members_changed: Topic[[]] = Topic()
        """Another member of the mesh joined, changed or left."""
        self.own_record_changed: Topic[[]] = Topic()
        """This node published a new version of its member record."""
        self.addrs_changed: Topic[[list[Addr]]] = Topic()
        """This node's advertised addresses changed. The argument is the new list."""
        self.alone: Topic[[str]] = Topic()
        """No potential member responded; the argument is the reason. May be published after a member was found."""
        self.lan_addrs_found: Topic[[list[Addr]]] = Topic()
        """Nodes of any mesh were discovered on the LAN. The argument lists their addresses."""
        self.admin_state_changed: Topic[[AdminState]] = Topic()
        """Records of the admin chain were applied. The resulting state may be unchanged."""
        self.secrets_changed: Topic[[]] = Topic()
        """The secrets and contacts, or the members' rights to them, changed; or this node received a value."""
        self.spec_accepted: Topic[[FleetSpec]] = Topic()
        """A new fleet spec became active."""
        self.replica_counts_changed: Topic[[Mapping[tuple[Literal["chain", "artifact"], str], int]]] = Topic()
        """The desired replica counts changed. The argument maps each artifact and chain to its count."""
        self.alert_records_changed: Topic[[]] = Topic()
        """The replicated alert records changed."""
        self.job_records_changed: Topic[[]] = Topic()
        """The replicated job records changed."""
        self.view_changed: Topic[[Iterable[int]]] = Topic()
        """Data that consoles display changed. The argument has the ids of the affected nodes in other meshes."""
        self.write_refused: Topic[[Refused]] = Topic()
        """A record could not be made durable, for instance on a full disk."""
