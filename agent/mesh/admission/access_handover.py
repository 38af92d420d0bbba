"""Combines a host's access set with the one that an admin brings by `qd deploy` or an invitation. Pure."""

from collections.abc import Iterable

from agent.chain.admin.access_set import AccessSet
from agent.chain.admin.genesis import initial_state, saved_rows
from agent.protocol.ops.access_args import Remove


def is_other_side(own: AccessSet, admins: AccessSet) -> bool:
    """Returns True if a host's access records (`own`) conflict with an admin's, so that syncing can't reconcile them."""
    refused_by_admins = refused_removals(admins, own)

    # The host follows a thief if the admin refuses a revocation or removal that a stolen key has signed. A signer without
    # a grant counts as well, because the admin's side never saw the keys that the thief has granted.
    stolen = stolen_keys(admins)
    signers = {entry.keys[0] for entry in own.entries if entry.id in refused_by_admins}
    if stolen and any(key in stolen or key not in admins.state.grants for key in signers):
        return True

    # After mutual revocations, each set refuses a revocation or removal of the other.
    if refused_by_admins and refused_removals(own, admins):
        return True

    # The result of a merge can also depend on whose records come first. That counts only once both results lock out the
    # same keys and nodes, which means that the admin has repeated the removals in question.
    host_first = own.merged(admins.records).access
    admins_first = _adopted(own, admins)
    loses_record = any(record.id not in admins_first.ids for record in host_first.records)
    gains_removal = not host_first.ids.issuperset(admins_first.removal_ids)
    return (loses_record or gains_removal) and _locked_out(host_first) == _locked_out(admins_first)


def _adopted(own: AccessSet, admins: AccessSet) -> AccessSet:
    """Returns the admin's access records, followed by each of the host's records that is still valid after them."""
    return AccessSet(own.mesh, own.genesis).merged([*admins.records, *own.records]).access


def _locked_out(access: AccessSet) -> set[str]:
    return {*access.state.cuts, *access.state.removed}


def stolen_keys(access: AccessSet) -> set[str]:
    """Returns the fingerprints of the operator keys that were revoked with `--stolen`."""
    removals = (entry.op.args for entry in access.entries if isinstance(entry.op.args, Remove))
    return {removal.known.key for removal in removals if removal.known is not None}


def refused_removals(own: AccessSet, other: AccessSet) -> set[bytes]:
    """Returns the ids of the key revocations and node removals in `other` that the access set `own` rejects."""
    return set(other.removal_ids) - own.merged(other.records).access.ids


def changes_sides(own: AccessSet, admins: AccessSet, nodes: Iterable[str]) -> bool:
    """Returns True if a host must adopt the admin's access records: its own conflict, or one of its `nodes` was removed."""
    return is_other_side(own, admins) or not admins.state.removed.keys().isdisjoint(nodes)


def handed_over(own: AccessSet, admins: AccessSet, nodes: Iterable[str]) -> AccessSet:
    """Returns the access records that a host should store after an admin has sent it `admins`.

    Normally that is the union with the host's records, `own`. If the two conflict, or one of the host's `nodes` was
    removed, the host keeps only the records that are valid after the admin's, because the others may be a thief's.
    """
    if not changes_sides(own, admins, nodes):
        return own.merged(admins.records).access
    return _adopted(own, admins)


def with_first_operators(genesis: str, rows: Iterable[str]) -> str:
    """Returns the text of `genesis_operators`, extended by each of `rows` that adds a founding operator or a revocation."""
    for row in rows:
        adds_key = initial_state(row).roster.keys() - initial_state(genesis).roster.keys()
        if adds_key or (saved_rows(row) and row not in genesis):
            genesis = "".join(f"{each}\n" for each in (*genesis.splitlines(), row))
    return genesis


def with_needed_genesis(own: AccessSet, admins: AccessSet) -> AccessSet:
    """Returns the host's access set `own`, plus the admin's founding operators if the admin's records need them.

    That happens to a host that was restored from before the replacement of a lost admin key.
    """
    genesis = with_first_operators(own.genesis, admins.genesis.splitlines())
    if genesis == own.genesis:
        return own
    extended = AccessSet(own.mesh, genesis, own.entries, own.inherited)
    accepts_more = not _adopted(extended, admins).ids <= _adopted(own, admins).ids
    return extended if accepts_more else own
