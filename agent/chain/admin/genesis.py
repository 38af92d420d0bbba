"""The genesis of a mesh: the operators with which its admin chain starts. Pure.

The text has lines of `authorized_keys`. An earlier release added two kinds of lines on an operator's machine:

    #qd-revoked JSON        a revocation
    #qd-admin LINE          the admin who revoked one of the first keys

They matter in a mesh that was rebuilt from that machine's backup, because no record repeats them there.
"""

from collections.abc import Callable

import msgspec

from agent.chain.admin.admin_state import AdminState, Grant, Revocation, genesis_roster, parse_grant
from agent.chain.hlc import NUMBER_MAX, Position
from discovery.errors import LocalError

REVOKED = "#qd-revoked "
ADMIN = "#qd-admin "
_AFTER_ALL_RECORDS = Position(NUMBER_MAX, 0, 0, 0)


class SavedRevocation(msgspec.Struct, frozen=True):
    """A key's revocation, as saved in a `#qd-revoked` JSON line in the list of initial operators."""

    fingerprint: str
    upto: Position
    """Position of the key's last valid record."""
    by: str
    op_id: str | None
    held: Grant | None = None
    """The grant that the key had."""


def initial_state(genesis: str | list[str]) -> AdminState:
    """Returns the operators and revocations before the first record. Raises LocalError for an invalid line."""
    state = AdminState(roster=genesis_roster(genesis))
    for row in saved_rows(genesis):
        if row.startswith(ADMIN):
            grant, _ = parse_grant(row.removeprefix(ADMIN))
            state.roster.setdefault(grant.fingerprint, grant)
        else:
            cut = _parse_cut(row.removeprefix(REVOKED))
            state.cuts[cut.fingerprint] = cut
    return state


def saved_rows(genesis: str | list[str]) -> list[str]:
    """Returns the `#qd-revoked` and `#qd-admin` lines, which preserve revocations in the list of initial operators."""
    rows = genesis.splitlines() if isinstance(genesis, str) else genesis
    return [row.strip() for row in rows if row.strip().startswith((REVOKED, ADMIN))]


def without_redundant_admins(genesis: str, has_signed: Callable[[str], bool]) -> str:
    """Returns the list of initial operators without the `#qd-admin` lines that the admin chain makes redundant.

    Such a line grants access to the admin who revoked an initial key, in case the mesh is rebuilt with an empty chain.
    `has_signed(fingerprint)` returns True if a key has a valid record in the current chain. In a rebuilt mesh, the revoked
    key can't have such a record. So if the key has one, the chain predates the revocation, and already contains that
    admin's grant.
    """
    rows = []
    follows_replicated_revocation = False
    for row in genesis.splitlines(keepends=True):
        text = row.strip()
        if text.startswith(REVOKED):
            follows_replicated_revocation = has_signed(_parse_cut(text.removeprefix(REVOKED)).fingerprint)
        is_redundant = text.startswith(ADMIN) and follows_replicated_revocation
        if not is_redundant:
            rows.append(row)
    return "".join(rows)


def _parse_cut(text: str) -> Revocation:
    try:
        saved = msgspec.json.decode(text, type=SavedRevocation)
    except msgspec.MsgspecError as error:
        raise LocalError(f"a line that begins with {REVOKED.strip()} is damaged: {error}") from error
    # The place of the revocation in the chain is unknown here. It must not void the key's earlier grant, on which the
    # key's valid records depend.
    return Revocation(saved.fingerprint, saved.upto, saved.by, saved.op_id, _AFTER_ALL_RECORDS, saved.held)
