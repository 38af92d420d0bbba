"""The operators and members of a mesh, as its access records define them. Pure."""

import msgspec

from agent.chain.admin.admin_state import Grant, Revocation
from agent.chain.admin.membership import Membership
from agent.protocol.ops.access_args import Invite


class Invitation(msgspec.Struct, frozen=True):
    op_id: str
    pub: bytes
    """The key that the token's holder derives from it."""
    inviter: str
    """Id of the node that hands out the mesh's keys."""
    args: Invite
    record_id: bytes
    by: str
    keys: tuple[str, ...]
    signer: bytes
    at_ms: int
    expires_ms: int
    joined: bytes | None = None
    """The node key on which the invitation was spent."""
    joined_ms: int | None = None


class AccessState(msgspec.Struct):
    """A mesh's operators and members, as computed from its access records. Only `AccessFold` changes it."""

    grants: dict[str, Grant] = {}
    """The latest valid grant of each key by fingerprint, including the revoked keys."""
    cuts: dict[str, Revocation] = {}
    """The revocations, by fingerprint."""
    recorded_cuts: set[str] = set()
    """The keys in `cuts` that a record has revoked. The genesis lists the others."""
    members: dict[str, Membership] = {}
    """The members, by node id."""
    removed: dict[str, int] = {}
    """The time of each removal, by node id."""
    removed_names: dict[str, str] = {}
    """The names that the removed nodes had, by node id, as far as the records show them."""
    stolen: set[str] = set()
    """Ids of the removed nodes whose machines a thief has."""
    invitations: dict[str, Invitation] = {}
    """The valid invitations by op id, including the used and the expired ones."""
    last_ms: dict[str, int] = {}
    """The date of each key's newest valid record, by fingerprint."""
    operator_ops: set[str] = set()
    """Ids of the valid grants and revocations."""

    @property
    def roster(self) -> dict[str, Grant]:
        """The mesh's current operators: the grants of all keys that aren't revoked."""
        return {key: grant for key, grant in self.grants.items() if key not in self.cuts}

    def verdict(self, subject: str) -> str:
        """Returns a text that summarises the access status of an op id or a key fingerprint, or "" if no record applies."""
        if subject in self.operator_ops:
            return "valid"
        grant = self.grants.get(subject)
        cut = self.cuts.get(subject)
        return f"{grant and grant.op_id} {cut and cut.upto}" if grant or cut else ""
