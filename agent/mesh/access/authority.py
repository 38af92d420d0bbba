"""Authorizes operator keys on this node, by applying `key_policy` to the current roster and operators file."""

from __future__ import annotations

from collections.abc import Callable

from agent.chain.admin.admin_state import AdminState, Grant, parse_grant
from agent.chain.hlc import Position
from agent.core.api.operations import KeyRoles
from agent.core.ops.message import role_suffices
from agent.core.ops.operators_file import Line, LoginSource, Operator, Operators, Peer, match_operator
from agent.mesh.access.key_policy import AcceptedKeys, accepted_keys
from discovery.errors import Refused, RemoteError
from discovery.sshkey import CERT_TYPES, Certificate, PublicKey, Reader, blob_of


class Authority:
    """Authorizes keys for one node.

    `state()` returns the current state of the admin chain, and `own_key()` the fingerprint of the operator key in the
    host's configuration folder.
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
        self._lines: dict[str, Line] = {}
        self._accepted = AcceptedKeys([], [])
        self._accepted_inputs: tuple[object, ...] = ()

    @property
    def problems(self) -> list[str]:
        """Problems of the operators file, a line each."""
        return self.file.problems

    def accepted(self) -> AcceptedKeys:
        """Returns the lines that give access to this host now."""
        state = self._state()
        file_lines = self.file.lines
        own_key = self.own_key()
        # Every open login is checked twice a second, and the file can have thousands of lines.
        inputs = (state.roster, state.cuts, file_lines, own_key)
        if inputs != self._accepted_inputs:
            roster = [self._line(grant) for grant in state.roster.values()]
            self._accepted = accepted_keys(roster, file_lines, state.cuts, own_key)
            self._accepted_inputs = inputs
        return self._accepted

    def judge(self, key: str | bytes, peer_addr: Peer, now_ms: int) -> Operator:
        """Returns the operator of a key or certificate. Refused as by `match_operator`, and `revoked`."""
        try:
            blob = blob_of(key) if isinstance(key, str) else key
        except RemoteError as error:
            raise Refused("unknown_key", f"not a key: {error}") from error
        _refuse_revoked(self._state(), blob)
        return self.accepted().authorize(blob, peer_addr, now_ms)

    def judge_for_peer(self, key: bytes, issued_at_ms: int, made: Position | None = None) -> Operator:
        """Does the same as `judge` for an op that another node accepted and whose source address it checked.
        `made` is the position of the op in the chain; a key that was revoked later still counts."""
        cuts = self._state().cuts
        for cut in filter(None, map(cuts.get, fingerprints_of(key))):
            if made is not None and cut.held is not None and made <= cut.upto:
                return match_operator([self._line(cut.held)], key, LoginSource.JUDGED, issued_at_ms)
        return self.judge(key, LoginSource.JUDGED, issued_at_ms)

    def judge_by_roster(self, key: bytes, now_ms: int) -> Operator:
        """Returns the operator of a key by the roster alone, with the rights that it has on every node. Refused
        as by `match_operator`."""
        _refuse_revoked(self._state(), key)
        return match_operator(self.accepted().roster, key, LoginSource.JUDGED, now_ms)

    def rights(self, key: str, peer_addr: str | None, now_ms: int) -> KeyRoles:
        """Returns the role of a key here (`role`) and by the roster alone (`mesh`), or None for no role."""
        found = self.lookup(key, peer_addr, now_ms)
        try:
            mesh = None if found is None else self.judge_by_roster(blob_of(key), now_ms).role
        except Refused:
            mesh = None
        return {"role": None if found is None else found.role, "mesh": mesh}

    def require_roster_role(self, key: bytes, needed: str, now_ms: int, what: str) -> None:
        """Refused `here_alone` unless the roster gives this key the needed role. Other nodes keep what it
        signs, so they must accept the key too."""
        try:
            known = role_suffices(self.judge_by_roster(key, now_ms).role, needed)
        except Refused:
            known = False
        if not known:
            raise Refused(
                "here_alone",
                f"{what}: this key is valid only on this host, but other nodes have to accept it "
                f"too; ask an admin to add it with `qd operators grant`",
            )

    def lookup(self, key: str | bytes, peer_addr: str | None, now_ms: int) -> Operator | None:
        """Returns the operator of a key, or None if `judge` refuses."""
        try:
            return self.judge(key, peer_addr, now_ms)
        except Refused:
            return None

    def name_of(self, blob: bytes) -> str | None:
        """Returns the name of a key's owner, even if the key is not allowed now, or None if it is unknown."""
        if (name := self.file.name_of(blob)) is not None:
            return name
        roster = self._state().roster
        return next((roster[key].comment for key in fingerprints_of(blob) if key in roster), None)

    def _line(self, grant: Grant) -> Line:
        line = self._lines.get(grant.line)
        if line is None:
            if len(self._lines) > 2 * len(self._state().roster) + 64:
                self._lines.clear()
            line = self._lines[grant.line] = parse_grant(grant.line)[1]
        return line


def _refuse_revoked(state: AdminState, blob: bytes) -> None:
    """Refused `revoked` if the mesh revoked this key or the authority of its certificate."""
    for fingerprint in fingerprints_of(blob):
        if (cut := state.cuts.get(fingerprint)) is not None:
            raise Refused("revoked", f"key {fingerprint} was revoked by {cut.by}")


def fingerprints_of(blob: bytes) -> list[str]:
    """Returns the fingerprint of a key, or those of a certificate's key and authority. Returns none for other
    bytes."""
    try:
        if Reader(blob).text() in CERT_TYPES:
            certificate = Certificate.parse(blob)
            return [certificate.key.fingerprint, certificate.ca.fingerprint]
        return [PublicKey.parse(blob).fingerprint]
    except RemoteError:
        return []
