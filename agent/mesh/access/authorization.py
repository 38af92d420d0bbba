"""Decides whether a node accepts a signed op.

The checks run in this order, and each relies on the earlier ones. Refusal codes are in brackets.

 1. The size and the types are valid [too_large, malformed], and so is the signature [bad_signature, wrong_namespace, …].
 2. The key is listed, unexpired and used from a permitted address [unknown_key, key_expired, from_address, certificate,
    principal]. A hardware key was touched and has verified its user, where required [not_touched, not_verified].
 3. The message can be parsed [malformed, version, unknown_op, bad_state].
 4. The op is for this mesh and node [wrong_mesh, wrong_target], and the roles allow it [role, max_role].
 5. The op id wasn't used for a different message [op_id_reused]. An identical message gets the recorded response.
 6. The op is valid by this node's clock [too_long_lived, not_yet, expired], and its nonce is unused [unknown_nonce].
 7. The node's state allows the op [in_update, leaving].

The node then stores the op, which can take long, so `check_again` repeats the checks of the key, the role and the times.
"""

import hashlib
from collections.abc import Callable
from typing import Protocol

import msgspec

from agent.chain import OpEntry
from agent.protocol.ops.message import (
    LIFETIME_MAX_MS,
    MESSAGE_MAX_BYTES,
    NAMESPACE,
    VERBS,
    Op,
    decode_op,
    role_suffices,
)
from agent.protocol.ops.operators_file import Operator
from agent.protocol.rights import ADMIN, max_role_for, require_max_role
from discovery.errors import Refused, RemoteError
from discovery.lifecycle import State
lazy from discovery import sshsig

FUTURE_ALLOWANCE_MS = 5_000
"""Maximum time by which an op may be dated ahead of this node's clock."""
SIGNATURE_MAX_BYTES = 16 * 1024


class Signer(Protocol):
    """The public key that made a verified signature, as an OpenSSH line, a blob and a fingerprint."""

    @property
    def line(self) -> str: ...
    @property
    def blob(self) -> bytes: ...
    @property
    def fingerprint(self) -> str: ...


class Authority(Protocol):
    """Maps keys to operators. Implemented by `operators_file.Operators` and `authority.Authority`."""

    def authorize_key(self, key: str | bytes, peer_addr: str | None, now_ms: int) -> Operator: ...
    def name_of(self, blob: bytes) -> str | None: ...


class AuthorizedOp(msgspec.Struct, frozen=True):
    """An op that has passed all authorization checks."""

    op: Op
    operator: Operator
    content: bytes
    """SHA-256 digest of the signed message."""
    signer_key: bytes
    peer_addr: str | None
    recorded: OpEntry | None = None
    """The existing journal entry if the same op was received before; None for a new op."""


class AuthorizationContext(msgspec.Struct, frozen=True):
    """The identity, keys and state of the node that authorizes an op."""

    mesh: str
    target: str
    """This node's id as text."""
    authority: Authority
    recorded: Callable[[str], OpEntry | None]
    """Returns the journal entry of an op id, or None if the id is new."""
    is_nonce_valid: Callable[[str], bool]
    """Returns True if this node issued the nonce, and the nonce is neither used nor expired."""
    state: State
    max_role: str = ADMIN


def verify_sshsig(message: bytes, armored: str, namespace: str) -> Signer:
    return sshsig.verify(message, armored, namespace)


def check_signature(
    message: bytes, signature: str | bytes, verify: Callable[[bytes, str, str], Signer]
) -> Signer:
    """Verifies the size and the signature of a message, and returns the signing key. Raises Refused."""
    if not isinstance(message, bytes) or not isinstance(signature, str | bytes):
        raise Refused("malformed", "the command must be bytes, and its signature text")
    if len(message) > MESSAGE_MAX_BYTES:
        raise Refused(
            "too_large", f"the command has {len(message)} bytes; at most {MESSAGE_MAX_BYTES} are allowed"
        )
    if len(signature) > SIGNATURE_MAX_BYTES:
        raise Refused(
            "too_large",
            f"the signature has {len(signature)} bytes; at most {SIGNATURE_MAX_BYTES} are allowed",
        )
    try:
        armored = signature.decode("ascii") if isinstance(signature, bytes) else signature
        return verify(message, armored, NAMESPACE)
    except Refused:
        raise
    except (RemoteError, ValueError) as error:
        raise Refused("bad_signature", f"the signature can't be read: {error}") from error


def authorize(
    message: bytes, signer: Signer, *, peer_addr: str | None, now_ms: int, context: AuthorizationContext
) -> AuthorizedOp:
    """Checks the key, target, role, id, validity period and nonce of an op whose signature has been verified.

    Raises Refused at the first check that fails. The module docstring lists the checks.
    """
    operator = context.authority.authorize_key(signer.blob, peer_addr, now_ms)
    operator.check_presence(getattr(signer, "flags", None))

    op = msgspec.structs.replace(decode_op(message), signer_role=operator.role)
    request = op.message
    if request.mesh != context.mesh:
        raise Refused("wrong_mesh", f"the command is for mesh {request.mesh}, this is {context.mesh}")
    if request.target != context.target:
        raise Refused("wrong_target", f"the command is for node {request.target}, this is {context.target}")
    _check_role(op, operator)
    require_max_role("this host", context.max_role, max_role_for(op.verb), op.verb)

    digest = hashlib.sha256(message).digest()
    recorded = context.recorded(op.op_id)
    if recorded is not None:
        if recorded.content != digest:
            raise Refused("op_id_reused", f"command id {op.op_id} was already used for another command")
        # A retry isn't applied again, so its used nonce and its age don't matter.
        return AuthorizedOp(op, operator, digest, signer.blob, peer_addr, recorded)

    _check_times(request.issued_at_ms, request.expires_at_ms, now_ms)
    if not context.is_nonce_valid(request.nonce):
        raise Refused(
            "unknown_nonce",
            "this node did not issue the nonce in the last 120 s, or it was already used; send the "
            "command again",
        )
    if context.state is State.UPDATING and op.verb != "kill":
        raise Refused("in_update", "the node is updating; try again when it is back")
    if context.state is State.LEAVING and op.verb != "kill":
        raise Refused("leaving", "the node is leaving")
    return AuthorizedOp(op, operator, digest, signer.blob, peer_addr)


def check_again(authorized: AuthorizedOp, authority: Authority, now_ms: int) -> None:
    """Raises Refused if an op has expired since `authorize` accepted it, or its key has lost the role for it."""
    op = authorized.op
    _check_role(op, authority.authorize_key(authorized.signer_key, authorized.peer_addr, now_ms))
    _check_times(op.message.issued_at_ms, op.message.expires_at_ms, now_ms)


def _check_role(op: Op, operator: Operator) -> None:
    required_role = VERBS[op.verb].role
    if not role_suffices(operator.role, required_role):
        raise Refused("role", f"{op.verb} needs role {required_role}, {operator.comment} has {operator.role}")


def _check_times(issued_ms: int, expires_ms: int, now_ms: int) -> None:
    if expires_ms - issued_ms > LIFETIME_MAX_MS:
        raise Refused(
            "too_long_lived",
            f"the command would be valid for {(expires_ms - issued_ms) / 1000:.0f} s; at most 120 s "
            f"are allowed",
        )
    if issued_ms > now_ms + FUTURE_ALLOWANCE_MS:
        raise Refused(
            "not_yet", f"the command is dated {(issued_ms - now_ms) / 1000:.0f} s ahead of this node's clock"
        )
    if expires_ms <= now_ms:
        raise Refused(
            "expired", f"the command expired {(now_ms - expires_ms) / 1000:.0f} s ago by this node's clock"
        )
