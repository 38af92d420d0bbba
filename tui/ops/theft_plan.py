"""Decides which keys `--stolen` revokes, and which nodes it removes. Pure.

What a node says about itself today can only get that node removed. Everything else follows from signed records, and from
the key that each node reported first.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from agent.chain.admin.access_state import AccessState
from agent.mesh.access.key_policy import has_admin
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.operators import OWN, ListedOperator, roster_lines
from discovery import versions
from tui.ops.revocation import granted_keys


@dataclass(frozen=True)
class Theft:
    """The operator keys and hosts that were reported as stolen."""

    keys: frozenset[str]
    """Fingerprints of the stolen operator keys."""
    hosts: Mapping[str, str] = field(default_factory=dict)
    """Names of the stolen hosts, by node id."""
    keep: frozenset[str] = frozenset()
    """Fingerprints of keys that stay valid, although a stolen key granted them."""
    since_ms: int | None = None
    """The earliest time at which the thief can have had the keys, if the user knows it."""


@dataclass(frozen=True)
class MeshView:
    """A snapshot of a mesh's nodes and operator keys, as reported by one host."""

    nodes: Sequence[ListedNode]
    """The listed nodes, including those that are offline."""
    keys: Sequence[ListedOperator]
    """The rows of `qd operators --all`."""
    access: AccessState
    claimed_keys: Mapping[str, str] = field(default_factory=dict)
    """The operator key that each node says it stores, by node id. An empty string stands for no key."""
    first_keys: Mapping[str, str] = field(default_factory=dict)
    """The same, as each node reported it first."""
    forgotten: Mapping[str, str] = field(default_factory=dict)
    """Names of the forgotten and the removed nodes, by node id."""
    stolen: Collection[str] = ()
    """Ids of the nodes that an earlier command removed as stolen."""
    responding: Collection[str] = ()
    """Ids of the hosts that are listed as offline, but respond to this machine."""
    stored_ms: Mapping[str, int] = field(default_factory=dict)
    """Time at which the host has received each grant and admission, by fingerprint or node id."""

    def is_before(self, since_ms: int, subject: str, at_ms: int | None) -> bool:
        """Returns True if the key or node `subject`, whose access is dated `at_ms`, got that access before `since_ms`."""
        return max(at_ms or 0, self.stored_ms.get(subject, 0)) < since_ms

    @property
    def members(self) -> list[ListedNode]:
        """All nodes that may still connect, sorted by name. Unlike `nodes`, includes closed consoles and forgotten hosts."""
        nodes = {node: ListedNode(id=node, name=name) for node, name in self.forgotten.items()}
        for node, member in self.access.members.items():
            if node not in nodes:
                nodes[node] = ListedNode(id=node, name=member.name, kind="console")
        nodes |= {node.id: node for node in self.nodes}
        ended = {*self.access.removed, *self.stolen}
        return sorted((node for node in nodes.values() if node.id not in ended), key=lambda node: node.name)

    @property
    def open_invitations(self) -> list[str]:
        """The op ids of the invitations with which a node can still join."""
        used = {member.op_id for member in self.access.members.values()}
        member_keys = {member.pub for member in self.access.members.values()}
        return [
            op_id
            for op_id, invitation in self.access.invitations.items()
            if op_id not in used and invitation.joined not in member_keys
        ]


@dataclass(frozen=True)
class OwnMachine:
    """The machine on which the command runs."""

    signer: Collection[str]
    """The fingerprint of the signing key, and for a certificate also that of its authority."""
    stored_nodes: Collection[str] = ()
    """Ids of the nodes whose keys are in its state folder. A restored backup can have those of other machines."""
    running_nodes: Collection[str] = ()
    is_stolen: bool = False
    """True if the thief has a copy of its folders."""


@dataclass(frozen=True)
class TheftPlan:
    needs_new_key: bool
    """True if this machine first needs a new admin key."""
    revoke: list[ListedOperator]
    """The keys to revoke, the stolen ones first."""
    kept: list[ListedOperator]
    """The keys that stay valid."""
    had_admin_key: bool
    """True if the thief could run commands on every host."""
    hosts: list[ListedNode] = field(default_factory=list)
    """The responding hosts that stay."""
    others: list[ListedNode] = field(default_factory=list)
    """The offline hosts, consoles and workstations that stay."""
    at_risk: list[ListedNode] = field(default_factory=list)
    """Those of `hosts` that stay although they store a stolen key, because no other host responds."""
    exposed: list[ListedNode] = field(default_factory=list)
    """Hosts that store a stolen key. The thief may have their node keys too."""
    admitted: list[ListedNode] = field(default_factory=list)
    """Nodes that a revoked key has admitted since the theft."""
    offline: list[ListedNode] = field(default_factory=list)
    """Hosts that don't respond, and on which the thief may have had root."""
    visitors: list[ListedNode] = field(default_factory=list)
    """Consoles and workstations that may be the thief's."""

    @property
    def left_out(self) -> list[ListedNode]:
        """The nodes that are removed besides the stolen hosts."""
        return [*self.offline, *self.exposed, *self.admitted, *self.visitors]

    @property
    def to_upgrade(self) -> list[ListedNode]:
        """The hosts that must finish an upgrade before the mesh key can be replaced."""
        return [host for host in self.hosts if not versions.runs_this_version(host.data)]


def keeping_earlier_keys(theft: Theft, view: MeshView) -> Theft:
    """Returns a copy of `theft` whose `keep` includes the operator keys that were granted before the theft."""
    if theft.since_ms is None:
        return theft
    keys = (key for key in view.keys if key.node is None and not key.revoked)
    earlier = {key.fingerprint for key in keys if view.is_before(theft.since_ms, key.fingerprint, key.at_ms)}
    return replace(theft, keep=theft.keep | earlier)


def plan_theft(theft: Theft, view: MeshView, machine: OwnMachine, now_ms: int) -> TheftPlan:
    """Returns the plan for locking out a thief: which keys to revoke, and which nodes to remove or keep."""
    revoke = keys_to_revoke(theft, view.keys, machine.signer)
    suspect_keys = {key.fingerprint for key in thiefs_keys(theft, view.keys, machine.signer)}
    # A host's own key has no access to other hosts, unless another row lists it too.
    valid_keys = [key for key in view.keys if key.source != OWN and not key.revoked]
    kept = [
        key for key in valid_keys if key.fingerprint not in suspect_keys and key.node_id not in theft.hosts
    ]
    needs_new_key = not theft.keys.isdisjoint(machine.signer) or not has_admin(roster_lines(kept), now_ms)
    admins = {key.fingerprint for key in view.keys if key.node is None and key.role == "admin"}
    admins |= {key for key, grant in view.access.grants.items() if grant.role == "admin"}
    plan = TheftPlan(needs_new_key, revoke, kept, had_admin_key=not admins.isdisjoint(suspect_keys))

    for node in view.members:
        if node.id not in theft.hosts:
            _group_of(node, plan, theft, view, machine, suspect_keys).append(node)
    if not plan.hosts:
        # Some host has to keep the mesh running.
        for node in [node for node in plan.exposed if node.is_up]:
            plan.exposed.remove(node)
            plan.hosts.append(node)
            plan.at_risk.append(node)
    return plan


def _group_of(
    node: ListedNode,
    plan: TheftPlan,
    theft: Theft,
    view: MeshView,
    machine: OwnMachine,
    suspect_keys: set[str],
) -> list[ListedNode]:
    """Returns the list in `plan` to which a node belongs, such as `plan.hosts` or `plan.exposed`."""
    responds = node.is_up or node.id in view.responding
    staying = plan.hosts if node.is_host and responds else plan.others
    member = view.access.members.get(node.id)
    admitted_ms = (member and member.at_ms) or 0
    is_thiefs_admission = member is not None and not suspect_keys.isdisjoint(member.keys)

    locked_out_ms = _locked_out_ms(theft, view.access)
    if locked_out_ms is not None and admitted_ms > locked_out_ms and not is_thiefs_admission:
        return staying  # the command is repeated, and an honest admin has admitted the node since
    if node.id in machine.running_nodes and (node.is_host or not machine.is_stolen):
        return staying
    stored_keys = {view.first_keys.get(node.id), view.claimed_keys.get(node.id)}
    if not theft.keys.isdisjoint(stored_keys) or (machine.is_stolen and node.id in machine.stored_nodes):
        return plan.exposed if node.is_host else plan.visitors
    if is_thiefs_admission and theft.since_ms and not view.is_before(theft.since_ms, node.id, admitted_ms):
        return plan.admitted
    is_listed = node.state is not None
    if plan.had_admin_key and not responds and (node.is_host or is_listed):
        return plan.offline if node.is_host else plan.visitors
    if node.is_host or node.id in machine.stored_nodes:
        return staying
    operators = {key.fingerprint for key in plan.kept if key.node is None}
    is_colleagues = view.first_keys.get(node.id) in operators and not is_thiefs_admission
    return staying if is_colleagues else plan.visitors


def _locked_out_ms(theft: Theft, access: AccessState) -> int | None:
    """Returns the time by which all stolen keys were revoked and all stolen hosts removed, or None if they aren't yet."""
    if not theft.keys <= access.cuts.keys() or not theft.hosts.keys() <= access.removed.keys():
        return None
    revoked_ms = [access.cuts[key].at.wall_ms for key in theft.keys]
    return max([*revoked_ms, *(access.removed[host] for host in theft.hosts)])


def keys_to_revoke(
    theft: Theft, keys: Sequence[ListedOperator], signer: Collection[str]
) -> list[ListedOperator]:
    """Returns the stolen keys and the keys that they granted, except those that are revoked already."""
    return [key for key in thiefs_keys(theft, keys, signer) if not key.revoked]


def thiefs_keys(
    theft: Theft, keys: Sequence[ListedOperator], signer: Collection[str]
) -> list[ListedOperator]:
    """Returns the stolen keys and the keys that they granted."""
    mesh_keys = {key.fingerprint: key for key in keys if key.node is None}
    names = {key.fingerprint: key.comment for key in keys}
    # A host's row only names a key. It could otherwise pass the key off as revoked.
    stolen = [
        mesh_keys.get(key) or ListedOperator(fingerprint=key, comment=names.get(key))
        for key in sorted(theft.keys)
    ]
    return [*stolen, *granted_keys(keys, theft.keys, {*theft.keep, *signer})]


def keys_stored_on(host_id: str, view: MeshView) -> tuple[set[str], bool]:
    """Returns (fingerprint of the operator key stored on a host, as a set of at most one; True if that is certain).

    The thief may have changed what the host reports, to hide the key or to get another operator's key revoked.
    """
    first_key = view.first_keys.get(host_id)
    if first_key is None:
        return set(), False
    claimed_key = view.claimed_keys.get(host_id, first_key)
    operators = {key.fingerprint for key in view.keys if key.node is None and not key.revoked}
    return {first_key} - {""}, claimed_key == first_key or claimed_key not in operators
