"""Authorizes operator keys on this node, by applying `key_policy` to the current roster and operators file.

Also reports the keys that were authorized only because the node had missed their revocation.
"""

import logging
from collections.abc import Callable
from typing import NamedTuple

from agent.chain.admin.admin_state import AdminState, Grant, Revocation, parse_grant
from agent.chain.hlc import Position
from agent.chain.journal.journal import Journal
from agent.mesh.access.authorization import AuthorizedOp
from agent.mesh.access.key_policy import AcceptedKeys, accepted_keys
from agent.protocol.api.operations import KeyRoles
from agent.protocol.lists.defects import REVOKED_KEY, ack_id
from agent.protocol.ops.message import is_op_id, role_suffices, signed_ms
from agent.protocol.ops.operator_lines import Line
from agent.protocol.ops.operators_file import LoginSource, Operator, Operators, Peer, match_operator
from discovery.errors import Refused, RemoteError
from discovery.sshkey import CERT_TYPES, Certificate, PublicKey, Reader, blob_of
from discovery.time_units import MINUTE_MS
from discovery.wording import some_names

logger = logging.getLogger(__name__)

KEY_USES_FACT = "key uses"
KEY_USES_MAX = 256
SPREAD_MS = 10_000
"""Time that a revocation may take to reach a host."""
CLOCKS_APART_MS = 5 * MINUTE_MS


class Authority:
    """Decides which operators' SSH keys have access to this node, and with which role.

    `state()` returns the current state of the replicated admin log, and `own_key()` the fingerprint of the operator key
    in the host's configuration folder.
    """

    def __init__(
        self,
        file: Operators,
        state: Callable[[], AdminState],
        own_key: Callable[[], str | None] = lambda: None,
    ) -> None:
        self.file = file
        self.own_key = own_key
        self._state = state
        self._parsed_grants: dict[str, Line] = {}
        self._accepted = AcceptedKeys([], [])
        self._accepted_inputs: tuple[object, ...] = ()

    @property
    def problems(self) -> list[str]:
        """The errors found in the operators file, one message each."""
        return self.file.problems

    def accepted(self) -> AcceptedKeys:
        """Returns the keys with access to this host: the mesh's operators, and the lines of `authorized_operators`."""
        state = self._state()
        file_lines = self.file.lines
        own_key = self.own_key()
        # Every open login is checked twice a second, and the file can have thousands of lines.
        inputs = (state.roster, state.cuts, file_lines, own_key)
        if inputs != self._accepted_inputs:
            roster = [self._parse_grant(grant) for grant in state.roster.values()]
            self._accepted = accepted_keys(roster, file_lines, state.cuts, own_key)
            self._accepted_inputs = inputs
        return self._accepted

    def authorize_key(self, key: str | bytes, peer_addr: Peer, now_ms: int) -> Operator:
        """Returns the operator that a key or certificate belongs to.

        Raises Refused if the key is malformed or revoked, or if `match_operator` rejects it.
        """
        try:
            blob = blob_of(key) if isinstance(key, str) else key
        except RemoteError as error:
            raise Refused("unknown_key", f"not a key: {error}") from error
        _refuse_revoked(self._state(), blob)
        return self.accepted().authorize(blob, peer_addr, now_ms)

    def authorize_replicated(
        self, key: bytes, issued_at_ms: int, position: Position | None = None
    ) -> Operator:
        """Authorizes the signer of an operation that another node has accepted. Raises Refused.

        The source address isn't checked, because the accepting node has checked it. `position` is the operation's
        position in the replicated admin log. A key that was revoked after that position is still valid for the
        operation.
        """
        revocations = self._state().cuts
        for revocation in filter(None, map(revocations.get, fingerprints_of(key))):
            if position is not None and revocation.held is not None and not revocation.voids(position):
                return match_operator(
                    [self._parse_grant(revocation.held)], key, LoginSource.ALREADY_CHECKED, issued_at_ms
                )
        return self.authorize_key(key, LoginSource.ALREADY_CHECKED, issued_at_ms)

    def authorize_by_roster(self, key: bytes, now_ms: int) -> Operator:
        """Authorizes a key against the mesh-wide list of operators (the roster), ignoring this host's operators file.

        The returned operator has the role that is valid on every node. Raises Refused if the key is revoked, or if
        `match_operator` rejects it.
        """
        _refuse_revoked(self._state(), key)
        return match_operator(self.accepted().roster, key, LoginSource.ALREADY_CHECKED, now_ms)

    def rights(self, key: str, peer_addr: str | None, now_ms: int) -> KeyRoles:
        """Returns a key's role on this host (`role`) and in the whole mesh (`mesh`). None means no access."""
        operator = self.lookup(key, peer_addr, now_ms)
        if operator is None:
            return {"role": None, "mesh": None}
        try:
            mesh_role = self.authorize_by_roster(blob_of(key), now_ms).role
        except Refused:
            mesh_role = None
        return {"role": operator.role, "mesh": mesh_role}

    def require_roster_role(self, key: bytes, required_role: str, now_ms: int, action: str) -> None:
        """Raises Refused `here_alone` unless the mesh-wide list of operators gives the key the required role.

        Use this for operations that are replicated. The other nodes would reject a key that only this host's
        `authorized_operators` lists.
        """
        try:
            has_role = role_suffices(self.authorize_by_roster(key, now_ms).role, required_role)
        except Refused:
            has_role = False
        if not has_role:
            logger.debug("refused: the roster doesn't give the key the role %s", required_role)
            raise Refused(
                "here_alone",
                f"{action}: this key is valid only on this host, but other nodes have to accept it "
                f"too; ask an admin to add it with `qd operators grant`",
            )

    def lookup(self, key: str | bytes, peer_addr: str | None, now_ms: int) -> Operator | None:
        """Returns the operator that a key belongs to, or None if the key has no access to this host."""
        try:
            return self.authorize_key(key, peer_addr, now_ms)
        except Refused:
            return None

    def name_of(self, blob: bytes) -> str | None:
        """Returns the name of a key's owner, even if the key currently has no access. Returns None for an unknown key."""
        name = self.file.name_of(blob)
        if name is not None:
            return name
        roster = self._state().roster
        return next((roster[key].comment for key in fingerprints_of(blob) if key in roster), None)

    def _parse_grant(self, grant: Grant) -> Line:
        line = self._parsed_grants.get(grant.line)
        if line is None:
            # Grants that have left the roster would otherwise stay in the cache forever.
            if len(self._parsed_grants) > 2 * len(self._state().roster) + 64:
                self._parsed_grants.clear()
            line = self._parsed_grants[grant.line] = parse_grant(grant.line)[1]
        return line


class KeyUse(NamedTuple):
    name: str
    earliest_ms: int
    """The earliest time at which the key's latest op can have been accepted, given that clocks differ."""


class KeyUses:
    """Records when each operator key last signed an operation, and reports keys that were used after their revocation.

    A host accepts such ops while it is cut off from the others, as it may be after it was restored from a snapshot.
    """

    def __init__(self, journal: Journal, name: str, node_id: str) -> None:
        self._journal = journal
        self._name = name
        self._ack_id = ack_id(REVOKED_KEY, node_id)
        self._uses: dict[str, KeyUse] = journal.get(KEY_USES_FACT, {}, dict[str, KeyUse])
        self._late: dict[str, KeyUse] = {}

    def record(self, authorized: AuthorizedOp, now_ms: int, *, is_alone: bool) -> None:
        """Records that a key was used for an accepted operation. `is_alone` is True if no other host is reachable."""
        if authorized.op.verb == "append":  # changes neither the host nor the mesh
            return
        earliest_ms = min(now_ms, signed_ms(authorized.op.op_id))
        if is_alone:
            # The operator's clock counts only as far as it is plausible.
            earliest_ms = max(earliest_ms, now_ms - CLOCKS_APART_MS)
        else:
            # The other hosts didn't know of a revocation either, so a small delay points to a wrong clock.
            earliest_ms -= CLOCKS_APART_MS
        for key in fingerprints_of(authorized.signer_key):
            previous = self._uses.pop(key, KeyUse("", 0))
            self._uses[key] = KeyUse(authorized.operator.comment, max(earliest_ms, previous.earliest_ms))
        unreported = [key for key in self._uses if key not in self._late]
        for key in unreported[:-KEY_USES_MAX]:
            del self._uses[key]
        self._journal.set(KEY_USES_FACT, self._uses)

    def update(self, state: AdminState) -> None:
        """Finds the keys that were used after their revocation, and drops the findings that an operator has acknowledged."""
        ack = state.acks.get(self._ack_id)
        self._late = {}
        for key in self._uses.keys() & state.cuts.keys():
            use = self._uses[key]
            if use.earliest_ms <= _revoked_ms(state.cuts[key]) + SPREAD_MS:
                continue
            if ack is None or ack.at_ms < use.earliest_ms:
                self._late[key] = use
            else:
                del self._uses[key]
                self._journal.set(KEY_USES_FACT, self._uses)

    def problems(self) -> list[str]:
        if not self._late:
            return []
        names = some_names(sorted({use.name for use in self._late.values()}))
        return [
            f"{names} changed this host after being revoked; treat it as stolen "
            f"(`qd forget {self._name} --stolen`), or if `qd audit` shows no harm, run `qd ack {REVOKED_KEY}`"
        ]


def _revoked_ms(revocation: Revocation) -> int:
    """Returns when a key was revoked: the later of the times on the accepting node and on the operator's machine."""
    op_id = revocation.op_id or ""
    return max(revocation.at.wall_ms, signed_ms(op_id) if is_op_id(op_id) else 0)


def _refuse_revoked(state: AdminState, blob: bytes) -> None:
    """Raises Refused `revoked` if the mesh has revoked this key, or the CA that signed this certificate."""
    for fingerprint in fingerprints_of(blob):
        revocation = state.cuts.get(fingerprint)
        if revocation is not None:
            raise Refused("revoked", f"key {fingerprint} was revoked by {revocation.by}")


def fingerprints_of(blob: bytes) -> list[str]:
    """Returns the fingerprint of a key, or the fingerprints of a certificate's key and CA.

    Returns an empty list if the blob is malformed.
    """
    try:
        if Reader(blob).text() in CERT_TYPES:
            certificate = Certificate.parse(blob)
            return [certificate.key.fingerprint, certificate.ca.fingerprint]
        return [PublicKey.parse(blob).fingerprint]
    except RemoteError:
        return []
