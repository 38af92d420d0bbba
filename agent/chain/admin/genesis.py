"""The genesis of a mesh: the operators with which its admin chain starts. Pure.

The text has lines of `authorized_keys`. An operator's machine adds two kinds of lines when it revokes a key:

    #qd-revoked JSON        the revocation
    #qd-admin LINE          the admin who revoked one of the first keys

Both repeat what the admin chain says. They take effect when the mesh is rebuilt from that machine's backup, which has no
admin chain.
"""

from __future__ import annotations

import json
from collections.abc import Callable

import msgspec

from agent.chain.admin.admin_state import AdminState, Grant, Revocation, genesis_roster, parse_grant
from agent.chain.hlc import NUMBER_MAX, Position
from discovery.errors import LocalError

REVOKED = "#qd-revoked "
ADMIN = "#qd-admin "
EXPLANATION = (
    "# Quarterdeck reads the next lines when this mesh is rebuilt, so that revoked keys stay revoked."
)
_AFTER_ALL_RECORDS = Position(NUMBER_MAX, 0, 0, 0)


class SavedRevocation(msgspec.Struct, frozen=True):
    """The JSON of a `#qd-revoked` line."""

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
    """Returns the `#qd-revoked` and `#qd-admin` lines."""
    rows = genesis.splitlines() if isinstance(genesis, str) else genesis
    return [row.strip() for row in rows if row.strip().startswith((REVOKED, ADMIN))]


def with_revocation(genesis: str, revocation: SavedRevocation, admin_line: str | None) -> str:
    """Returns `genesis`, the text that lists a mesh's initial operators, with a key revocation appended.

    `admin_line` is the `authorized_keys` line of the admin who signed the revocation. It is appended too if the revoked
    key is in the list, and that admin isn't.
    """
    state = initial_state(genesis)
    rows = []
    if revocation.fingerprint not in state.cuts:
        rows.append(REVOKED + json.dumps(msgspec.to_builtins(revocation)))
    replaces_first_key = revocation.fingerprint in state.roster
    if replaces_first_key and admin_line and parse_grant(admin_line)[0].fingerprint not in state.roster:
        rows.append(ADMIN + admin_line)
    if rows and not saved_rows(genesis):
        rows.insert(0, EXPLANATION)
    return "".join(f"{row}\n" for row in (*genesis.splitlines(), *rows))


def without_redundant_admins(genesis: str, has_signed: Callable[[str], bool]) -> str:
    """Returns the list of initial operators without the `#qd-admin` lines that the admin chain makes redundant.

    Such a line grants access to the admin who revoked an initial key, in case the mesh is rebuilt with an empty chain.
    `has_signed(fingerprint)` returns True if a key has a valid record in the current chain. A revoked key can't have
    one in a rebuilt mesh. So if it does, the chain predates the revocation, and already contains that admin's grant.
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
