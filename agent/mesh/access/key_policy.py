"""Decides which operator keys a host accepts. Pure.

Logins, commands, `qd operators`, `qd doctor` and `qd deploy` all use `accepted_keys`. A host accepts:

- the mesh's operators (the roster), with the role and the limits of their grants;
- its own key, while its `authorized_operators` file lists that key and the roster doesn't;
- every other key in that file.

A revoked key is accepted nowhere. If both the roster and the file accept a key, the higher role applies.
"""

from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from agent.protocol.ops.message import ROLES, higher_role
from agent.protocol.ops.operator_lines import Line
from agent.protocol.ops.operators_file import Operator, Peer, match_operator
from discovery.errors import Refused


class AcceptedKeys(NamedTuple):
    """The operator keys that one host accepts, as parsed lines in the `authorized_keys` format."""

    roster: list[Line]
    """The lines of the mesh's operators."""
    local: list[Line]
    """The lines of the host's `authorized_operators` file that are in effect."""

    def authorize(self, blob: bytes, peer: Peer, now_ms: int) -> Operator:
        """Returns the operator with this key or certificate. Raises Refused as `match_operator` does."""
        matches: list[Operator] = []
        refusals: list[Refused] = []
        for lines in (self.local, self.roster):
            try:
                matches.append(match_operator(lines, blob, peer, now_ms))
            except Refused as error:
                refusals.append(error)
        if not matches:
            # An expiry or an address limit is a more useful error than "unknown key".
            specific = [error for error in refusals if error.code != "unknown_key"]
            raise (specific or refusals)[-1]
        best = max(matches, key=lambda operator: ROLES.index(operator.role))
        # Only the host's file can withhold a terminal or agent forwarding, whichever line gives the role.
        return replace(best, without=matches[0].without)

    def highest_role(self, fingerprint: str, now_ms: int) -> str | None:
        """Returns the highest unexpired role of a key or CA, ignoring address restrictions. Returns None if it has none."""
        role = None
        for line in (*self.local, *self.roster):
            if line.key.fingerprint == fingerprint and not line.has_expired(now_ms):
                role = higher_role(line.role, role or line.role)
        return role


def accepted_keys(
    roster: Sequence[Line], file: Iterable[Line], revoked: Container[str], own_key: str | None
) -> AcceptedKeys:
    """Returns the operator keys that a host accepts, from the mesh-wide `roster` and the host's own `file`.

    `file` is the parsed `authorized_operators`. Fingerprints in `revoked` are dropped from both lists. The host's own
    operator key (fingerprint `own_key`) is dropped from `file` if the roster lists it.
    """
    roster_lines = [line for line in roster if line.key.fingerprint not in revoked]
    # Quarterdeck writes the own key's line as `admin`, so that line would undo every limit that the mesh sets.
    roster_has_own_key = any(line.key.fingerprint == own_key for line in roster_lines)
    local_lines = []
    for line in file:
        fingerprint = line.key.fingerprint
        is_overridden = roster_has_own_key and fingerprint == own_key
        if fingerprint not in revoked and not is_overridden:
            local_lines.append(line)
    return AcceptedKeys(roster_lines, local_lines)


def has_admin(roster: Iterable[Line], now_ms: int) -> bool:
    """Returns True if the list of operator keys has an unexpired key with the role `admin`."""
    return any(line.role == "admin" and not line.has_expired(now_ms) for line in roster)
