"""Computes the operators and members of a mesh from its stored access records. Pure.

Revocations and removals always count. Any other record counts if its signer is one of the first operators or has a valid
admin grant, and if no revocation of that key has a cutoff before the record's date. After a theft, only the stolen key's
known records count. The order of the records doesn't matter, and neither do clocks: among several grants of one key or
admissions of one node, the highest op id wins.
"""

import contextlib
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from agent.chain.admin.access_record import AccessEntry
from agent.chain.admin.access_state import AccessState, Invitation
from agent.chain.admin.admin_state import Revocation, parse_grant
from agent.chain.admin.genesis import initial_state
from agent.chain.admin.membership import InheritedMember, Membership
from agent.chain.hlc import NUMBER_MAX, Position
from agent.protocol.ops.access_args import Admit, ClaimName, Invite, Join, KnownRecords, LockOutArgs, Remove
from agent.protocol.ops.op_args import Grant, Revoke
from agent.protocol.ops.operators_file import LoginSource, match_operator
from discovery.errors import Refused
from discovery.identity import id_text, node_id
from discovery.sshkey import pub_fingerprint


def is_removal(entry: AccessEntry) -> bool:
    return isinstance(entry.op.args, Revoke | Remove | LockOutArgs)


class AccessFold:
    """Computes a mesh's operators and members (`state`) from its access records.

    `apply` adds one more record incrementally, unless that record is a revocation or a removal.
    """

    def __init__(
        self, genesis: str, entries: Sequence[AccessEntry], inherited: Iterable[InheritedMember]
    ) -> None:
        first = initial_state(genesis)
        self.state = AccessState(grants=first.roster, cuts=first.cuts)
        self.valid_ids: set[bytes] = set()
        self.joined: dict[str, Invitation] = {}
        """The used invitations whose node has no name yet, by the fingerprint of its key."""
        self._admins = {key for key, grant in first.roster.items() if grant.role == "admin"}
        """The keys that are or have been admins."""
        self._withdrawn: set[str] = set()
        """Op ids of the invitations that a removal has voided."""
        self._known: list[KnownRecords] = []

        removals = [entry for entry in entries if is_removal(entry)]
        for entry in removals:
            self._apply_removal(entry)
        self._known = [known for known in self._known if known.key in self.state.cuts]
        pending = [entry for entry in entries if not is_removal(entry)]
        while pending:
            void = [entry for entry in pending if not self.apply(entry)]
            if len(void) == len(pending):
                break
            pending = void
        for entry in removals:
            self._describe_revocation(entry)
        self._inherit(inherited, removals)

    def _apply_removal(self, entry: AccessEntry) -> None:
        state = self.state
        args = entry.op.args
        self.valid_ids.add(entry.id)
        if isinstance(args, Revoke):
            state.operator_ops.add(entry.op.op_id)
            state.recorded_cuts.add(args.fingerprint)
            at = Position(entry.at_ms, NUMBER_MAX, 0, 0)
            upto = at
            if args.last is not None:
                wall_ms, counter, node, number = args.last
                upto = Position(wall_ms, counter, int(node, 16), number)
            # Revoking a key again can only move its cutoff further back.
            earlier = state.cuts.get(args.fingerprint)
            if earlier is None or upto < earlier.upto:
                state.cuts[args.fingerprint] = Revocation(args.fingerprint, upto, "", entry.op.op_id, at)
        elif isinstance(args, Remove | LockOutArgs):
            for node in args.nodes if isinstance(args, Remove) else args.stolen:
                state.removed.setdefault(node, entry.at_ms)
            state.stolen.update(args.stolen)
            if isinstance(args, Remove):
                self._withdrawn.update(args.invitations)
                if args.known is not None:
                    self._known.append(args.known)

    def _describe_revocation(self, entry: AccessEntry) -> None:
        """Adds the revoker's name and the revoked grant to a revocation. Both are known only once all grants are read."""
        args = entry.op.args
        cuts = self.state.cuts
        if isinstance(args, Revoke) and cuts[args.fingerprint].op_id == entry.op.op_id:
            held = self.state.grants.get(args.fingerprint)
            cuts[args.fingerprint] = replace(cuts[args.fingerprint], by=self._name_of(entry), held=held)

    def _inherit(self, inherited: Iterable[InheritedMember], removals: Sequence[AccessEntry]) -> None:
        """Admits the nodes that were members before the mesh began to record admissions.

        Skips a node that was excluded by a lock-out (an older form of removal), unless it has rejoined since then.
        """
        lock_outs = [(each.op.args, each.at_ms) for each in removals if isinstance(each.op.args, LockOutArgs)]
        for member in inherited:
            node = id_text(node_id(member.pub))
            has_stayed = all(node in args.hosts or member.met_ms > at_ms for args, at_ms in lock_outs)
            if has_stayed:
                self._admit(Membership(member.pub, member.name, secrets=True, is_right_inherited=True))

    def apply(self, entry: AccessEntry) -> bool:
        """Applies an access record other than a revocation or removal. Returns False, with no change, if it is invalid."""
        args = entry.op.args
        if isinstance(args, ClaimName):
            is_valid = self._claim_name(entry, args)
        elif isinstance(args, Join):
            is_valid = self._join(entry, args)
        else:
            is_admins = not self._admins.isdisjoint(entry.keys)
            is_unseen = any(known.key in entry.keys and known.excludes(entry.id) for known in self._known)
            is_valid = is_admins and not is_unseen and self._accept_date(entry.keys, entry.at_ms)
            if is_valid:
                self._apply_admin_record(entry)
        if is_valid:
            self.valid_ids.add(entry.id)
        return is_valid

    def _accept_date(self, keys: Sequence[str], at_ms: int) -> bool:
        """Records that the keys signed a record at `at_ms`. Returns False instead if one was revoked before then."""
        state = self.state
        if any(at_ms > state.cuts[key].upto.wall_ms for key in keys if key in state.cuts):
            return False
        for key in keys:
            state.last_ms[key] = max(at_ms, state.last_ms.get(key, 0))
        return True

    def _apply_admin_record(self, entry: AccessEntry) -> None:
        op = entry.op
        by = self._name_of(entry)
        match op.args:
            case Grant(line=line):
                self._grant(entry, line, by)
            case Admit(nodes=nodes):
                for node in nodes:
                    is_inherited = node.secrets is None
                    secrets = node.secrets is not False
                    self._admit(
                        Membership(
                            node.pub, node.name, secrets, is_inherited, op.op_id, by, entry.keys, entry.at_ms
                        )
                    )
            case Invite(pub=bytes(pub)) as invite if op.op_id not in self._withdrawn:
                invitation = Invitation(
                    op_id=op.op_id,
                    pub=pub,
                    inviter=op.message.target,
                    args=invite,
                    record_id=entry.id,
                    by=by,
                    keys=entry.keys,
                    signer=entry.signer.blob,
                    at_ms=entry.at_ms,
                    expires_ms=entry.at_ms + invite.ttl_ms,
                )
                self.state.invitations.setdefault(op.op_id, invitation)

    def _grant(self, entry: AccessEntry, line: str, by: str) -> None:
        grants = self.state.grants
        op_id = entry.op.op_id
        grant, _ = parse_grant(line, by=by, at_ms=entry.at_ms, op_id=op_id)
        key = grant.fingerprint
        if grant.role == "admin":
            self._admins.add(key)
        other = grants.get(key, grant)
        granters = {*entry.keys, *other.granted_by} - {key}
        latest = max(grant, other, key=lambda each: each.op_id or "")
        grants[key] = replace(latest, granted_by=tuple(sorted(granters)))
        self.state.operator_ops.add(op_id)

    def _join(self, entry: AccessEntry, args: Join) -> bool:
        invitation = self.state.invitations.get(args.invitation)
        if invitation is None or invitation.joined is not None:
            return False
        # A join is dated by the new host's clock, which may be wrong.
        at_ms = min(max(entry.at_ms, invitation.at_ms), invitation.expires_ms)
        if not self._accept_date(invitation.keys, at_ms):
            return False
        invitation = replace(invitation, joined=args.pub, joined_ms=at_ms)
        self.state.invitations[args.invitation] = invitation
        self.joined[pub_fingerprint(args.pub)] = invitation
        return True

    def _claim_name(self, entry: AccessEntry, args: ClaimName) -> bool:
        invitation = self.joined.pop(entry.signer.fingerprint, None)
        if invitation is None or invitation.joined is None:
            return False
        self._admit(
            Membership(
                pub=invitation.joined,
                name=args.name,
                secrets=invitation.args.secrets,
                op_id=invitation.op_id,
                by=invitation.by,
                keys=invitation.keys,
                at_ms=invitation.joined_ms,
            )
        )
        return True

    def _admit(self, new: Membership) -> None:
        node = id_text(node_id(new.pub))
        if node in self.state.removed:
            self.state.removed_names[node] = new.name
        else:
            self.state.members[node] = max(self.state.members.get(node, new), new, key=_precedence)

    def _name_of(self, entry: AccessEntry) -> str:
        """Returns the name of the operator who signed a record."""
        grant = self.state.grants.get(entry.keys[-1])
        if grant is not None and entry.signer.certificate is not None:
            lines = [parse_grant(grant.line)[1]]
            with contextlib.suppress(Refused):
                return match_operator(
                    lines, entry.signer.blob, LoginSource.ALREADY_CHECKED, entry.at_ms
                ).comment
        grant = grant or self.state.grants.get(entry.keys[0])
        return (grant and grant.comment) or entry.keys[0]


def _precedence(member: Membership) -> tuple[bool, str]:
    """Returns a sort key for the admissions of one node, of which the greatest takes effect.

    An admin's admission ranks above a membership from before admissions existed, and a later one above an earlier one.
    """
    return not member.is_right_inherited, member.op_id or ""
