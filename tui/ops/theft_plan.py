"""Decides what `--stolen` revokes, and which hosts get the new mesh key. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from agent.core.lists.nodes import ListedNode
from agent.core.lists.operators import OWN, ListedOperator, roster_lines
from agent.mesh.access.key_policy import has_admin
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


@dataclass(frozen=True)
class MeshView:
    """A snapshot of a mesh's nodes and operator keys, as reported by one host."""

    nodes: Sequence[ListedNode]
    """All nodes, including those that are offline."""
    keys: Sequence[ListedOperator]
    """The rows of `qd operators --all`."""
    own_keys: Mapping[str, str]
    """The operator key that is stored on each host, by node id. Hosts that never reported their key are missing."""
    forgotten: Mapping[str, str]
    """Names of the forgotten nodes, by node id."""
    locked_out: Collection[str]
    """Ids of the nodes that an earlier command locked out."""


@dataclass(frozen=True)
class TheftPlan:
    needs_new_key: bool
    """True if this machine first needs a new admin key."""
    revoke: list[ListedOperator]
    """The keys to revoke, the stolen ones first."""
    kept: list[ListedOperator]
    """The keys that stay valid. The user must check them, because a stolen host can misreport its key."""
    hosts: list[ListedNode]
    """The hosts that get the new mesh key."""
    offline: list[ListedNode]
    exposed: list[ListedNode]
    """Hosts that store a stolen key. The thief may have their other keys too, so they don't get the new mesh key."""
    visitors: list[ListedNode]
    """Consoles and workstations, which have to join again."""
    at_risk: list[ListedNode] = field(default_factory=list)
    """Hosts that get the new mesh key although they store a stolen key, because no other host is running."""

    @property
    def to_upgrade(self) -> list[ListedNode]:
        """The hosts that must finish an upgrade before the mesh key can be replaced."""
        others = [host for host in self.hosts if not versions.runs_this_version(host.data)]
        # Hosts that all run the previous version replace the key among themselves.
        return others if len(others) < len(self.hosts) else []


def plan_theft(
    theft: Theft, view: MeshView, signer: Collection[str], local_nodes: Collection[str], now_ms: int
) -> TheftPlan:
    """Returns the steps of a lock-out.

    `signer` has the fingerprint of the signing key, and for a certificate also that of its authority. `local_nodes` has
    the ids of the nodes that run with this machine's configuration folder, whose keys the command replaces.
    """
    revoke = keys_to_revoke(theft, view.keys, signer)
    revoked = {key.fingerprint for key in revoke}
    # A host's own key has no access to other hosts, unless another row lists it too.
    valid_keys = [key for key in view.keys if key.source != OWN and not key.revoked]
    kept = [key for key in valid_keys if key.fingerprint not in revoked and key.node_id not in theft.hosts]
    needs_new_key = not theft.keys.isdisjoint(signer) or not has_admin(roster_lines(kept), now_ms)
    plan = TheftPlan(needs_new_key, revoke, kept, hosts=[], offline=[], exposed=[], visitors=[])
    _classify_nodes(plan, theft, view, local_nodes)
    return plan


def _classify_nodes(plan: TheftPlan, theft: Theft, view: MeshView, local_nodes: Collection[str]) -> None:
    """Sorts the nodes that are neither stolen nor locked out into the plan's lists.

    Only `plan.hosts` get the new mesh key. The rest are `visitors` (consoles and workstations), `exposed` (hosts that
    store a stolen operator key) or `offline`. `local_nodes` run on this machine, whose keys the command replaces, so
    they are never visitors or exposed.
    """
    for node in sorted(view.nodes, key=lambda node: node.name):
        if node.id in theft.hosts or node.id in view.locked_out:
            continue
        is_local = node.id in local_nodes
        if not node.is_host:
            if not is_local:
                plan.visitors.append(node)
        elif view.own_keys.get(node.id) in theft.keys and not is_local:
            plan.exposed.append(node)
        elif node.is_up:
            plan.hosts.append(node)
        else:
            plan.offline.append(node)
    if not plan.hosts:
        # Some host has to keep the mesh running, and a new mesh key is still better than none.
        for node in [node for node in plan.exposed if node.is_up]:
            plan.exposed.remove(node)
            plan.hosts.append(node)
            plan.at_risk.append(node)


def keys_to_revoke(
    theft: Theft, keys: Sequence[ListedOperator], signer: Collection[str]
) -> list[ListedOperator]:
    """Returns the stolen keys and the keys that they granted, except those that are revoked already."""
    # The mesh's rows come first in the list, and win against a host's row for the same key.
    rows = {key.fingerprint: key for key in reversed(keys)}
    stolen = [rows.get(key) or ListedOperator(fingerprint=key) for key in sorted(theft.keys)]
    granted = granted_keys(keys, theft.keys, trusted={*theft.keep, *signer})
    return [key for key in (*stolen, *granted) if not key.revoked]


def keys_stored_on(host_id: str, name: str, view: MeshView) -> set[str]:
    """Returns the fingerprints of the operator keys that are stored on a host.

    These are the key that its agent reported, and keys whose comment names the host, such as `root@web-1`.
    """
    fingerprints = {view.own_keys[host_id]} if view.own_keys.get(host_id) else set()
    for key in view.keys:
        _, at, machine = (key.comment or "").rpartition("@")
        if at and name in (machine, machine.partition(".")[0]):
            fingerprints.add(key.fingerprint)
    return fingerprints
