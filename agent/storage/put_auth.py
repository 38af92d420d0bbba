"""Authorises artifact uploads (puts) by the same rules as other signed ops."""

from collections.abc import Callable
from dataclasses import dataclass

from agent.mesh.access.authorization import SIGNATURE_MAX_BYTES, Authority, AuthorizationContext, authorize
from agent.protocol.ops.message import MESSAGE_MAX_BYTES, NAMESPACE
from agent.storage.put_op import AuthorizedPut, put_from_op
from discovery import sshsig
from discovery.errors import Refused
from discovery.lifecycle import State


@dataclass(kw_only=True)
class PutAuthorizer:
    """Authorises the artifact uploads (puts) that one node receives."""

    mesh: str
    target: str
    authority: Authority
    take_nonce: Callable[[str], bool]
    """Consumes a nonce. Returns True if this node issued the nonce and it was unused."""
    wall_ms: Callable[[], int]
    state: Callable[[], State]
    max_role: str

    def __call__(self, message: bytes, signature: str, peer_addr: str | None) -> AuthorizedPut:
        """Verifies a signed artifact upload op and returns it decoded. Raises Refused, as for any other signed op."""
        if len(message) > MESSAGE_MAX_BYTES or len(signature) > SIGNATURE_MAX_BYTES:
            raise Refused("too_large", "a put and its signature must be at most 16 KiB each")
        signer = sshsig.verify(message, signature, NAMESPACE)
        context = AuthorizationContext(
            self.mesh,
            self.target,
            self.authority,
            lambda op_id: None,
            self.take_nonce,
            self.state(),
            self.max_role,
        )
        authorized = authorize(message, signer, peer_addr=peer_addr, now_ms=self.wall_ms(), context=context)
        return AuthorizedPut(put_from_op(authorized.op), authorized.operator.comment, signer.fingerprint)
