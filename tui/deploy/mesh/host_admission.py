"""Decides whether a host has to be admitted, and whether it may hold all secrets. Pure."""

import logging
from collections.abc import Collection
from dataclasses import dataclass

from agent.chain.admin.access_set import AccessSet
from agent.chain.admin.admin_state import parse_grant
from agent.chain.admin.genesis import initial_state
from agent.mesh.admission.access_file import parse_access
from agent.mesh.admission.access_handover import (
    changes_sides,
    handed_over,
    is_other_side,
    refused_removals,
    stolen_keys,
    with_needed_genesis,
)
from agent.protocol.ops.op_args import Grant, Revoke
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError
from tui.deploy.hosts.inspected_host import InspectedHost

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Standing:
    """A deployed host's membership status: why it must be admitted again, if at all."""

    problem: str = ""
    """Empty for a member."""
    replaces_key: bool = False
    """True if a thief may have changed the host's mesh key, or if its agent needs a restart for a new node key."""


def host_access(host: InspectedHost, mesh: str) -> AccessSet:
    """Returns the signed access records that a host stores; an empty set if its files are missing or damaged."""
    files = host.installed["operators"]
    with log_and_ignore(logger, "reading the host's first operators", LocalError):
        access = parse_access(files["access"].encode(), mesh, files["genesis"])
        access = access or AccessSet(mesh, files["genesis"])
        if access.state.grants:
            return access
    return AccessSet(mesh, "")


def standing_of(
    host: InspectedHost, access: AccessSet, inherited: Collection[str] | None, *, is_seen: bool
) -> Standing:
    """Returns whether and why a host must be admitted again, according to the operator's records `access`.

    `inherited` has the ids of the members that predate signed admissions, and is None if no agent responds. `is_seen` is
    False if the host's agent runs, but the mesh doesn't list it as running.
    """
    mesh = access.mesh
    own = host_access(host, mesh)
    state = access.merged(own.records).access.state
    node = host.key_id
    if node is None:
        return Standing("has lost its node key, and gets a new one", replaces_key=True)
    if node in state.removed or node in own.state.removed:
        return Standing(f"was removed from {mesh}, and gets a new node key", replaces_key=True)
    if is_other_side(own, access):
        return Standing("follows a key that your side has revoked, and adopts your side", replaces_key=True)
    if own.genesis and with_needed_genesis(own, access) is not own:
        return Standing("lacks one of the mesh's first operators, and gets it", replaces_key=True)
    is_signed = node in state.members and state.members[node].op_id is not None
    if not is_signed and node not in (inherited or ()):
        may_have_missed_theft = inherited is not None and bool(state.cuts or state.removed)
        return Standing(f"isn't admitted to {mesh} yet", replaces_key=may_have_missed_theft)
    if is_signed and host.record and host.record["name"] != state.members[node].name:
        return Standing(f"is still admitted as {state.members[node].name}, and is admitted again")
    return Standing() if is_seen else Standing(f"isn't seen by {mesh}, and is admitted again")


def unshared_removals(host: InspectedHost, access: AccessSet) -> list[str]:
    """Describes the revocations and removals on a host whose signers the operator's records (`access`) don't trust."""
    own = host_access(host, access.mesh)
    refused_ids = refused_removals(access, own) if access.genesis else set()

    def name_of(key: str) -> str:
        return f"{own.state.grants[key].comment} ({key})" if key in own.state.grants else key

    descriptions = []
    for entry in own.entries:
        if entry.id in refused_ids:
            args = entry.op.args
            action = f"revoked {name_of(args.fingerprint)}" if isinstance(args, Revoke) else "removed nodes"
            descriptions.append(f"{name_of(entry.keys[0])} {action}")
    return descriptions


def removed_only_on(host: InspectedHost, access: AccessSet) -> set[str]:
    """Returns the ids of the other nodes that a host still refuses after a deployment, although `access` keeps them."""
    own = host_access(host, access.mesh)
    node = host.key_id or ""
    shared = access.merged(own.records).access.state.removed
    return handed_over(own, access, [node]).state.removed.keys() - {node, *shared}


def may_change_sides(host: InspectedHost, access: AccessSet, signers: Collection[str], now_ms: int) -> bool:
    """Returns True if a deployment may replace a host's revocations with the conflicting ones in `access`.

    An admin who made none of the revocations may not: their machine only got one side's records first, maybe the thief's.
    """
    own = host_access(host, access.mesh)
    dropped_ids = refused_removals(access, own)
    if not changes_sides(own, access, [host.key_id or ""]) or not dropped_ids:
        return True
    # A host that has since stored the operator's revocation still has what the revoked key signed before.
    opponents = stolen_keys(access) | {entry.keys[0] for entry in own.entries if entry.id in dropped_ids}
    is_party = any(
        entry.id not in own.ids or entry.op.args.fingerprint in opponents
        for entry in access.entries
        if isinstance(entry.op.args, Revoke) and entry.keys[0] in signers
    )
    hosts_side = own.merged(access.records).access
    return is_party or not any(hosts_side.is_admin(key, now_ms) for key in signers)


def without_stale_grants(access: AccessSet, own_keys: Collection[str]) -> AccessSet:
    """Returns the access records from an old backup without the role grants that may have been revoked since.

    Records that depend on a dropped grant go too; any surviving host sends them again. A grant is kept if no host could
    resend it because its signer is revoked, or if the operator's keys, a revocation or a removal depend on it.
    """
    state = access.state
    grants = {
        entry.id: (parse_grant(entry.op.args.line)[0].fingerprint, entry.keys)
        for entry in access.entries
        if isinstance(entry.op.args, Grant)
    }
    removals = set(access.removal_ids)
    kept = {*own_keys, *state.cuts, *initial_state(access.genesis).roster}
    kept.update(key for entry in access.entries if entry.id in removals for key in entry.keys)
    kept.update(key for key, signers in grants.values() if not state.cuts.keys().isdisjoint(signers))
    while needed := {signer for key, signers in grants.values() if key in kept for signer in signers} - kept:
        kept |= needed
    dropped = {record_id for record_id, (key, _) in grants.items() if key not in kept}
    if not dropped:
        return access
    records = (entry.record for entry in access.entries if entry.id not in dropped)
    reduced = AccessSet(access.mesh, access.genesis, (), access.inherited).merged(records).access
    return reduced if removals <= reduced.ids else access


def choose_secrets(
    wanted: bool | None, decided: bool | None, *, is_read_only: bool, is_converted: bool, has_root_host: bool
) -> bool:
    """Returns True if a host may hold all secrets.

    `wanted` is the value of --secrets, and `decided` an admin's earlier decision. Only the flag can reverse a denial.
    """
    if wanted is not None:
        return wanted
    if decided is False or (decided and not is_converted):
        return decided
    return not (is_read_only and has_root_host)
