"""The access set: the log of a mesh's access records, and the rule for adding to it. Pure.

A record is stored only if its signer is an admin according to the records that are stored already. Whoever holds a
revocation therefore refuses all further records of that key, whatever their date. Nothing is ever taken out of the log, so
a revocation or removal stays, even if its signer is revoked later.

Logs are sent in their order and without gaps, because an early revocation would make the key's older records unacceptable.
Two sides that have revoked each other never merge.
"""

from collections.abc import Container, Iterable, Sequence
from functools import cached_property, lru_cache
from typing import NamedTuple

from agent.chain.admin.access_fold import AccessFold, is_removal
from agent.chain.admin.access_record import AccessEntry, AccessRecord, read_entry
from agent.chain.admin.access_state import AccessState
from agent.chain.admin.admin_state import parse_grant
from agent.chain.admin.membership import InheritedMember
from agent.protocol.access_summary import digest_of
from agent.protocol.ops.access_args import ClaimName, Join, LockOutArgs, Remove
from agent.protocol.ops.op_args import Grant, Revoke
from agent.protocol.ops.operator_lines import Line
from agent.protocol.ops.operators_file import LoginSource, Peer, match_operator
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.sshkey import pub_fingerprint

RECORDS_MAX = 40_000


class Offer(NamedTuple):
    """The sender and the current time, for access records that come from someone who is neither a member nor an admin.

    Such records are validated like new commands. Records from members and admins are validated as of their own date.
    """

    peer: Peer
    now_ms: int
    live_names: Container[str] = ()
    """The names that an invited node can't claim."""


class Merge(NamedTuple):
    access: AccessSet
    added: list[AccessRecord]
    refused: list[Refused]


class AccessSet:
    """An immutable log of the signed records that define a mesh's operators and members.

    `genesis` lists the initial operators, and `inherited` the nodes that were members before admissions were recorded.
    """

    def __init__(
        self,
        mesh: str,
        genesis: str,
        entries: Sequence[AccessEntry] = (),
        inherited: Sequence[InheritedMember] = (),
    ) -> None:
        self.mesh = mesh
        self.genesis = genesis
        self.entries = entries
        self.inherited = inherited

    @cached_property
    def _fold(self) -> AccessFold:
        return AccessFold(self.genesis, self.entries, self.inherited)

    @property
    def state(self) -> AccessState:
        return self._fold.state

    @cached_property
    def ids(self) -> frozenset[bytes]:
        """The ids of all stored records, including those that have no effect."""
        return frozenset(entry.id for entry in self.entries)

    @cached_property
    def records(self) -> list[AccessRecord]:
        """The records that are in effect, in the order in which they are sent."""
        return [entry.record for entry in self.entries if entry.id in self._fold.valid_ids]

    @cached_property
    def digest(self) -> bytes:
        """A hash of the records that are in effect."""
        return digest_of(self._fold.valid_ids)

    @property
    def removal_ids(self) -> list[bytes]:
        """The ids of the revocations and removals."""
        return [entry.id for entry in self.entries if is_removal(entry)]

    def stored_times(self) -> dict[str, int]:
        """Returns when a host received each operator's grant and each member's admission, by key fingerprint or node id."""
        by_op: dict[str | None, int] = {entry.op.op_id: entry.record.stored_ms for entry in self.entries}
        times = {key: by_op.get(grant.op_id, 0) for key, grant in self.state.grants.items()}
        return times | {node: by_op.get(member.op_id, 0) for node, member in self.state.members.items()}

    def is_admin(self, fingerprint: str, now_ms: int) -> bool:
        grant = self.state.roster.get(fingerprint)
        return grant is not None and grant.role == "admin" and not _line(grant.line).has_expired(now_ms)

    def until_removal_of(self, node: str) -> AccessSet:
        """Returns the log up to and including a node's removal. A removed node may not learn about later records."""
        for count, entry in enumerate(self.entries, 1):
            match entry.op.args:
                case Remove(nodes=nodes) | LockOutArgs(stolen=nodes) if node in nodes:
                    return AccessSet(self.mesh, self.genesis, self.entries[:count])
        return AccessSet(self.mesh, self.genesis)

    def with_inherited(self, members: Iterable[InheritedMember]) -> AccessSet:
        by_key = {member.pub: member for member in (*members, *self.inherited)}
        return AccessSet(self.mesh, self.genesis, self.entries, list(by_key.values()))

    def merged(self, records: Iterable[AccessRecord], offer: Offer | None = None) -> Merge:
        """Returns this set extended with `records`, in their order, omitting any whose signer isn't authorized."""
        new = {record.id: record for record in records if record.id not in self.ids}
        if not new:
            return Merge(self, [], [])
        entries = list(self.entries)
        fold = AccessFold(self.genesis, entries, ())
        refused = []
        for record in new.values():
            try:
                entry = read_entry(record, self.mesh)
                _check(fold, entry, offer)
                if len(entries) >= RECORDS_MAX and not is_removal(entry):
                    raise Refused("too_large", f"a mesh has at most {RECORDS_MAX} access records")
            except QuarterdeckError as error:
                refused.append(error if isinstance(error, Refused) else Refused("malformed", str(error)))
                continue
            entries.append(entry)
            if is_removal(entry):
                fold = AccessFold(self.genesis, entries, ())
            else:
                fold.apply(entry)
        added = [entry.record for entry in entries[len(self.entries) :]]
        merged = AccessSet(self.mesh, self.genesis, entries, self.inherited) if added else self
        return Merge(merged, added, refused)


def _check(fold: AccessFold, entry: AccessEntry, offer: Offer | None) -> None:
    """Raises Refused unless the access record `entry` is authorized, given the earlier records in `fold`."""
    state = fold.state
    args = entry.op.args
    if isinstance(args, ClaimName):
        if entry.signer.fingerprint not in fold.joined:
            raise Refused("invitation_unknown", "the node has no invitation, or already has a name")
        if offer is not None and args.name in offer.live_names:
            raise Refused("name_taken", f"a running node is already called {args.name}")
    elif isinstance(args, Join):
        _check_join(state, entry, args, offer)
    elif not _is_saved_revocation(state, entry):
        _require_admin(state, entry.signer.blob, entry.keys, entry.at_ms, offer, flags=entry.signer.flags)
        _require_remaining_admin(state, entry)


def _is_saved_revocation(state: AccessState, entry: AccessEntry) -> bool:
    """Returns True if `entry` is a key's revocation of itself, and the list of initial operators already includes it."""
    args = entry.op.args
    if (
        not isinstance(args, Revoke)
        or args.fingerprint not in entry.keys
        or args.fingerprint in state.recorded_cuts
    ):
        return False
    cut = state.cuts.get(args.fingerprint)
    return cut is not None and cut.op_id == entry.op.op_id


def _check_join(state: AccessState, entry: AccessEntry, args: Join, offer: Offer | None) -> None:
    invitation = state.invitations.get(args.invitation)
    if invitation is None or pub_fingerprint(invitation.pub) != entry.signer.fingerprint:
        raise Refused("invitation_unknown", "the invitation is unknown")
    if invitation.joined is not None:
        raise Refused("invitation_used", "the invitation was already used")
    if offer is not None and offer.now_ms > invitation.expires_ms:
        raise Refused("invitation_expired", "the invitation has expired")
    # The author's address was checked with the invitation.
    author_offer = offer and offer._replace(peer=LoginSource.ALREADY_CHECKED)
    try:
        _require_admin(state, invitation.signer, invitation.keys, invitation.at_ms, author_offer)
    except Refused:
        raise Refused(
            "invitation_withdrawn", "the key that issued the invitation is no longer an admin"
        ) from None


def _require_admin(
    state: AccessState,
    signer: bytes,
    keys: Sequence[str],
    at_ms: int,
    offer: Offer | None,
    *,
    flags: int | None = None,
) -> None:
    for cut in filter(None, map(state.cuts.get, keys)):
        # The genesis can repeat a revocation whose record is yet to come, after the key's valid records.
        precedes_record = cut.fingerprint not in state.recorded_cuts
        if offer is not None or not precedes_record or at_ms > cut.upto.wall_ms:
            raise Refused("revoked", f"key {cut.fingerprint} was revoked by {cut.by}")
    lines = [_line(state.grants[key].line) for key in keys if key in state.grants]
    if offer is None:
        operator = match_operator(lines, signer, LoginSource.ALREADY_CHECKED, at_ms)
    else:
        operator = match_operator(lines, signer, offer.peer, offer.now_ms)
    if flags is not None:
        operator.check_presence(flags)
    if operator.role != "admin":
        raise Refused("role", f"this needs role admin, {operator.comment} has {operator.role}")


def _require_remaining_admin(state: AccessState, entry: AccessEntry) -> None:
    """Raises Refused if a grant is malformed, or if a grant or revocation would leave the mesh without an admin."""
    args = entry.op.args
    if not isinstance(args, Grant | Revoke):
        return
    roles = {key: grant.role for key, grant in state.roster.items()}
    if isinstance(args, Revoke):
        roles.pop(args.fingerprint, None)
    else:
        try:
            line = _line(args.line)
        except LocalError as error:
            raise Refused("bad_line", str(error)) from None
        roles[line.key.fingerprint] = line.role
    if "admin" not in roles.values():
        raise Refused("last_admin", "no operator with the role admin would be left")


@lru_cache(maxsize=1024)
def _line(text: str) -> Line:
    return parse_grant(text)[1]
